//! Updates, removal and manager admission of nodes.

use super::{not_found_error, precondition_error, require_current_spec_version};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::Result;
use skep_model::address_records::{PUBLIC_ADDRESS_LABEL, public_addresses};
use skep_model::id::NodeId;
use skep_model::node::{ManagerStatus, Node, NodeSpec, NodeState, Role};
use skep_model::stored::UnknownFields;
use std::sync::Arc;

/// Docker's message for a demotion or removal after which too few managers would be reachable.
pub const LOSS_OF_QUORUM: &str = "can't remove member from the raft: this would result in a loss of quorum";

/// Changes a node's name, labels, availability or role. A new role takes effect later, when the node's certificate is
/// reissued.
///
/// # Errors
/// `version` is stale, or the update would demote the last manager or lose the quorum.
pub fn update_node(store: &Store, id: &NodeId, version: u64, spec: NodeSpec) -> Result<Vec<Write>> {
    let Some(present) = store.node(id.as_str()) else { return Err(not_found_error("node", id.as_str())) };
    require_current_spec_version(store, id.as_str(), present.meta.version, version)?;
    let demoted = present.spec.role == Role::Manager && spec.role == Role::Worker;
    if demoted && is_last_manager(store, present) {
        return Err(precondition_error("attempting to demote the last manager of the swarm"));
    }
    if demoted && !has_quorum_without_node(store, present) {
        return Err(precondition_error(LOSS_OF_QUORUM));
    }
    let promoted = present.spec.role == Role::Worker && spec.role == Role::Manager;
    if promoted && let Some(reason) = crate::version_compatibility::node_incompatibility_reason(store, present) {
        return Err(precondition_error(format!("node {id} cannot be promoted: {reason}")));
    }
    let mut node = (**present).clone();
    node.spec = NodeSpec { unknown: node.spec.unknown, ..spec };
    if node.spec.labels.get(PUBLIC_ADDRESS_LABEL) != present.spec.labels.get(PUBLIC_ADDRESS_LABEL) {
        public_addresses(&node).map_err(super::invalid_argument_error)?;
    }
    let is_ingress = |node: &Node| crate::labels::proxy::is_ingress_node(store, node);
    if is_ingress(present) && !is_ingress(&node) && !store.nodes().any(|other| other.id != *id && is_ingress(other)) {
        return Err(precondition_error(format!(
            "node {} is the last ingress node, so no HTTPS route would be served: first make another node one, or \
             change swarm update --https-ingress",
            node.description.hostname
        )));
    }
    let mut writes = vec![Write::put(Object::Node(Arc::new(node)))];
    if demoted {
        writes.extend(writes_asserting_voters_unchanged(store, present));
    }
    Ok(writes)
}

/// Removes a node from the swarm. The leader then marks its tasks as orphaned and replaces them. If the node is a
/// manager that is down and `force` is set, the leader also removes it from Raft.
///
/// # Errors
/// Fails if the node is up and `force` is not set. A Raft member can be removed only if it is down, `force` is set and
/// the other managers have a quorum.
pub fn remove_node(store: &Store, id: &NodeId, force: bool) -> Result<Vec<Write>> {
    let Some(node) = store.node(id.as_str()) else { return Err(not_found_error("node", id.as_str())) };
    let is_lost = |status: &ManagerStatus| force && !status.reachable && node.status.state != NodeState::Ready;
    if is_last_manager(store, node) || node.manager_status.as_ref().is_some_and(|status| !is_lost(status)) {
        let text =
            "is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal";
        return Err(precondition_error(format!("node {id} {text}")));
    }
    if !has_quorum_without_node(store, node) {
        return Err(precondition_error(LOSS_OF_QUORUM));
    }
    if !force && node.status.state == NodeState::Ready {
        return Err(precondition_error(format!("node {id} is not down and can't be removed")));
    }
    let key = ObjectKey::new(ObjectKind::Node, id.as_str());
    let mut writes = vec![Write::Remove { key, expected: node.meta.version }];
    writes.extend(writes_asserting_voters_unchanged(store, node));
    Ok(writes)
}

