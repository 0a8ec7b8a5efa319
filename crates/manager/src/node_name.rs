//! Names of nodes in logs and error messages.

use skep_cluster::Store;
use skep_model::id::NodeId;
use skep_model::node::Node;

/// Returns a node's host name, or its id if it has not reported one.
pub(crate) fn node_name_by_id(store: &Store, id: &NodeId) -> String {
    store.node(id.as_str()).map_or_else(|| id.0.clone(), |node| node_display_name(node))
}

pub(crate) fn node_display_name(node: &Node) -> String {
    if node.description.hostname.is_empty() { node.id.0.clone() } else { node.description.hostname.clone() }
}
