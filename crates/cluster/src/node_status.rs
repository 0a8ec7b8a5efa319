//! The name under which a node is shown, and what its status says about its machine.

use skep_model::node::Node;

/// The status message of a node that is down because it has left the swarm, and has removed its tasks.
pub const NODE_LEFT_MESSAGE: &str = "the node has left the swarm";

/// Returns the node's host name, or its id if it has none.
pub(crate) fn node_display_name(node: &Node) -> &str {
    if node.description.hostname.is_empty() { node.id.as_str() } else { &node.description.hostname }
}
