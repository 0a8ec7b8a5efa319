//! Turns a node's readings of cumulative counters into the usage of each minute. Pure.

use super::{MINUTES, NODE_SUBJECT, Usage};
use skep_model::https_routing::RequestCounts;
use std::collections::BTreeMap;
use std::time::Duration;

/// Divides a minute, so that each minute gets exactly its own share.
pub const READING_INTERVAL: Duration = Duration::from_secs(20);
/// How long a proxy's counters are remembered while it does not report them.
const COUNTS_AGE_MAX_SECONDS: u64 = 3600;

#[derive(Debug, Clone, Default)]
pub struct Reading {
    /// Unix time, a multiple of [`READING_INTERVAL`].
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
    /// The usage by minute and subject that is not stored yet.
    unfinished: BTreeMap<(u64, String), Usage>,
}

impl Recorder {
    /// Takes in a reading. Returns the usage of the minutes that have ended, each with its start and its subject.
    pub fn observe(&mut self, reading: Reading) -> Vec<(u64, String, Usage)> {
        let step = MINUTES.step_seconds;
        let minute = reading.at_seconds.saturating_sub(1) / step * step;
        let mut services = self.count_requests(&reading);
        if let Some(previous) = &self.previous {
            for (id, task) in &reading.tasks {
                let before = previous.tasks.get(id).map_or(0.0, |task| task.cpu_seconds);
                let usage = services.entry(task.service.clone()).or_default();
                usage.cpu_seconds += (task.cpu_seconds - before).max(0.0);
                usage.memory_bytes += task.memory_bytes as f64;
            }
            for service in &reading.starts {
                services.entry(service.clone()).or_default().task_starts += 1.0;
            }
            let mut node = Usage::default();
            services.values().for_each(|usage| node.add_share(usage));
            node.cpu_seconds = (reading.cpu_seconds - previous.cpu_seconds).max(0.0);
            node.memory_bytes = reading.memory_bytes as f64;
            node.disk_bytes = reading.disk_bytes as f64;
            for (subject, usage) in services.into_iter().chain([(NODE_SUBJECT.to_owned(), node)]) {
                self.unfinished.entry((minute, subject)).or_default().add_later(&usage);
            }
        }
        let current = reading.at_seconds / step * step;
        self.previous = Some(reading);
        let ended = self.unfinished.extract_if(.., |(minute, _), _| *minute != current);
        ended.map(|((minute, subject), usage)| (minute, subject, usage)).collect()
    }

    /// A proxy outlives the daemon, so the first counts of a service may be days old, and only serve as a base.
    fn count_requests(&mut self, reading: &Reading) -> BTreeMap<String, Usage> {
        let total = |counts: &RequestCounts| counts.answers.iter().sum::<u64>();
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
                errors: counts.answers[4].saturating_sub(before.answers[4]) as f64,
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
        let counts =
            |(good, bad)| RequestCounts { service_id: "web".into(), answers: [0, good, 0, 0, bad], waited_us: 0 };
        Reading {
            at_seconds,
            cpu_seconds: at_seconds as f64 / 2.0,
            tasks: tasks.iter().map(task).collect(),
            requests: Vec::from_iter(answers.map(counts)),
            ..Reading::default()
        }
    }

    #[test]
    fn a_minute_has_only_its_own_share_of_counters_that_are_old_or_begin_again() {
        let mut recorder = Recorder::default();
        assert_eq!(recorder.observe(reading(600, &[("old", 900.0, 10)], Some((5000, 50)))), []);
        assert_eq!(recorder.observe(reading(620, &[("old", 901.0, 10), ("new", 2.0, 30)], None)), []);
        let restarted = Reading { starts: vec!["web".into()], ..reading(640, &[("new", 3.0, 20)], Some((5010, 51))) };
        assert_eq!(recorder.observe(restarted), []);
        let ended = recorder.observe(reading(660, &[("new", 4.0, 20)], Some((3, 1))));
        let web = Usage {
            cpu_seconds: 5.0,
            memory_bytes: 40.0,
            task_starts: 1.0,
            requests: 15.0,
            errors: 2.0,
            ..Usage::default()
        };
        let node = Usage { cpu_seconds: 30.0, memory_bytes: 0.0, ..web };
        assert_eq!(ended, [(600, "node".into(), node), (600, "web".into(), web)]);
    }

    #[test]
    fn a_step_of_the_clock_loses_no_unfinished_minute() {
        let mut recorder = Recorder::default();
        recorder.observe(reading(600, &[], None));
        recorder.observe(reading(620, &[], None));
        let minutes = Vec::from_iter(recorder.observe(reading(320, &[], None)).iter().map(|(minute, ..)| *minute));
        assert_eq!(minutes, [600]);
    }
}
