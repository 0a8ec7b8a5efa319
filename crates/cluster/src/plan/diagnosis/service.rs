//! Implements `service why`, which explains what a service is waiting for. It draws on the planners' reports, the
//! tasks' statuses, and the slots that are no longer restarted.

use super::failure_causes::explain_service_failures;
use super::volumes::explain_volume_problems;
use crate::autoscaling;
use crate::backups;
use crate::id_source::IdSource;
use crate::plan::scheduler::bind_mounts::explain_bind_mounts;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, completed_in_current_iteration, current_job_iteration,
    decide_slot_restart, tasks_by_slot,
};
use crate::plan::{ReconcilePlan, run_planners};
use crate::store::Store;
use crate::store_command::{ObjectKey, ObjectKind};
use skep_model::Timestamp;
use skep_model::id::format_swarm_object_id;
use skep_model::node::NodeState;
use skep_model::service::{RestartCondition, Service, ServiceMode, UpdateState};
use skep_model::task::{Task, TaskState};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Why one task is not in its desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskDiagnosis {
    pub task: Arc<str>,
    /// The slot name, such as `web.2`.
    pub name: String,
    pub state: TaskState,
    pub desired_state: TaskState,
    /// Host name or id of the task's node; empty if it has none.
    pub node: String,
    /// What the task is waiting for, or why it exited.
    pub reason: String,
}

/// The reasons why a service's tasks are not all in their desired state, as shown by `service why`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceDiagnosis {
    pub service: String,
    /// One line stating how many tasks are running.
    pub summary: String,
    /// The likely causes, such as how the most recent tasks ended and which requirements the nodes do not meet.
    pub causes: Vec<String>,
    /// The conditions that the leader is waiting for before it can make progress on the service.
    pub waiting: Vec<String>,
    pub tasks: Vec<TaskDiagnosis>,
}

/// An id source for dry-run plans.
struct DryRunIdSource(u128);

impl DryRunIdSource {
    /// No task will ever have these ids, so they would only mislead.
    fn remove_from(&self, line: &str) -> String {
        (1..=self.0).fold(line.to_owned(), |line, id| line.replace(&format!(" {}", format_swarm_object_id(id)), ""))
    }
}

impl IdSource for DryRunIdSource {
    fn next_u128(&mut self) -> u128 {
        self.0 += 1;
        self.0
    }
}

/// Explains why a service's tasks are not all in their desired state. It runs the planners and keeps only their report,
/// not their writes, so it works on any manager.
pub fn diagnose_service(store: &Store, service: &Service, now: Timestamp) -> ServiceDiagnosis {
    let dirty = BTreeSet::from([ObjectKey::new(ObjectKind::Service, service.id.as_str())]);
    let mut ids = DryRunIdSource(0);
    let ReconcilePlan { report, .. } = run_planners(store, &dirty, now, &mut ids);
    let tasks: Vec<&Arc<Task>> = store.tasks_of_service(service.id.as_str()).collect();
    let named = [format!("service {}:", service.spec.name), format!("service {} ", service.spec.name)];
    let about = |line: &&String| {
        named.iter().any(|name| line.starts_with(name.as_str()))
            || tasks.iter().any(|task| line.contains(task.id.as_str()))
    };
    let mut waiting: Vec<String> = report.iter().filter(about).map(|line| ids.remove_from(line)).collect();
    let image = service.waiting_update().map(|waiting| &waiting.spec.task.container.image);
    let name = &service.spec.name;
    waiting.extend(image.map(|image| format!("the update waits for {image}: skep service rollback {name} cancels it")));
    waiting.extend(describe_slots_not_restarted(store, service, now));
    waiting.extend(autoscaling::explain_scaling(store, service, now));
    waiting.extend(crate::forks::describe_sleep(store, service));
    waiting.extend(crate::forks::describe_last_drill(store, service));
    waiting.dedup();
    let mut reasons: Vec<TaskDiagnosis> =
        tasks.iter().filter_map(|task| diagnose_task(store, service, task, now)).collect();
    reasons.sort_by(|a, b| (a.name.len(), &a.name, &a.task).cmp(&(b.name.len(), &b.name, &b.task)));
    ServiceDiagnosis {
        service: service.spec.name.clone(),
        summary: format_task_count_summary(service, &tasks),
        causes: [
            explain_volume_problems(store, service, now),
            explain_bind_mounts(store, service),
            explain_service_failures(store, service, now),
        ]
        .concat(),
        waiting,
        tasks: reasons,
    }
}

