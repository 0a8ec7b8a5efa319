//! Computes how far a service's tasks are from their desired state.

use crate::requests::service_path;
use crate::{Result, Session};
use serde_json::{Value, json};
use skep_api_types::paths::build_query_string;
use skep_api_types::service::{RestartPolicy, Service};
use skep_api_types::task::Task;
use skep_model::task::{FROZEN, NOT_LISTENING, STARTED_WITHOUT_LISTENER};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MONITOR_DEFAULT: Duration = Duration::from_secs(5);
/// The task filter for tasks that match their service's current spec.
pub const UP_TO_DATE: &str = "_up-to-date";

/// A service and its tasks at one moment.
pub struct ServiceSnapshot {
    pub service: Box<Service>,
    /// The tasks that have the service's current spec and, for a job, belong to its current run.
    pub tasks: Vec<Task>,
    pub progress: ServiceProgress,
}

/// How far a service's tasks are from their desired state.
#[derive(Debug, PartialEq, Eq)]
pub struct ServiceProgress {
    /// The number of tasks to wait for: the replica count, a job's total completions, or for a global service the
    /// number of nodes that have a task.
    pub wanted: usize,
    /// The number of running tasks, except those that do not listen on their ports.
    pub running: usize,
    /// The number of task slots (replicas, or nodes for a global service) whose task completed successfully and will
    /// not be restarted.
    pub over: usize,
    /// The number of task slots (replicas, or nodes for a global service) in which a task completed successfully,
    /// whether or not it is then restarted.
    pub completed: usize,
    /// The progress bar of each task slot (a replica, or a node for a global service): how far the bar is filled, and
    /// the text next to it, which is the task's error or state.
    pub slots: BTreeMap<String, (u64, String)>,
    pub is_job: bool,
    /// Whether an update or rollback is in progress.
    pub updating: bool,
    /// Whether the update waits for requests that judge it. The managers limit that time.
    pub awaits_requests: bool,
    /// Whether the last update was paused or rolled back because its tasks failed.
    pub has_failed_update: bool,
    /// Whether the number of tasks to wait for can still grow, because it is not yet known which nodes get a task.
    pub partial: bool,
    /// The newest error of any task.
    pub error: Option<String>,
    /// The message that explains why the service is waiting for a volume, if it is.
    pub wait: Option<String>,
    /// The reason why the service's tasks will not reach their desired state, if any.
    pub ended: Option<String>,
}

/// Fetches a service by name or ID, together with its progress.
///
/// # Errors
/// The daemon returns an error.
pub async fn fetch_snapshot(session: &dyn Session, name: &str) -> Result<ServiceSnapshot> {
    let service: Box<Service> = session.get(&service_path(name)).await?;
    let tasks = fetch_tasks(session, json!({"service": [service.id], UP_TO_DATE: ["true"]})).await?;
    Ok(ServiceSnapshot::new(service, tasks))
}

/// `filters` maps the name of each filter to a list of values.
pub async fn fetch_tasks(session: &dyn Session, filters: Value) -> Result<Vec<Task>> {
    session.get(&format!("/tasks{}", build_query_string(&[("filters", &filters.to_string())]))).await
}

impl ServiceSnapshot {
    /// `tasks` must contain only the tasks that match the service's current spec.
    pub fn new(service: Box<Service>, mut tasks: Vec<Task>) -> Self {
        tasks.retain(|task| is_in_current_run(&service, task));
        let progress = compute_progress(&service, tasks.iter());
        Self { service, tasks, progress }
    }

    pub fn slot_of(&self, task: &Task) -> String {
        slot_key(&self.service, task)
    }

    /// Whether the managers have rolled the last update back, so that its failed tasks do not have the current spec.
    pub fn was_rolled_back(&self) -> bool {
        self.progress.has_failed_update
            && matches!(self.service.update_state(), "rollback_started" | "rollback_completed")
    }

    /// Returns a warning if running tasks have published ports and no listener. They may start slowly.
    pub fn listener_warning(&self) -> Option<String> {
        let mut running = self.tasks.iter().filter(|task| task.status.state == "running");
        let problem = running.find_map(|task| task.status.message.strip_prefix(STARTED_WITHOUT_LISTENER))?;
        Some(format!("WARNING: service {} runs, but {problem} yet", self.service.spec.name))
    }
}

/// Returns how long a service's tasks must stay up before they count as stable.
pub fn update_monitor_period(service: &Service) -> Duration {
    match service.spec.update_config.as_ref().map(|config| config.monitor) {
        Some(nanos) if nanos > 0 => Duration::from_nanos(nanos.unsigned_abs()),
        _ => MONITOR_DEFAULT,
    }
}