/// Records that a node with a manager certificate is joining Raft, or has a new address.
///
/// # Errors
/// The node is not in the swarm, or its desired role is not manager.
pub fn admit_manager_to_raft(store: &Store, id: &NodeId, raft_id: u64, address: &str) -> Result<Vec<Write>> {
    let Some(present) = store.node(id.as_str()) else { return Err(not_found_error("node", id.as_str())) };
    if present.spec.role != Role::Manager {
        return Err(precondition_error(format!("node {id} is not to be a manager")));
    }
    let before = present.manager_status.as_ref();
    let before_here = before.filter(|status| status.raft_id == raft_id);
    let leader = before_here.is_some_and(|status| status.leader);
    let learner = before_here.is_none_or(|status| status.learner);
    let status = ManagerStatus {
        raft_id,
        address: address.to_owned(),
        leader,
        // A request from the node does not show that the leader reaches it.
        reachable: before_here.is_some_and(|status| status.reachable),
        learner,
        unknown: UnknownFields::NONE,
    };
    if before == Some(&status) {
        return Ok(Vec::new());
    }
    Ok(vec![Write::put(Object::Node(Arc::new(Node { manager_status: Some(status), ..Node::clone(present) })))])
}

/// Demotes all managers except `remaining`, in their specs too, so that the swarm continues with a single manager.
pub fn demote_other_managers(store: &Store, remaining: &NodeId) -> Vec<Write> {
    let others = store.nodes().filter(|node| node.id != *remaining);
    let managers = others.filter(|node| node.spec.role == Role::Manager || node.manager_status.is_some());
    let demoted = managers.map(|node| {
        let mut node = Node { role: Role::Worker, manager_status: None, ..Node::clone(node) };
        node.spec.role = Role::Worker;
        Write::put(Object::Node(Arc::new(node)))
    });
    demoted.collect()
}

fn is_last_manager(store: &Store, node: &Node) -> bool {
    let others = store.nodes().filter(|other| other.id != node.id && other.spec.role == Role::Manager);
    node.spec.role == Role::Manager && others.count() == 0
}

/// Whether the other reachable managers have a quorum without `leaving`. Always true if `leaving` is not a Raft voter.
fn has_quorum_without_node(store: &Store, leaving: &Node) -> bool {
    if manager_status_if_voter(leaving).is_none() {
        return true;
    }
    let others = remaining_voters(store, leaving).filter_map(|node| manager_status_if_voter(node));
    let (total, reachable) = others.fold((0, 0), |(total, up), status| (total + 1, up + usize::from(status.reachable)));
    has_quorum(total, reachable)
}

/// Returns no-op writes of the node objects of all Raft voters except `leaving`. Their version checks make the command
/// fail if one of those nodes has changed since the quorum was checked. Without these writes, two managers that demote
/// each other at the same time would both succeed.
fn writes_asserting_voters_unchanged(store: &Store, leaving: &Node) -> Vec<Write> {
    if manager_status_if_voter(leaving).is_none() {
        return Vec::new();
    }
    remaining_voters(store, leaving).map(|node| Write::put(Object::Node(node.clone()))).collect()
}

/// Iterates over the voters that remain once `leaving` and the managers that are already demoted have left Raft.
pub fn remaining_voters<'a>(store: &'a Store, leaving: &'a Node) -> impl Iterator<Item = &'a Arc<Node>> {
    store.managers().filter(|node| {
        node.id != leaving.id && node.spec.role == Role::Manager && manager_status_if_voter(node).is_some()
    })
}

fn manager_status_if_voter(node: &Node) -> Option<&ManagerStatus> {
    node.manager_status.as_ref().filter(|status| !status.learner)
}

/// Whether `reachable` out of `total` managers form a quorum.
pub fn has_quorum(total: usize, reachable: usize) -> bool {
    reachable > total / 2
}

#[cfg(test)]
#[path = "node_tests.rs"]
mod tests;
