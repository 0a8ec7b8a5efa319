//! The state that the session publishes to the rest of the node.

use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};

/// The swarm as the agent's session last showed it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SwarmView {
    /// A session is up.
    pub connected: bool,
    /// `host:port` of the leader that it is with, or was last.
    pub leader: String,
    /// Counts the sessions.
    pub sessions: u64,
    /// This node as the managers have it.
    pub node: Option<Node>,
    /// (node id, address)
    pub managers: Vec<(NodeId, String)>,
    /// Why there is no session.
    pub error: String,
    /// The roots that the managers want trusted; empty while that is not known.
    pub trust_root_pem: String,
}

impl SwarmView {
    /// Returns the leader's remark on this node while it is ready: that its version is too old or too new.
    pub fn warning(&self) -> Option<String> {
        let status = &self.node.as_ref()?.status;
        (status.state == NodeState::Ready && !status.message.is_empty()).then(|| status.message.clone())
    }
}