impl ServiceProgress {
    pub fn converged_slot_count(&self) -> usize {
        if self.is_job { self.over } else { self.running + self.over }
    }

    pub fn has_converged(&self) -> bool {
        self.converged_slot_count() >= self.wanted
    }

    pub fn format_summary(&self) -> String {
        match self.is_job {
            false => format!("overall progress: {} out of {} tasks", self.converged_slot_count(), self.wanted),
            true if self.wanted == 0 => "job progress: waiting for tasks".into(),
            true => {
                let active = self.slots.len() - self.over;
                format!("job progress: {} out of {} complete, {active} active", self.over, self.wanted)
            }
        }
    }
}

/// Computes how close a service's tasks are to their desired state. `tasks` must contain only the tasks that match the
/// service's current spec.
pub fn compute_progress<'a>(service: &Service, tasks: impl Iterator<Item = &'a Task>) -> ServiceProgress {
    let mode = &service.spec.mode;
    let per_node = has_task_per_node(service);
    let is_job = service.job_status.is_some();
    // Pick one task per slot: a job's completed task, else the one meant to run, else the newest.
    let weight = |task: &'a Task| {
        (is_job && task.status.state == "complete", is_desired_state_active(task), &task.meta.created_at)
    };
    let mut slots: BTreeMap<String, &Task> = BTreeMap::new();
    let mut completed = BTreeSet::new();
    let mut newest_error: Option<&Task> = None;
    for task in tasks.filter(|task| is_in_current_run(service, task)) {
        let slot = slot_key(service, task);
        if task.status.state == "complete" {
            completed.insert(slot.clone());
        }
        if is_desired_state_active(task) || is_task_exit_possibly_final(service, task) {
            let known = slots.entry(slot).or_insert(task);
            if weight(task) > weight(known) {
                *known = task;
            }
        }
        let newer = newest_error.is_none_or(|known| task.meta.created_at > known.meta.created_at);
        // The message of a task in desired state `ready` is its start time, not an error.
        if newer && task.desired_state != "ready" && !task.status.err.is_empty() {
            newest_error = Some(task);
        }
    }
    let count = |is: &dyn Fn(&Task) -> bool| slots.values().filter(|task| is(task)).count();
    let is_over = |task: &Task| task.status.state == "complete" && (is_job || !is_desired_state_active(task));
    let failed = count(&|task| !is_desired_state_active(task) && !is_over(task)) > 0;
    let replicas = mode.replicated.as_ref().and_then(|replicated| replicated.replicas);
    let number = replicas.or_else(|| mode.replicated_job.as_ref()?.total_completions);
    let updating = matches!(service.update_state(), "updating" | "rollback_started");
    let error = newest_error.map(|task| task.status.err.clone());
    // During an update, the swarm's failure policy decides what a failed task means.
    let given_up = (failed && !updating)
        .then(|| error.clone().unwrap_or_else(|| "its task failed or was stopped, as by a drain or a reboot".into()));
    let shown = |Task { status, .. }: &Task| {
        (
            task_state_to_bar_position(&status.state),
            if status.err.is_empty() { status.state.clone() } else { status.err.clone() },
        )
    };
    ServiceProgress {
        wanted: number.map_or(slots.len(), |number| usize::try_from(number).unwrap_or(usize::MAX)),
        running: count(&|task| {
            let serves = !is_not_listening(task) && task.status.err != FROZEN;
            task.status.state == "running" && task.desired_state == "running" && serves
        }),
        over: count(&is_over),
        completed: completed.len(),
        is_job,
        updating,
        awaits_requests: service.request_verdict().is_some_and(|verdict| verdict.is_watching()),
        has_failed_update: paused_or_rolled_back_message(service).is_some(),
        partial: per_node && (updating || slots.is_empty()),
        ended: paused_or_rolled_back_message(service).or(given_up),
        wait: volume_wait_message(service, slots.values().copied()),
        error,
        slots: slots.into_iter().map(|(slot, task)| (slot, shown(task))).collect(),
    }
}

fn has_task_per_node(service: &Service) -> bool {
    service.spec.mode.global.is_some() || service.spec.mode.global_job.is_some()
}

/// Returns a key that identifies a task's replica and sorts by its number.
fn slot_key(service: &Service, task: &Task) -> String {
    if has_task_per_node(service) { task.node_id.clone() } else { format!("{:09}", task.slot) }
}

/// Whether a task belongs to the current run of its job. Always true if the service is not a job.
pub(crate) fn is_in_current_run(service: &Service, task: &Task) -> bool {
    let run = task.job_iteration.as_ref().map_or(0, |iteration| iteration.index);
    service.job_status.as_ref().is_none_or(|status| status.job_iteration.index == run)
}

