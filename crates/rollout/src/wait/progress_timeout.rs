//! Decides when a command stops waiting for tasks that make no progress.
//!
//! A replica makes progress whenever one of its tasks reaches a state that none of them had before, until the first one
//! ends. Once the timeout has passed, the wait continues only for tasks that already existed then and are
//! busy: they pull an image, run a job, or are within a configured delay or start period.
//!
//! The timeout ends only the wait, so that the swarm behaves as Docker's clients expect. Those wait without a limit.

use super::progress::{ServiceSnapshot, is_desired_state_active, is_not_listening, update_monitor_period};
use crate::Session;
use skep_api_types::container::ContainerDetails;
use skep_api_types::service::Service;
use skep_api_types::task::Task;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const ENDED_STATES: [&str; 3] = ["failed", "rejected", "complete"];
/// Time for a state change to travel from a node to the manager.
const REPORT_MARGIN: Duration = Duration::from_secs(2);
/// How long a node waits for a task without a health check to listen, before it reports it as running.
const LISTEN_PERIOD: Duration = Duration::from_secs(10);
const STOP_GRACE_DEFAULT: Duration = Duration::from_secs(10);
const RESTART_DELAY_DEFAULT: Duration = Duration::from_secs(5);
const HEALTH_INTERVAL_DEFAULT: Duration = Duration::from_secs(30);
/// Timeout for inspecting a container, whose node may not respond.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of the services that one command waits for. They share the timeout, because one may be failing only
/// until another has started.
pub struct ProgressTimeout {
    /// Zero means no limit.
    limit: Duration,
    /// Whether the tasks are expected to exit, although their service is not a job.
    awaits_completion: bool,
    last_progress: Instant,
    milestones: BTreeSet<Milestone>,
    /// The active tasks of the last observation, by id.
    tasks: BTreeMap<String, ObservedTask>,
}

/// A state that a task of one replica has reached, in one update of its service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Milestone {
    service_id: String,
    update_started_at: Option<String>,
    slot: String,
    state: String,
    is_listening: bool,
}

struct ObservedTask {
    first_seen: Instant,
    state: String,
    state_since: Instant,
    /// How long the task's first health check may take to pass; `None` until the container has been inspected.
    start_period: Option<Duration>,
}

impl ProgressTimeout {
    pub fn new(limit: Duration) -> Self {
        Self {
            limit,
            awaits_completion: false,
            last_progress: Instant::now(),
            milestones: BTreeSet::new(),
            tasks: BTreeMap::new(),
        }
    }

    /// Returns a timeout for tasks that are expected to exit, so that running counts as progress.
    pub fn awaiting_completion(limit: Duration) -> Self {
        Self { awaits_completion: true, ..Self::new(limit) }
    }

    /// Records the services' current state, and returns whether the wait must end.
    pub async fn has_expired(&mut self, session: &dyn Session, services: &[ServiceSnapshot]) -> bool {
        let now = Instant::now();
        self.observe(services, now);
        if !self.is_stalled(services, now) {
            return false;
        }
        // The image may define the health check, so only the container knows it.
        let tasks = services.iter().flat_map(|snapshot| &snapshot.tasks);
        let starting: Vec<&Task> = tasks.filter(|task| task.status.state == "starting").collect();
        for task in starting {
            if let Some(observed) = self.tasks.get_mut(&task.id).filter(|observed| observed.start_period.is_none()) {
                observed.start_period = Some(fetch_start_period(session, task).await.unwrap_or_default());
            }
        }
        self.is_stalled(services, now)
    }

    /// Describes the expired timeout, for an error message.
    pub fn describe(&self) -> String {
        let nanos = i64::try_from(self.limit.as_nanos()).unwrap_or(i64::MAX);
        format!("no progress for {}", skep_units::duration::format_go_duration(nanos))
    }

    fn observe(&mut self, services: &[ServiceSnapshot], now: Instant) {
        let mut previous = std::mem::take(&mut self.tasks);
        for snapshot in services {
            if snapshot.progress.awaits_requests || is_downloading_image(snapshot.service.update_message()) {
                self.last_progress = now;
            }
            for task in &snapshot.tasks {
                let milestone = |state: &str| Milestone {
                    service_id: snapshot.service.id.clone(),
                    update_started_at: snapshot
                        .service
                        .update_status
                        .as_ref()
                        .and_then(|status| status.started_at.clone()),
                    slot: snapshot.slot_of(task),
                    state: state.to_owned(),
                    is_listening: !is_not_listening(task),
                };
                // Polling sees a different part of each attempt, which must not look like progress.
                let has_ended_before = ENDED_STATES.iter().any(|state| self.milestones.contains(&milestone(state)));
                let is_retry = has_ended_before && task.status.state != "complete";
                if self.milestones.insert(milestone(&task.status.state)) && !is_retry {
                    self.last_progress = now;
                }
                if is_desired_state_active(task) {
                    let observed = ObservedTask::after(previous.remove(&task.id), &task.status.state, now);
                    self.tasks.insert(task.id.clone(), observed);
                }
            }
        }
    }

