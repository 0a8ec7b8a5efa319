//! Collects the tasks that wait for addresses or a node, once per round, for the allocator and the scheduler.

use crate::store::Store;
use skep_model::task::TaskState;
use std::collections::{BTreeMap, BTreeSet};

/// An active task that has not been assigned to a node yet.
pub(crate) struct WaitingTask {
    pub(crate) spec_version: u64,
    pub(crate) slot: u64,
    pub(crate) id: String,
    /// Whether the task has a preassigned node.
    pub(crate) has_node: bool,
    /// Whether the task is PENDING, i.e. already has its addresses.
    pub(crate) is_pending: bool,
}

/// Waiting tasks by service id.
pub(crate) type WaitingTasks = BTreeMap<String, Vec<WaitingTask>>;

/// Returns all waiting tasks, and the ids of all services with an unassigned task, active or not.
pub(crate) fn collect_waiting_tasks(store: &Store) -> (WaitingTasks, BTreeSet<String>) {
    // Keys are borrowed while grouping: many tasks belong to few services.
    let mut found: BTreeMap<&str, Vec<WaitingTask>> = BTreeMap::new();
    for task in store.unassigned_tasks() {
        let list = found.entry(task.service_id.as_str()).or_default();
        let is_pending = task.status.state == TaskState::Pending;
        if task.is_active() && (is_pending || task.status.state == TaskState::New) {
            list.push(WaitingTask {
                spec_version: task.spec_version,
                slot: task.slot,
                id: task.id.0.clone(),
                has_node: !task.node_id.is_empty(),
                is_pending,
            });
        }
    }
    let services = found.keys().map(|service| (*service).to_owned()).collect();
    let waiters = found.into_iter().map(|(service, list)| (service.to_owned(), list));
    (waiters.collect(), services)
}