/// Whether a task has started, but clients are sent to a port on which it does not listen.
pub fn is_not_listening(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "starting" | "running") && task.status.err.starts_with(NOT_LISTENING)
}

fn volume_wait_message<'a>(service: &Service, tasks: impl Iterator<Item = &'a Task>) -> Option<String> {
    if service.update_message().contains("update waits") {
        return Some(service.update_message().to_owned());
    }
    let mut errors = tasks.filter(|task| task.status.state == "pending").map(|task| &task.status.err);
    errors.find(|error| error.contains("volume ")).cloned()
}

/// Returns the status message if the last update was paused or automatically rolled back.
pub fn paused_or_rolled_back_message(service: &Service) -> Option<String> {
    let stopped = match service.update_state() {
        "paused" | "rollback_paused" => true,
        // Only a user-requested rollback leaves a previous spec.
        "rollback_started" | "rollback_completed" => service.previous_spec.is_none(),
        _ => false,
    };
    stopped.then(|| match service.update_state() {
        "rollback_completed" if !service.update_message().starts_with("update rolled back") => {
            format!("update failed and was rolled back: {}", service.update_message())
        }
        _ => service.update_message().to_owned(),
    })
}

/// Whether a task's desired state is still active, meaning that it has not been stopped or replaced.
pub fn is_desired_state_active(task: &Task) -> bool {
    matches!(task.desired_state.as_str(), "running" | "ready" | "accepted" | "complete")
}

/// Whether an exited task might be the last one for its replica: it completed successfully, or it failed under a
/// restart policy that limits restarts. The caller must still check that no newer task has replaced it.
fn is_task_exit_possibly_final(service: &Service, task: &Task) -> bool {
    let limited = service.spec.task_template.restart_policy.as_ref().is_some_and(has_restart_limit);
    match task.status.state.as_str() {
        "complete" => task.desired_state != "remove",
        "failed" | "rejected" => limited && task.desired_state == "shutdown",
        // A shutdown of its host has stopped the job.
        "shutdown" => task.desired_state == "shutdown" && is_job_without_restarts(service),
        _ => false,
    }
}

/// Whether a task of the service gets no successor, even if the swarm itself has stopped it.
pub fn is_job_without_restarts(service: &Service) -> bool {
    let policy = service.spec.task_template.restart_policy.as_ref();
    service.spec.mode.replicated_job.is_some() && policy.is_some_and(|policy| policy.condition == "none")
}

/// Whether a restart policy eventually stops restarting a task. A policy with a time window never does, because
/// attempts older than the window are not counted.
fn has_restart_limit(policy: &RestartPolicy) -> bool {
    let has_max_attempts = policy.max_attempts.is_some_and(|attempts| attempts > 0);
    let has_window = policy.window.is_some_and(|window| window > 0);
    policy.condition == "none" || (has_max_attempts && !has_window)
}

