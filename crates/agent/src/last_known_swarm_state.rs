//! What the agent has learned about the swarm from its session with a manager, published for the rest of the daemon.

use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};

/// What the agent knows about the swarm from its current or most recent session with a manager.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LastKnownSwarmState {
    /// Whether a session is established.
    pub connected: bool,
    /// `host:port` of the leader of the current or most recent session.
    pub leader: String,
    /// Number of sessions established so far.
    pub sessions: u64,
    /// The managers' record of this node.
    pub node: Option<Node>,
    /// Node id and address of each manager.
    pub managers: Vec<(NodeId, String)>,
    /// Why the agent has no session with a manager.
    pub error: String,
    /// The root certificates that the managers want this node to trust; empty until known.
    pub trust_root_pem: String,
}

impl LastKnownSwarmState {
    /// Returns the leader's warning that this node's skep version is too old or too new. Returns `None` if there is no
    /// warning or the node's state is not READY.
    pub fn version_skew_warning(&self) -> Option<String> {
        let status = &self.node.as_ref()?.status;
        (status.state == NodeState::Ready && !status.message.is_empty()).then(|| status.message.clone())
    }
}