    fn is_stalled(&self, services: &[ServiceSnapshot], now: Instant) -> bool {
        let pause = services.iter().map(update_pause).max().unwrap_or_default();
        let allowed = self.limit.saturating_add(pause);
        if self.limit.is_zero() || now.duration_since(self.last_progress) < allowed {
            return false;
        }
        let is_busy = |service: &Service, task: &Task| {
            self.tasks.get(&task.id).is_some_and(|observed| {
                observed.first_seen.duration_since(self.last_progress) <= allowed
                    && now.duration_since(observed.state_since) < self.busy_period(service, task, observed)
            })
        };
        !services.iter().any(|ServiceSnapshot { service, tasks, .. }| {
            is_moving_volumes(service.update_message()) || tasks.iter().any(|task| is_busy(service, task))
        })
    }

    /// Returns for how long a task in its current state counts as busy.
    fn busy_period(&self, service: &Service, task: &Task, observed: &ObservedTask) -> Duration {
        let template = &service.spec.task_template;
        let period = match task.status.state.as_str() {
            _ if is_not_listening(task) => return Duration::ZERO,
            "pending" if is_moving_volumes(&task.status.err) => Duration::MAX,
            "preparing" if task.status.err.is_empty() => Duration::MAX,
            "running" if self.awaits_completion || service.job_status.is_some() => Duration::MAX,
            "running" => update_monitor_period(service),
            "ready" => {
                let delay = template.restart_policy.as_ref().and_then(|policy| policy.delay);
                let grace = template.container_spec.as_ref().and_then(|container| container.stop_grace_period);
                delay.map_or(RESTART_DELAY_DEFAULT, from_nanos) + grace.map_or(STOP_GRACE_DEFAULT, from_nanos)
            }
            "starting" => observed.start_period.unwrap_or_default().max(LISTEN_PERIOD),
            _ => Duration::ZERO,
        };
        period.saturating_add(REPORT_MARGIN)
    }
}

impl ObservedTask {
    fn after(previous: Option<Self>, state: &str, now: Instant) -> Self {
        match previous {
            Some(previous) if previous.state == state => previous,
            _ => {
                let first_seen = previous.map_or(now, |previous| previous.first_seen);
                Self { first_seen, state: state.to_owned(), state_since: now, start_period: None }
            }
        }
    }
}

/// Returns how long a running update may pause between two replicas, or after the last one.
fn update_pause(ServiceSnapshot { service, progress, .. }: &ServiceSnapshot) -> Duration {
    if !progress.updating {
        return Duration::ZERO;
    }
    let is_rollback = service.update_state() == "rollback_started";
    let config = if is_rollback { &service.spec.rollback_config } else { &service.spec.update_config };
    config.as_ref().map_or(Duration::ZERO, |config| from_nanos(config.delay.max(config.monitor)))
}

/// Whether the managers' message about a task or an update says that volumes are being copied to another node.
fn is_moving_volumes(message: &str) -> bool {
    message.contains(" are being copied to node ") || message.contains(", and moves to ")
}

/// Whether the managers' message about an update says that it waits for the download of its image.
fn is_downloading_image(message: &str) -> bool {
    message.contains(skep_model::service::PendingUpdate::DOWNLOAD_MARKER)
}

/// Returns the time until a starting task's first health check that counts has run, or `None` if it has no health check
/// or its container cannot be inspected.
async fn fetch_start_period(session: &dyn Session, task: &Task) -> Option<Duration> {
    let container = &task.status.container_status.as_ref()?.container_id;
    let path = format!("/containers/{container}/json");
    let details: ContainerDetails = tokio::time::timeout(INSPECT_TIMEOUT, session.get(&path)).await.ok()?.ok()?;
    let check = details.config.healthcheck?;
    let interval = if check.interval > 0 { from_nanos(check.interval) } else { HEALTH_INTERVAL_DEFAULT };
    Some(from_nanos(check.start_period) + interval)
}

fn from_nanos(nanos: i64) -> Duration {
    Duration::from_nanos(nanos.max(0).unsigned_abs())
}

