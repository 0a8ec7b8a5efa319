//! The recent failures of a slot's tasks, by which the scheduler avoids faulty nodes. Each failed task passes them on to
//! its restart, so that they outlast the task history.

use crate::store::Store;
use skep_model::Timestamp;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskFailure, TaskState};
use std::time::Duration;

/// How long a failure counts as recent.
pub(super) const FAILURES_WINDOW: Duration = Duration::from_secs(300);
/// Maximum number of failure records that a restarted task copies from its predecessor. The scheduler avoids a node
/// after five failures there, so this is enough to avoid four nodes.
const INHERITED_FAILURES_MAX: usize = 20;

/// Iterates over the recent failures of the task's predecessors and of the task itself, oldest first.
pub(super) fn recent_failures(task: &Task, now: Timestamp) -> impl Iterator<Item = (&NodeId, Timestamp)> {
    let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let earlier = task.earlier_failures.iter().map(|failure| (&failure.node, failure.at));
    let all = earlier.chain(has_failed.then_some((&task.node_id, task.ended_at)));
    all.filter(move |(_, at)| at.saturating_add(FAILURES_WINDOW) > now)
}

/// Copies the recent failures of `exited` and its predecessors to `task`, which replaces it, so that the scheduler can
/// avoid the nodes on which they failed.
pub(super) fn copy_failure_history_to_replacement(store: &Store, task: &mut Task, exited: &Task, now: Timestamp) {
    if task.spec_version != exited.spec_version || !managers_support_task_failure_history(store) {
        return;
    }
    let excess = recent_failures(exited, now).count().saturating_sub(INHERITED_FAILURES_MAX);
    let failures = recent_failures(exited, now).skip(excess);
    task.earlier_failures =
        failures.map(|(node, at)| TaskFailure { node: node.clone(), at, unknown: UnknownFields::NONE }).collect();
}

/// Whether all managers preserve [`Task::earlier_failures`]. A manager running skep 0.1 would drop the field, and its
/// store would differ from the others'.
pub(super) fn managers_support_task_failure_history(store: &Store) -> bool {
    !store.managers().any(|node| node.feature_level() == Some(FeatureLevel::FIRST))
}