/// Maps a task state to a bar position: 1 for `new` up to 9 for `running`, and 10 for a job's `complete`.
fn task_state_to_bar_position(state: &str) -> u64 {
    let order = [
        "new",
        "allocated",
        "pending",
        "assigned",
        "accepted",
        "preparing",
        "ready",
        "starting",
        "running",
        "complete",
    ];
    order.iter().position(|name| *name == state).map_or(0, |at| at as u64 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;

    fn check(service: &Value, tasks: Value) -> ServiceProgress {
        compute_progress(&decode_test_json(service.clone()), decode_test_json::<Vec<Task>>(tasks).iter())
    }

    fn replicated(replicas: u64, policy: Value) -> Value {
        json!({"Spec": {"Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": {"RestartPolicy": policy}}})
    }

    #[test]
    fn a_look_counts_wanted_and_running() {
        let tasks = json!([
            {"Slot": 1, "DesiredState": "running", "Status": {"State": "running"}},
            {"Slot": 2, "DesiredState": "running", "Status": {"State": "pending", "Err": "no suitable node"}},
            {"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "failed"}},
        ]);
        let progress = check(&replicated(2, Value::Null), tasks);
        assert_eq!((progress.wanted, progress.running, progress.has_converged()), (2, 1, false));
        assert_eq!(progress.slots["000000002"], (3, "no suitable node".into()));
        assert_eq!((progress.error.as_deref(), progress.ended), (Some("no suitable node"), None));
    }

    #[test]
    fn a_task_that_does_not_listen_is_not_counted() {
        let status = json!({"State": "running", "Err": "nothing listens on 3000; the task listens on 8000"});
        let tasks = json!([{"Slot": 1, "DesiredState": "running", "Status": status}]);
        assert!(!check(&replicated(1, Value::Null), tasks).has_converged());
    }

    #[test]
    fn a_look_at_a_job_counts_what_is_complete_in_this_run() {
        let service = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}}},
            "JobStatus": {"JobIteration": {"Index": 1}}});
        let tasks = json!([
            {"JobIteration": {"Index": 0}, "Slot": 2, "DesiredState": "shutdown", "Status": {"State": "complete"}},
            {"JobIteration": {"Index": 1}, "DesiredState": "complete", "Status": {"State": "complete"}},
            {"JobIteration": {"Index": 1}, "Slot": 1, "DesiredState": "shutdown", "Status": {"State": "failed"}},
            {"JobIteration": {"Index": 1}, "Slot": 1, "DesiredState": "complete", "Status": {"State": "running"}},
        ]);
        let progress = check(&service, tasks);
        assert_eq!((progress.wanted, progress.over, progress.is_job, progress.has_converged()), (3, 1, true, false));
        assert_eq!(progress.format_summary(), "job progress: 1 out of 3 complete, 1 active");
    }

    #[test]
    fn a_task_that_ended_well_and_is_not_started_again_is_done() {
        let ended = |state: &str, desired: &str| json!([{"Slot": 1, "CreatedAt": "1", "DesiredState": desired, "Status": {"State": state, "Err": "why"}}]);
        for condition in ["none", "on-failure"] {
            let service = replicated(1, json!({ "Condition": condition }));
            assert!(check(&service, ended("complete", "shutdown")).has_converged(), "{condition}");
        }
        let any = replicated(1, json!({"Condition": "any"}));
        assert!(!check(&any, ended("complete", "running")).has_converged(), "the next one is still to be made");
        let mut tasks = ended("complete", "shutdown");
        let next = json!({"Slot": 1, "CreatedAt": "2", "DesiredState": "ready", "Status": {"State": "new"}});
        tasks.as_array_mut().unwrap().push(next);
        assert!(!check(&any, tasks).has_converged(), "another one follows");
    }

    #[test]
    fn a_task_that_failed_for_good_ends_the_wait() {
        let failed = json!([{"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "failed", "Err": "exit 1"}}]);
        let ended = |policy: Value| check(&replicated(1, policy), failed.clone()).ended;
        assert_eq!(ended(json!({"Condition": "none"})).as_deref(), Some("exit 1"));
        assert_eq!(ended(json!({"Condition": "on-failure", "MaxAttempts": 2})).as_deref(), Some("exit 1"));
        assert_eq!(ended(json!({"Condition": "on-failure", "MaxAttempts": 2, "Window": 5})), None);
        assert_eq!(ended(json!({"Condition": "any"})), None);
    }

    #[test]
    fn nodes_that_have_a_task_are_those_that_are_to_have_one() {
        let task =
            |node: &str, state: &str| json!({"NodeID": node, "DesiredState": "running", "Status": {"State": state}});
        let mut service = json!({"Spec": {"Mode": {"Global": {}}}});
        assert!(!check(&service, json!([task("a", "running"), task("b", "starting")])).has_converged());
        let both = json!([task("a", "running"), task("b", "running")]);
        assert!(check(&service, both.clone()).has_converged() && !check(&service, both.clone()).partial);
        assert!(check(&service, json!([])).partial, "nothing is planned yet");
        service["UpdateStatus"] = json!({"State": "updating"});
        assert!(check(&service, both).partial, "the update may still get to other nodes");
        let job = json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {"JobIteration": {}}});
        let progress = check(&job, json!([task("a", "complete"), task("b", "running")]));
        assert_eq!((progress.wanted, progress.converged_slot_count()), (2, 1));
    }

    #[test]
    fn an_update_that_paused_or_was_taken_back_ends_the_wait() {
        let ended = |state: &str, previous: Value| {
            let update = json!({"State": state, "Message": "why"});
            check(
                &json!({"Spec": {"Mode": {"Global": {}}}, "UpdateStatus": update, "PreviousSpec": previous}),
                json!([]),
            )
            .ended
        };
        assert_eq!(ended("paused", json!({})).as_deref(), Some("why"));
        assert_eq!(ended("rollback_started", Value::Null).as_deref(), Some("why"));
        assert_eq!(ended("rollback_completed", Value::Null).as_deref(), Some("update failed and was rolled back: why"));
        assert_eq!(ended("rollback_completed", json!({"Name": "a"})), None, "the user asked for it");
        assert_eq!(ended("updating", json!({})), None);
    }
}