fn format_task_count_summary(service: &Service, tasks: &[&Arc<Task>]) -> String {
    let runs = |task: &Task| task.is_active() && task.status.state == TaskState::Running && !task.status.is_frozen();
    let running = tasks.iter().filter(|task| runs(task)).count();
    let wanted = tasks.iter().filter(|task| task.is_active()).count();
    let done = |task: &&&Arc<Task>| {
        task.status.state == TaskState::Complete && task.job_iteration == current_job_iteration(service)
    };
    let mut text = match service.spec.mode {
        ServiceMode::Replicated { replicas } => format!("{running} of {replicas} tasks run"),
        ServiceMode::Global => format!("{running} of {wanted} tasks run"),
        ServiceMode::ReplicatedJob { total_completions: 0, .. } => {
            "the job is scaled to 0, so it starts no task".into()
        }
        ServiceMode::ReplicatedJob { total_completions, .. } => {
            let done = tasks.iter().filter(done).count();
            format!("{done} of {total_completions} tasks are completed, {running} run")
        }
        ServiceMode::GlobalJob => {
            let done = tasks.iter().filter(done).count();
            format!("{done} tasks are completed, {running} of {wanted} run")
        }
    };
    if service.pending_delete {
        text.push_str("; it is being removed");
    } else if let Some(reason) = backups::unfinished_restore::explain(&service.spec) {
        text.push_str(&format!("; {reason}"));
    } else if autoscaling::is_stopped(&service.spec) {
        text.push_str(&format!("; it is stopped: start it with 'skep service start {}'", service.spec.name));
    }
    if let Some(status) = &service.as_requested().update_status {
        let is_over = matches!(status.state, UpdateState::Completed | UpdateState::RollbackCompleted);
        let shown = !is_over || service.abandoned_update().is_some();
        text.push_str(&if shown { format!("; {}", status.message) } else { String::new() });
    }
    text
}

/// Returns one line of explanation for every replica whose task has ended and is not being restarted.
fn describe_slots_not_restarted(store: &Store, service: &Service, now: Timestamp) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, slot) in tasks_by_slot(store, service.id.as_str()) {
        let result = slot.iter().any(|task| completed_in_current_iteration(service, task));
        if active_tasks(&slot).next().is_some() || result {
            continue;
        }
        lines.extend(describe_slot_not_restarted(service, &key, &slot, now));
    }
    lines
}

fn describe_slot_not_restarted(service: &Service, key: &SlotKey, slot: &SlotTasks, now: Timestamp) -> Option<String> {
    let last = slot.iter().rev().find(|task| task.desired_state != TaskState::Remove)?;
    let SlotRestartDecision::Finished { until } = decide_slot_restart(service, key, slot, now) else { return None };
    let policy = &service.spec.task.restart;
    let cause = match (until, policy.condition) {
        (Some(at), _) => {
            format!("{} attempts were made; the next may begin at {}", policy.max_attempts, at.to_rfc3339())
        }
        (None, RestartCondition::None) => "its restart condition is none".into(),
        (None, _) if last.status.state == TaskState::Complete => "it completed successfully".into(),
        (None, RestartCondition::OnFailure | RestartCondition::Any) => {
            format!("all {} attempts were made", policy.max_attempts)
        }
    };
    let error = if last.status.err.is_empty() { String::new() } else { format!(" ({})", last.status.err) };
    Some(format!("{}: {}{error} and not started again: {cause}", last.slot_name(), last.status.state.as_str()))
}

/// Explains why a task is not in its desired state. Returns `None` if it is in that state, or is only kept as task
/// history.
fn diagnose_task(store: &Store, service: &Service, task: &Task, now: Timestamp) -> Option<TaskDiagnosis> {
    let stopping = task.planned_state() > TaskState::Complete;
    let over = task.status.state.is_terminal() || (stopping && task.status.state < TaskState::Assigned);
    let there = task.status.state == TaskState::Running && !stopping;
    if over || there {
        return None;
    }
    let node = store.node(task.node_id.as_str());
    let away = node.is_some_and(|node| node.status.state == NodeState::Down);
    let since = now.duration_since(task.status.timestamp).as_secs();
    let reason = match (stopping, task.status.state) {
        (true, _) if node.is_none() => "its node was removed: it may still run if that machine is on".into(),
        (true, _) if task.is_stranded() && away => {
            "its node is down, but it may still run: it serves while its machine responds, and is kept if the node \
             returns before another task runs"
                .into()
        }
        (true, _) if task.is_stranded() => "its node is back, and it is about to be kept".into(),
        (true, _) if away => "it should stop, but its node is down".into(),
        (true, _) => "it should stop, but its node has not confirmed that yet: it may be finishing requests".into(),
        (false, _) if !task.status.err.is_empty() => task.status.err.clone(),
        (false, TaskState::New) => format!("waits for its addresses and ports since {since} s"),
        (false, TaskState::Pending) => format!("waits for a node since {since} s"),
        (false, TaskState::Starting) if has_own_health_check(service) => {
            format!("waits for its first successful health check since {since} s")
        }
        (false, TaskState::Starting) if !task.endpoint.ports.is_empty() => {
            format!("waits until its process listens on its published ports since {since} s")
        }
        (false, state) => task.start_delay_reason(now).unwrap_or_else(|| format!("{} since {since} s", state.as_str())),
    };
    let host = node.map(|node| node.description.hostname.clone()).filter(|name| !name.is_empty());
    Some(TaskDiagnosis {
        task: task.id.as_str().into(),
        name: task.slot_name(),
        state: task.status.state,
        desired_state: task.planned_state(),
        node: host.unwrap_or_else(|| task.node_id.0.clone()),
        reason,
    })
}

/// Whether the service's spec has a health check command. One in the image is not known here.
fn has_own_health_check(service: &Service) -> bool {
    let kind = service.spec.task.container.healthcheck.as_ref().and_then(|check| check.test.first());
    kind.is_some_and(|kind| kind != "NONE")
}
