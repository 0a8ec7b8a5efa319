//! Keeps a task that its routes reach from being replaced by one on a node whose proxy cannot start.

use crate::plan::node_suitability::{NodeLoads, node_display_name};
use crate::routes::table::is_unreachable_on_node;
use crate::store::Store;
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::task::TaskState;
use std::collections::BTreeSet;

/// The replicas of a service with routes that run on a node with a proxy. Their next tasks need such a node too: in
/// start-first order they would stop the old task, and in stop-first order that task is about to free its room.
#[derive(Default)]
pub(super) struct ReachableReplicas(BTreeSet<u64>);

impl ReachableReplicas {
    /// Finds none if the service has no routes, or while every node's proxy can start.
    pub(super) fn find(store: &Store, loads: &NodeLoads, service: &Service) -> Self {
        if !loads.0.iter().any(|load| is_unreachable_on_node(service, &load.node)) {
            return Self::default();
        }
        let has_proxy = |node: &Node| node.status.state == NodeState::Ready && !is_unreachable_on_node(service, node);
        let reachable = store.tasks_of_service(service.id.as_str()).filter(|task| {
            task.status.state == TaskState::Running
                && store.node(task.node_id.as_str()).is_some_and(|node| has_proxy(node))
        });
        Self(reachable.map(|task| task.slot).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_successor(&self, store: &Store, task: &str) -> bool {
        store.task(task).is_some_and(|task| self.0.contains(&task.slot))
    }

    /// Explains why `task` waits although the nodes in `suitable` pass all filters.
    pub(super) fn reason_to_wait(&self, store: &Store, task: &str, suitable: &[&Node]) -> Option<String> {
        let node = node_display_name(suitable.iter().find(|node| node.description.is_proxy_blocked)?);
        self.is_successor(store, task)
            .then(|| format!("its routes would not reach node {node}, whose proxy cannot start: run skep doctor there"))
    }
}
