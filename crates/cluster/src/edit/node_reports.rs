//! Records the nodes' reports: their presence, their state and their tasks' status.

use super::not_found_error;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::network_state::peer_health::PeerProblem;
use skep_model::node::{Node, NodeDescription, NodeState};
use skep_model::task::TaskStatus;
use skep_model::tunnel_problem::{TunnelEndpointNode, explain_peer_problem};
use skep_model::{Error, Result};
use std::sync::Arc;

const TUNNEL_PROBLEMS_PER_NODE_MAX: usize = 8;

/// Maximum number of nodes whose reports of tunnel problems are stored. The limit is needed because a blocked port on a
/// single node makes every other node report a problem.
const NODES_WITH_TUNNEL_PROBLEMS_MAX: usize = 64;

/// Adds a node that has been issued a certificate but has not connected yet.
///
/// # Errors
/// The node's id is already in use.
pub fn add_joining_node(store: &Store, node: Node) -> Result<Vec<Write>> {
    if store.node(node.id.as_str()).is_some() {
        return Err(super::already_exists_error(format!("node {} already exists", node.id)));
    }
    Ok(vec![Write::Put { object: Object::Node(Arc::new(node)), expected: 0 }])
}

/// Marks a node READY and records its description and addresses when it opens a session. Writes nothing if nothing
/// changed.
///
/// # Errors
/// The node is not in the swarm.
pub fn mark_node_ready(
    store: &Store,
    id: &NodeId,
    description: NodeDescription,
    address: &str,
    data_path_address: &str,
) -> Result<Vec<Write>> {
    modify_node(store, id, |node| {
        node.description = description;
        // A node that claims another's key would take its place in the link.
        let key = &mut node.description.link_key;
        if !key.is_empty() && store.nodes().any(|other| other.id != *id && other.description.link_key == *key) {
            key.clear();
        }
        node.data_path_address = data_path_address.to_owned();
        node.status.state = NodeState::Ready;
        node.status.message =
            crate::version_compatibility::node_incompatibility_reason(store, node).unwrap_or_default();
        node.status.address = address.to_owned();
    })
}

/// Sets a node's state after a heartbeat expired or a session ended.
///
/// # Errors
/// The node is not in the swarm.
pub fn set_node_state(store: &Store, id: &NodeId, state: NodeState, message: &str) -> Result<Vec<Write>> {
    modify_node(store, id, |node| {
        node.status.state = state;
        node.status.message = message.to_owned();
    })
}

/// Stores the `problems` that the node `id` has found by probing its overlay tunnels to other nodes, replacing its
/// previous report.
///
/// # Errors
/// The node is not in the swarm.
pub fn record_peer_problems(store: &Store, id: &NodeId, problems: &[PeerProblem]) -> Result<Vec<Write>> {
    let nodes = || store.nodes().map(|node| &**node);
    let reporters = nodes().filter(|node| node.id != *id && !node.current_tunnel_problems().is_empty()).count();
    // A manager of 0.1 would drop the field, and its store would differ from the others'.
    let is_storable = reporters < NODES_WITH_TUNNEL_PROBLEMS_MAX && !has_v0_1_manager(store);
    let limit = if is_storable { TUNNEL_PROBLEMS_PER_NODE_MAX } else { 0 };
    modify_node(store, id, |node| {
        let own = TunnelEndpointNode::from_node(node);
        let explain = |problem: &PeerProblem| {
            explain_peer_problem(problem, &own, &TunnelEndpointNode::from_address(problem.peer, nodes()))
        };
        node.tunnel_problems = problems.iter().take(limit).map(explain).collect();
    })
}

fn has_v0_1_manager(store: &Store) -> bool {
    store.nodes().any(|node| node.manager_status.is_some() && node.feature_level() == Some(FeatureLevel::FIRST))
}

fn modify_node(store: &Store, id: &NodeId, change: impl FnOnce(&mut Node)) -> Result<Vec<Write>> {
    let Some(present) = store.node(id.as_str()) else { return Err(not_found_error("node", id.as_str())) };
    let mut node = (**present).clone();
    change(&mut node);
    if node == **present {
        return Ok(Vec::new());
    }
    Ok(vec![Write::put(Object::Node(Arc::new(node)))])
}

/// Records the task statuses that a node reports. Reports that are outdated, unchanged or about deleted tasks are
/// skipped.
///
/// The caller must propose the writes in a command with `independent` set, so that each write succeeds or fails on its
/// own. If a write fails because the leader changed the task in the meantime, the caller must call this again with the
/// same reports.
///
/// # Errors
/// A task belongs to another node.
pub fn record_task_statuses(store: &Store, node: &NodeId, updates: &[(String, TaskStatus)]) -> Result<Vec<Write>> {
    let mut newest: std::collections::BTreeMap<&str, skep_model::task::Task> = Default::default();
    for (id, status) in updates {
        let Some(present) = store.task(id) else { continue };
        if present.node_id != *node {
            let text = "rpc error: code = PermissionDenied desc = cannot update a task not assigned this node";
            return Err(Error::forbidden(text));
        }
        let task = newest.entry(id).or_insert_with(|| (**present).clone());
        if status.state >= task.status.state && !task.status.state.is_terminal() {
            task.status = status.clone();
            // A manager of 0.1 would drop the field, and its store would differ from the others'.
            if let Some(container) = task.status.container.as_mut().filter(|container| container.awaits_ports) {
                container.awaits_ports = !has_v0_1_manager(store);
            }
        }
    }
    let changed = newest.into_iter().filter(|(id, task)| store.task(id).is_some_and(|present| **present != *task));
    Ok(changed.map(|(_, task)| Write::put(Object::Task(Arc::new(task)))).collect())
}
