//! Batches task statuses from all agents into few commands. Reports that arrive while one command is being committed
//! form the next.

use crate::event_log::TaskFailureLog;
use crate::raft::RaftNode;
use skep_cluster::Store;
use skep_cluster::edit::record_task_statuses;
use skep_cluster::store_command::{Object, ObjectKey, ObjectKind, WRITES_PER_COMMAND_MAX, Write};
use skep_model::Error;
use skep_model::id::NodeId;
use skep_model::task::{Task, TaskState, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Maximum number of reports handled in one batch.
const REPORTS_PER_ROUND_MAX: usize = 1000;
/// Maximum number of attempts for writes that keep losing version conflicts.
const TRIES_MAX: usize = 16;

/// The statuses from one `UpdateTaskStatus` call.
pub(crate) struct TaskStatusReport {
    pub(crate) node: NodeId,
    pub(crate) updates: Vec<(String, TaskStatus)>,
    /// Receives the result once the statuses are committed.
    pub(crate) done: oneshot::Sender<Result<(), Error>>,
}

type StatusesByNode = BTreeMap<NodeId, BTreeMap<String, TaskStatus>>;

/// Commits status reports until `stop` is cancelled.
pub(crate) async fn run_status_commit_loop(
    replicator: &RaftNode,
    mut reports: mpsc::Receiver<TaskStatusReport>,
    stop: &CancellationToken,
) -> Result<(), Error> {
    let mut failures = TaskFailureLog::default();
    loop {
        let first = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            report = reports.recv() => report,
        };
        let Some(first) = first else { return Ok(()) };
        let mut round = vec![first];
        while round.len() < REPORTS_PER_ROUND_MAX
            && let Ok(report) = reports.try_recv()
        {
            round.push(report);
        }
        commit_reports(replicator, round, &mut failures).await;
    }
}

async fn commit_reports(replicator: &RaftNode, round: Vec<TaskStatusReport>, failures: &mut TaskFailureLog) {
    let mut failed: BTreeMap<NodeId, Error> = BTreeMap::new();
    let mut updates = merge_reports(&round);
    for _ in 0..TRIES_MAX {
        let store = replicator.store().snapshot();
        let writes = build_status_writes(&store, &updates, &mut failed);
        let ended = newly_failed_tasks(&writes);
        let dropped = match propose_status_writes(replicator, writes).await {
            Ok(dropped) => dropped,
            Err(error) => {
                failed.extend(updates.keys().map(|node| (node.clone(), error.clone())));
                break;
            }
        };
        let ended = ended.iter().filter(|task| !dropped.contains(task.id.as_str()));
        ended.for_each(|task| failures.log_failure(&store, task));
        // These tasks were changed concurrently, so rebuild their writes.
        for tasks in updates.values_mut() {
            tasks.retain(|task, _| dropped.contains(task));
        }
        updates.retain(|node, tasks| !tasks.is_empty() && !failed.contains_key(node));
        if updates.is_empty() {
            break;
        }
    }
    for node in updates.keys() {
        failed
            .entry(node.clone())
            .or_insert_with(|| Error::unavailable("the task statuses lost too many version conflicts"));
    }
    for report in round {
        let result = failed.get(&report.node).map_or(Ok(()), |error| Err(error.clone()));
        // The agent may have gone away; the statuses are recorded all the same.
        let _ = report.done.send(result);
    }
}

/// Merges reports into one status per task: the most advanced state, and among equals the latest.
fn merge_reports(round: &[TaskStatusReport]) -> StatusesByNode {
    let mut updates = StatusesByNode::new();
    for report in round {
        let tasks = updates.entry(report.node.clone()).or_default();
        for (task, status) in &report.updates {
            match tasks.get(task) {
                Some(before) if before.state > status.state => {}
                _ => {
                    tasks.insert(task.clone(), status.clone());
                }
            }
        }
    }
    updates
}

fn build_status_writes(store: &Store, updates: &StatusesByNode, failed: &mut BTreeMap<NodeId, Error>) -> Vec<Write> {
    let mut writes = Vec::new();
    for (node, tasks) in updates {
        let tasks: Vec<(String, TaskStatus)> = tasks.iter().map(|(id, status)| (id.clone(), status.clone())).collect();
        match record_task_statuses(store, node, &tasks) {
            Ok(decided) => writes.extend(decided),
            Err(error) => {
                failed.insert(node.clone(), error);
            }
        }
    }
    writes
}

/// Returns the tasks that these writes mark as failed or rejected. No task is returned again by a later call, because a
/// terminated task gets no further status.
fn newly_failed_tasks(writes: &[Write]) -> Vec<Arc<Task>> {
    let tasks = writes.iter().filter_map(|write| match write {
        Write::Put { object: Object::Task(task), .. } => Some(task),
        Write::Put { .. } | Write::Remove { .. } => None,
    });
    tasks.filter(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected)).cloned().collect()
}

/// Proposes the writes, and returns the ids of the tasks whose write lost a version conflict.
async fn propose_status_writes(replicator: &RaftNode, writes: Vec<Write>) -> Result<BTreeSet<String>, Error> {
    let mut dropped = BTreeSet::new();
    for chunk in writes.chunks(WRITES_PER_COMMAND_MAX) {
        let applied = replicator.propose_as_leader(chunk.to_vec(), true).await?;
        dropped.extend(
            applied.dropped.into_iter().filter_map(|ObjectKey { kind, id }| (kind == ObjectKind::Task).then_some(id)),
        );
    }
    Ok(dropped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_furthest_status_of_a_task_wins() {
        let status = |state, message: &str| TaskStatus { state, message: message.into(), ..TaskStatus::default() };
        let report = |node: &str, updates| TaskStatusReport { node: node.into(), updates, done: oneshot::channel().0 };
        let round = [
            report("a", vec![("t".to_owned(), status(TaskState::Running, "1"))]),
            report("a", vec![("t".to_owned(), status(TaskState::Starting, "2"))]),
            report("a", vec![("u".to_owned(), status(TaskState::Running, "3"))]),
            report("a", vec![("u".to_owned(), status(TaskState::Running, "4"))]),
            report("b", vec![("t".to_owned(), status(TaskState::Failed, "5"))]),
        ];
        let merged = merge_reports(&round);
        assert_eq!(merged[&NodeId::from("a")]["t"].message, "1");
        assert_eq!(merged[&NodeId::from("a")]["u"].message, "4");
        assert_eq!(merged[&NodeId::from("b")]["t"].message, "5");
    }
}
