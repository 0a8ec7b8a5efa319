//! Queue of task statuses for the manager. Keeps the newest status of each task until it is acknowledged.

use skep_model::id::TaskId;
use skep_model::task::TaskStatus;
use skep_proto::codec;
use skep_proto::dispatcher::{TaskStatusUpdate, UpdateTaskStatusRequest};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Delay for collecting further statuses into the same message.
const BATCH_DELAY: Duration = Duration::from_millis(3);
/// Maximum number of updates per message, far below the message size limit.
const BATCH_MAX: usize = 1000;

#[derive(Debug, Default)]
struct PendingStatuses {
    serial: u64,
    statuses: BTreeMap<TaskId, (u64, TaskStatus)>,
}

/// The queue of task statuses to report to the manager. It holds at most one status per task.
#[derive(Debug, Default)]
pub(crate) struct StatusQueue {
    pending: Mutex<PendingStatuses>,
    filled: Notify,
    emptied: Notify,
}

/// Task statuses that are being sent to the manager. Each has a sequence number, which shows after delivery whether a
/// newer status of that task was queued meanwhile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StatusBatch(BTreeMap<TaskId, (u64, TaskStatus)>);

impl StatusBatch {
    pub(crate) fn to_request(&self, session_id: &str) -> UpdateTaskStatusRequest {
        let update = |(id, (_, status)): (&TaskId, &(u64, TaskStatus))| TaskStatusUpdate {
            task_id: id.0.clone(),
            status: codec::encode(status),
        };
        UpdateTaskStatusRequest { session_id: session_id.to_owned(), updates: self.0.iter().map(update).collect() }
    }

    #[cfg(test)]
    pub(crate) fn task_states(&self) -> Vec<(String, skep_model::task::TaskState)> {
        self.0.iter().map(|(id, (_, status))| (id.0.clone(), status.state)).collect()
    }
}

impl StatusQueue {
    /// Queues a status, replacing any older status of the same task.
    pub(crate) fn push(&self, id: &TaskId, status: &TaskStatus) {
        let mut pending = self.lock();
        pending.serial += 1;
        let serial = pending.serial;
        pending.statuses.insert(id.clone(), (serial, status.clone()));
        drop(pending);
        self.filled.notify_one();
    }

    /// Discards the queued status of a task that no longer exists.
    pub(crate) fn discard_task_status(&self, id: &TaskId) {
        self.lock().statuses.remove(id);
    }

    /// Waits until a task status is queued, waits briefly for further ones, and returns them as a batch.
    pub(crate) async fn next_batch(&self) -> StatusBatch {
        loop {
            let filled = self.filled.notified();
            if !self.lock().statuses.is_empty() {
                break;
            }
            filled.await;
        }
        tokio::time::sleep(BATCH_DELAY).await;
        let pending = self.lock();
        StatusBatch(pending.statuses.iter().take(BATCH_MAX).map(|(id, entry)| (id.clone(), entry.clone())).collect())
    }

    /// Removes a delivered batch from the queue. Statuses that changed since stay queued.
    pub(crate) fn acknowledge(&self, batch: &StatusBatch) {
        let mut pending = self.lock();
        for (id, (serial, _)) in &batch.0 {
            if pending.statuses.get(id).is_some_and(|(now, _)| now == serial) {
                pending.statuses.remove(id);
            }
        }
        if pending.statuses.is_empty() {
            self.emptied.notify_waiters();
        }
    }

    /// Waits until the manager has acknowledged all queued statuses.
    pub(crate) async fn wait_until_empty(&self) {
        loop {
            let emptied = self.emptied.notified();
            if self.is_empty() {
                return;
            }
            emptied.await;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().statuses.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, PendingStatuses> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::task::TaskState;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus { state, ..TaskStatus::default() }
    }

    #[tokio::test]
    async fn the_newest_status_of_each_task_is_kept_until_acknowledged() {
        let reporter = StatusQueue::default();
        reporter.push(&"a".into(), &status(TaskState::Accepted));
        reporter.push(&"a".into(), &status(TaskState::Preparing));
        reporter.push(&"b".into(), &status(TaskState::Running));
        let batch = reporter.next_batch().await;
        assert_eq!(batch.task_states(), [("a".to_owned(), TaskState::Preparing), ("b".to_owned(), TaskState::Running)]);
        reporter.push(&"a".into(), &status(TaskState::Ready));
        reporter.acknowledge(&batch);
        assert_eq!(reporter.next_batch().await.task_states(), [("a".to_owned(), TaskState::Ready)]);
        reporter.discard_task_status(&"a".into());
        assert!(reporter.is_empty());
    }

    #[tokio::test]
    async fn waits_while_there_is_nothing() {
        let reporter = StatusQueue::default();
        assert!(tokio::time::timeout(Duration::from_millis(20), reporter.next_batch()).await.is_err());
    }
}