/// Returns the first line of the error for a service that makes no progress.
pub fn timeout_headline(snapshot: &ServiceSnapshot, timeout: &ProgressTimeout) -> String {
    let ServiceSnapshot { service, progress, .. } = snapshot;
    let state = if progress.is_job { "completed" } else { "ready" };
    let count = progress.converged_slot_count();
    format!("service {}: {}, with {count} of {} tasks {state}", service.spec.name, timeout.describe(), progress.wanted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::{Value, json};

    const LIMIT: Duration = Duration::from_secs(120);
    const SECOND_NS: i64 = 1_000_000_000;

    fn web() -> Value {
        json!({"Spec": {"Mode": {"Replicated": {"Replicas": 1}}}})
    }

    fn task(id: u64, state: &str, error: &str) -> Value {
        let desired = if state == "failed" { "shutdown" } else { "running" };
        json!({"ID": id.to_string(), "Slot": 1, "DesiredState": desired, "Status": {"State": state, "Err": error}})
    }

    /// Returns the second at which the wait ends, if that is within an hour. `tasks` gives the tasks at each second.
    fn expiry(mut timeout: ProgressTimeout, service: &Value, tasks: impl Fn(u64) -> Value) -> Option<u64> {
        let start = timeout.last_progress;
        (0..3600).find(|second| {
            let snapshot = [ServiceSnapshot::new(decode_test_json(service.clone()), decode_test_json(tasks(*second)))];
            let now = start + Duration::from_secs(*second);
            timeout.observe(&snapshot, now);
            timeout.is_stalled(&snapshot, now)
        })
    }

    fn expiry_of(service: &Value, tasks: impl Fn(u64) -> Value) -> Option<u64> {
        expiry(ProgressTimeout::new(LIMIT), service, tasks)
    }

    #[test]
    fn a_task_that_stays_pending_or_does_not_listen_ends_the_wait() {
        assert_eq!(expiry_of(&web(), |_| json!([task(1, "pending", "no suitable node")])), Some(120));
        assert_eq!(expiry_of(&web(), |_| json!([task(1, "running", "nothing listens on 80")])), Some(120));
        assert_eq!(expiry(ProgressTimeout::new(Duration::ZERO), &web(), |_| json!([task(1, "pending", "")])), None);
    }

    #[test]
    fn restarts_are_no_progress_although_each_attempt_is_busy() {
        let states = ["preparing", "ready", "ready", "starting", "running", "running"];
        let attempts = |second: u64| json!([task(second / 6, states[second as usize % 6], "")]);
        assert_eq!(expiry_of(&web(), attempts), Some(126));
        let job = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 1}}}, "JobStatus": {}});
        assert_eq!(expiry_of(&job, |second| json!([task(second / 100, "running", "")])), Some(200));
    }

    #[test]
    fn a_state_that_is_first_seen_after_a_failure_is_no_progress() {
        let attempts = |second: u64| match second {
            100 => json!([task(1, "failed", ""), task(2, "running", "")]),
            _ => json!([task(1, "failed", "")]),
        };
        assert_eq!(expiry_of(&web(), attempts), Some(120));
    }

    #[test]
    fn pulls_jobs_and_volume_moves_take_as_long_as_they_need() {
        assert_eq!(expiry_of(&web(), |_| json!([task(1, "preparing", "")])), None);
        assert_eq!(expiry_of(&web(), |_| json!([task(1, "preparing", "cannot reach netd")])), Some(120));
        assert_eq!(expiry_of(&web(), |_| json!([task(1, "pending", "volume v is on node a, and moves to b")])), None);
        let mut updating = web();
        updating["UpdateStatus"] = json!({"Message": "update waits: node a is downloading the image db"});
        assert_eq!(expiry_of(&updating, |_| json!([])), None);
        let running = |_| json!([task(1, "running", "")]);
        assert_eq!(expiry(ProgressTimeout::awaiting_completion(LIMIT), &web(), running), None);
    }

    #[test]
    fn configured_delays_extend_the_wait() {
        let mut slow_update = web();
        slow_update["Spec"]["UpdateConfig"] = json!({"Delay": 600 * SECOND_NS});
        slow_update["UpdateStatus"] = json!({"State": "updating"});
        assert_eq!(expiry_of(&slow_update, |_| json!([task(1, "running", "")])), Some(720));
        let mut slow_restart = web();
        slow_restart["Spec"]["TaskTemplate"] = json!({"RestartPolicy": {"Delay": 600 * SECOND_NS}});
        assert_eq!(expiry_of(&slow_restart, |_| json!([task(1, "ready", "")])), Some(612));
    }
}
