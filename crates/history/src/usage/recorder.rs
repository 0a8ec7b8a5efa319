//! Turns a node's readings of cumulative counters into the usage between them. Pure.

use super::{NODE_SUBJECT, Usage};
use skep_model::https_routing::RequestCounts;
use std::collections::BTreeMap;
use std::time::Duration;

/// Divides a minute, so that each minute gets exactly its own share.
pub const READING_INTERVAL: Duration = Duration::from_secs(20);
/// How long a proxy's counters are remembered while it does not report them.
const COUNTS_AGE_MAX_SECONDS: u64 = 3600;

#[derive(Debug, Clone, Default)]
pub struct Reading {
    /// Unix time.
    pub at_seconds: u64,
    /// The host's busy time since its boot.
    pub cpu_seconds: f64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// By container id.
    pub tasks: BTreeMap<String, TaskReading>,
    /// The service's id for each task that has started since the previous reading.
    pub starts: Vec<String>,
    pub requests: Vec<RequestCounts>,
    /// By service id.
    pub volume_bytes: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Default)]
pub struct TaskReading {
    pub service: String,
    /// Since the task's start.
    pub cpu_seconds: f64,
    pub memory_bytes: u64,
}

#[derive(Debug, Default)]
pub struct Recorder {
    previous: Option<Reading>,
    /// By service id, with the time of the reading.
    counts: BTreeMap<String, (u64, RequestCounts)>,
}

impl Recorder {
    /// Takes in a reading. Returns the usage of each subject since the previous one.
    pub fn observe(&mut self, reading: Reading) -> BTreeMap<String, Usage> {
        let mut subjects = self.count_requests(&reading);
        // The first reading only serves as a base for the counters.
        let previous = self.previous.as_ref().unwrap_or(&reading);
        for (id, task) in &reading.tasks {
            let before = previous.tasks.get(id).map_or(0.0, |task| task.cpu_seconds);
            let usage = subjects.entry(task.service.clone()).or_default();
            usage.cpu_seconds += (task.cpu_seconds - before).max(0.0);
            usage.memory_bytes += task.memory_bytes as f64;
        }
        for service in &reading.starts {
            subjects.entry(service.clone()).or_default().task_starts += 1.0;
        }
        for (service, bytes) in &reading.volume_bytes {
            subjects.entry(service.clone()).or_default().disk_bytes = *bytes as f64;
        }
        let mut node = Usage::default();
        subjects.values().for_each(|usage| node.add_share(usage));
        node.cpu_seconds = (reading.cpu_seconds - previous.cpu_seconds).max(0.0);
        node.memory_bytes = reading.memory_bytes as f64;
        node.disk_bytes = reading.disk_bytes as f64;
        subjects.insert(NODE_SUBJECT.to_owned(), node);
        self.previous = Some(reading);
        subjects
    }

    /// A proxy outlives the daemon, so the first counts of a service may be days old, and only serve as a base.
    fn count_requests(&mut self, reading: &Reading) -> BTreeMap<String, Usage> {
        let total = |counts: &RequestCounts| counts.answers.iter().sum::<u64>() + counts.hung;
        let failed = |counts: &RequestCounts| counts.answers[4] + counts.hung;
        let mut services = BTreeMap::new();
        // A proxy before 0.5 reports no ids.
        for counts in reading.requests.iter().filter(|counts| !counts.service_id.is_empty()) {
            let service = counts.service_id.clone();
            let Some((_, before)) = self.counts.insert(service.clone(), (reading.at_seconds, counts.clone())) else {
                continue;
            };
            // Counts that have fallen are those of a new proxy.
            let before = if total(counts) < total(&before) { RequestCounts::default() } else { before };
            let usage = Usage {
                requests: (total(counts) - total(&before)) as f64,
                errors: failed(counts).saturating_sub(failed(&before)) as f64,
                wait_seconds: Duration::from_micros(counts.waited_us.saturating_sub(before.waited_us)).as_secs_f64(),
                ..Usage::default()
            };
            services.extend((usage.requests > 0.0).then_some((service, usage)));
        }
        self.counts.retain(|_, (at, _)| at.abs_diff(reading.at_seconds) < COUNTS_AGE_MAX_SECONDS);
        services
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(at_seconds: u64, tasks: &[(&str, f64, u64)], answers: Option<(u64, u64)>) -> Reading {
        let task = |&(id, cpu_seconds, memory_bytes): &(&str, f64, u64)| {
            (id.to_owned(), TaskReading { service: "web".into(), cpu_seconds, memory_bytes })
        };
        let counts = |(good, bad)| RequestCounts {
            service_id: "web".into(),
            answers: [0, good, 0, 0, bad],
            waited_us: 0,
            hung: bad,
        };
        Reading {
            at_seconds,
            cpu_seconds: at_seconds as f64 / 2.0,
            tasks: tasks.iter().map(task).collect(),
            requests: Vec::from_iter(answers.map(counts)),
            ..Reading::default()
        }
    }

    #[test]
    fn only_what_is_new_counts_of_counters_that_are_old_or_begin_again() {
        let readings = [
            Reading { starts: vec!["web".into()], ..reading(600, &[("old", 900.0, 10)], Some((5000, 50))) },
            reading(620, &[("old", 901.0, 10), ("new", 2.0, 30)], None),
            reading(640, &[("new", 3.0, 20)], Some((5010, 51))),
            reading(660, &[("new", 4.0, 20)], Some((3, 1))),
        ];
        let mut recorder = Recorder::default();
        let mut sums = BTreeMap::<String, Usage>::new();
        for (subject, usage) in readings.into_iter().flat_map(|reading| recorder.observe(reading)) {
            sums.entry(subject).or_default().add_later(&usage);
        }
        let web = Usage {
            cpu_seconds: 5.0,
            memory_bytes: 40.0,
            task_starts: 1.0,
            requests: 17.0,
            errors: 4.0,
            ..Usage::default()
        };
        let node = Usage { cpu_seconds: 30.0, memory_bytes: 0.0, ..web };
        assert_eq!(sums, [("node".into(), node), ("web".into(), web)].into());
    }
}
