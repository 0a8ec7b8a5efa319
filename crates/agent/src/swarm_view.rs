//! The state that the session publishes to the rest of the node.

use skep_model::id::NodeId;
use skep_model::node::Node;

/// The swarm as the agent's session last showed it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SwarmView {
    /// A session is up.
    pub connected: bool,
    /// This node as the managers have it.
    pub node: Option<Node>,
    /// (node id, address)
    pub managers: Vec<(NodeId, String)>,
    /// Why there is no session.
    pub error: String,
    /// The roots that the managers want trusted; empty while that is not known.
    pub trust_root_pem: String,
}
