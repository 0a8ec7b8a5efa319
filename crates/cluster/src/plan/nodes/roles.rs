//! Updates the role in each node's certificate to follow the role in its spec.

use crate::plan::draft_plan::DraftPlan;
use skep_model::node::Role;
use std::collections::BTreeSet;

/// Applies role changes. A promotion takes effect immediately: the node gets a new certificate and joins Raft with it.
/// A demotion waits until the node has left Raft, since its vote is needed until then.
pub(crate) fn reconcile_node_roles(draft: &mut DraftPlan<'_>, nodes: &BTreeSet<String>) {
    for id in nodes {
        if draft.store.node(id).is_none_or(|node| node.role == node.spec.role) {
            continue;
        }
        draft.edit_node(id, |node| match node.spec.role {
            Role::Manager => node.role = Role::Manager,
            Role::Worker if node.manager_status.is_none() => node.role = Role::Worker,
            Role::Worker => {}
        });
    }
}
