//! Keeps a task that its routes reach from being replaced by one on a node whose proxy cannot start.

use crate::plan::node_suitability::node_display_name;
use crate::routes::table::has_https_routes;
use crate::store::Store;
use skep_model::node::{Node, NodeState};
use skep_model::task::TaskState;

/// Whether the start of `task` would stop a running task that gets requests through its routes.
pub(super) fn relieves_reachable_task(store: &Store, task: &str) -> bool {
    let Some(old) = store.task(task).and_then(|task| store.task(task.beside.as_ref()?.as_str())) else { return false };
    let has_proxy = |node: &Node| node.status.state == NodeState::Ready && !node.description.is_proxy_blocked;
    old.is_active()
        && old.status.state == TaskState::Running
        && store.node(old.node_id.as_str()).is_some_and(|node| has_proxy(node))
        && store.service(old.service_id.as_str()).is_some_and(|service| has_https_routes(service))
}

/// Explains why `task` waits although the nodes in `suitable` pass all filters.
pub(super) fn blocked_proxy_reason(store: &Store, task: &str, suitable: &[&Node]) -> Option<String> {
    let node = suitable.iter().find(|node| node.description.is_proxy_blocked)?;
    relieves_reachable_task(store, task).then(|| {
        format!(
            "its routes would not reach node {}, whose proxy cannot start: run skep doctor there",
            node_display_name(node)
        )
    })
}
