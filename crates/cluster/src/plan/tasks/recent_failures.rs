//! The recent failures of a slot's tasks, by which the scheduler avoids faulty nodes. Each failed task passes them on to
//! its restart, so that they outlast the task history.

use crate::store::Store;
use skep_model::Timestamp;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskFailure, TaskState};
use std::sync::Arc;
use std::time::Duration;

/// How long a failure counts as recent.
pub(crate) const FAILURES_WINDOW: Duration = Duration::from_secs(300);
/// How long a task must run to show that a restart has ended a crash loop.
const RESTART_PROOF: Duration = Duration::from_secs(60);
/// Maximum number of failure records that a restarted task copies from its predecessor. The scheduler avoids a node
/// after five failures there, so this is enough to avoid four nodes.
const INHERITED_FAILURES_MAX: usize = 20;

/// Iterates over the recent failures of the task's predecessors and of the task itself, oldest first.
pub(crate) fn recent_failures(task: &Task, now: Timestamp) -> impl Iterator<Item = (&NodeId, Timestamp)> {
    let earlier = task.earlier_failures.iter().map(|failure| (&failure.node, failure.at));
    let all = earlier.chain(has_failed(task).then_some((&task.node_id, task.ended_at)));
    all.filter(move |(_, at)| is_recent(*at, now))
}

/// Returns the highest number of recent failures of any one replica, among the service's `tasks` that have its current
/// spec.
pub fn most_recent_failures_of_a_replica(service: &Service, tasks: &[Arc<Task>], now: Timestamp) -> usize {
    let current = tasks.iter().filter(|task| task.spec_version == service.spec_version);
    current.map(|task| recent_failures(task, now).count()).max().unwrap_or(0)
}

/// Like [`most_recent_failures_of_a_replica`], for the tasks before a restart of the service. Returns 0 once the present
/// tasks have shown that the restart has helped.
pub(crate) fn failures_before_restart(service: &Service, tasks: &[Arc<Task>], now: Timestamp) -> usize {
    let is_unproven = |task: &Arc<Task>| {
        task.is_active()
            && (now.duration_since(task.meta.created_at) < RESTART_PROOF || recent_failures(task, now).next().is_some())
    };
    let wanted = &service.spec.task;
    let is_restarted =
        |task: &&Arc<Task>| task.spec.force_update != wanted.force_update && task.spec.container == wanted.container;
    let earlier = tasks.iter().filter(is_restarted).map(|task| recent_failures(task, now).count());
    earlier.max().filter(|_| tasks.iter().any(is_unproven)).unwrap_or(0)
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

fn is_recent(failed_at: Timestamp, now: Timestamp) -> bool {
    failed_at.saturating_add(FAILURES_WINDOW) > now
}

/// Copies the recent failures of `exited` and its predecessors to `task`, which replaces it, so that the scheduler can
/// avoid the nodes on which they failed.
pub(super) fn copy_failure_history_to_replacement(store: &Store, task: &mut Task, exited: &Task, now: Timestamp) {
    if task.spec_version != exited.spec_version || !managers_support_task_failure_history(store) {
        return;
    }
    let last = has_failed(exited).then(|| TaskFailure {
        node: exited.node_id.clone(),
        at: exited.ended_at,
        exit_code: exited.status.container.as_ref().map(|container| container.exit_code),
        unknown: UnknownFields::NONE,
    });
    let all = exited.earlier_failures.iter().cloned().chain(last);
    let mut failures: Vec<TaskFailure> = all.filter(|failure| is_recent(failure.at, now)).collect();
    task.earlier_failures = failures.split_off(failures.len().saturating_sub(INHERITED_FAILURES_MAX));
}

/// Whether all managers preserve [`Task::earlier_failures`] and [`Task::must_listen`]. A manager running skep 0.1 would
/// drop those fields, and its store would differ from the others'.
pub(crate) fn managers_support_task_failure_history(store: &Store) -> bool {
    !store.managers().any(|node| node.feature_level() == Some(FeatureLevel::FIRST))
}
