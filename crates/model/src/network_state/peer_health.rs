//! What a node's probes have found out about its tunnels to other nodes.

use crate::stored::deserialize_known_items;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The state of a node's overlay tunnels to other nodes, as found by its reachability probes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerHealth {
    /// Number of other nodes that are probed.
    pub probed: u64,
    /// How many times, since netd started, another node that runs tasks for this node's load balancers has stopped
    /// answering probes.
    pub losses: u64,
    /// The current problems, at most one of each kind per peer, sorted by the peer's address.
    #[serde(deserialize_with = "deserialize_known_items")]
    pub problems: Vec<PeerProblem>,
}

/// A problem with the tunnels to another node that has lasted for several seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerProblem {
    /// The other node's data path address.
    pub peer: IpAddr,
    pub kind: PeerProblemKind,
    /// Names of the affected networks.
    pub networks: Vec<String>,
    /// Whether all affected networks are encrypted, so that their packets travel as ESP.
    pub only_encrypted: bool,
    /// Whether the other node responds on some network that is not affected.
    pub other_networks_work: bool,
    /// UDP port of the tunnels.
    pub port: u16,
    /// This node's MTU on the first affected network, which is the size of its full-size probes.
    pub mtu: u32,
    /// The other node's MTU on that network, if it has reported one.
    pub peer_mtu: Option<u32>,
    /// Set if the two nodes should have the WireGuard link, and have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_fault: Option<LinkFault>,
}

/// Why two nodes have no WireGuard link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    /// No packet passes, directly or through a manager.
    Silent { is_required: bool },
    /// The reporting node cannot run WireGuard, for this reason.
    NoDevice(String),
    /// The managers do not count the other node as a member of the link.
    NoMember,
}

/// The symptom of a [`PeerProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerProblemKind {
    /// No packet arrives from the other node.
    Unreachable,
    /// Packets from the other node arrive here, but that node does not answer this node's probes.
    OneWay,
    /// Small packets pass, but full-size packets are lost or exceed the other node's MTU.
    Mtu,
    /// Packets pass only as plain VXLAN, although the swarm prefers encryption.
    Unencrypted,
}

impl PeerProblemKind {
    /// Returns the kind's name in the API and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::OneWay => "one_way",
            Self::Mtu => "mtu",
            Self::Unencrypted => "unencrypted",
        }
    }
}
