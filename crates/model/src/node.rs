//! A member of the swarm.

use crate::cluster::Meta;
use crate::error::Error;
use crate::id::{AttachmentId, NetworkId, NodeId};
use crate::level::Level;
use crate::stored::{Stored, Unknown};
use crate::time::Timestamp;
use crate::volume::{VolumeCopy, VolumeMove};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    #[default]
    Worker,
    Manager,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    /// The organisational unit in the node's certificate.
    pub fn certificate_unit(self) -> &'static str {
        match self {
            Self::Worker => "swarm-worker",
            Self::Manager => "swarm-manager",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    #[default]
    Active,
    /// Keeps what it runs, gets nothing new.
    Pause,
    /// Runs nothing.
    Drain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// Not heard of since the leader changed.
    #[default]
    Unknown,
    Down,
    Ready,
    Disconnected,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NodeSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub role: Role,
    pub availability: Availability,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Platform {
    /// `x86_64`
    pub architecture: String,
    pub os: String,
    pub unknown: Unknown,
}

/// The plugin that a node lists when its kernel can encrypt overlays.
pub const ENCRYPTION_PLUGIN: (&str, &str) = ("Network", "encrypted-overlay");

/// Facts that a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub nano_cpus: i64,
    pub memory_bytes: i64,
    /// Kind to how many there are.
    pub generic_resources: BTreeMap<String, i64>,
    /// Kind to the names of those that differ, such as the ids of GPUs. A kind is
    /// either counted or named.
    pub named_resources: BTreeMap<String, BTreeSet<String>>,
    pub engine_version: String,
    /// Its [`Level::OLDEST_PEER`].
    #[stored(sparse)]
    pub oldest_peer: Level,
    /// IPv4 and IPv6 addresses of its links at which others may reach it.
    pub addresses: BTreeSet<IpAddr>,
    /// Ranges of those links, which no overlay should have.
    #[stored(sparse)]
    pub subnets: BTreeSet<IpNet>,
    /// Access that its operator allows services; see [`crate::host_access::HostAccess::grants`].
    #[stored(sparse)]
    pub grants: BTreeSet<String>,
    /// Its host is going down, so it takes no new tasks.
    #[stored(sparse)]
    pub shutting_down: bool,
    pub engine_labels: BTreeMap<String, String>,
    /// (type, name), e.g. `("Volume", "local")`.
    pub plugins: Vec<(String, String)>,
    /// PEM of the root this node trusts.
    pub trust_root_pem: String,
    pub cert_issuer_subject_der: Vec<u8>,
    pub cert_issuer_public_key_der: Vec<u8>,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NodeStatus {
    pub state: NodeState,
    pub message: String,
    /// Address the managers see.
    pub address: String,
    /// When `state` last changed. Set by the store.
    pub since: Timestamp,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ManagerStatus {
    pub raft_id: u64,
    /// `host:port`
    pub address: String,
    pub leader: bool,
    pub reachable: bool,
    /// It does not vote (yet): it still has to be reached, or to catch up.
    pub learner: bool,
    pub unknown: Unknown,
}

/// The managers' record of a node's newest certificate.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NodeCertificate {
    /// Digest of the root that signed it.
    pub issuer: String,
    /// SHA-256 of its public key, in hex.
    pub key_digest: String,
    pub not_after: Timestamp,
    /// The node is to ask for another one now.
    pub renewal_due: bool,
    pub unknown: Unknown,
}

/// Addresses and names of a standalone container on an attachable network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ContainerAttachment {
    pub network: NetworkId,
    /// One of each family that the network has.
    pub addresses: Vec<IpNet>,
    /// DNS names, the container's name first; empty while it does not run.
    pub names: Vec<String>,
    pub unknown: Unknown,
}

/// A node's request for a [`ContainerAttachment`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AttachmentWish {
    /// Name or id.
    pub network: String,
    /// Fixed addresses, at most one of each family; the managers choose the others.
    pub addresses: Vec<IpAddr>,
    pub names: Vec<String>,
}

/// The managers' answer to a node's wishes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantedAttachments {
    pub attachments: BTreeMap<AttachmentId, ContainerAttachment>,
    /// `Unavailable` may pass: it is worth asking again.
    pub refused: BTreeMap<AttachmentId, Error>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Node {
    pub id: NodeId,
    pub meta: Meta,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    pub manager_status: Option<ManagerStatus>,
    /// Role its certificate may say; follows `spec.role`, a demotion once it is out of Raft.
    pub role: Role,
    /// This node's own balancer address on each overlay it runs tasks on.
    pub attachments: BTreeMap<NetworkId, IpNet>,
    /// The same of those with IPv6, beside the IPv4 address.
    pub attachments_ipv6: BTreeMap<NetworkId, IpNet>,
    /// Attachments of this node's standalone containers.
    pub container_attachments: BTreeMap<AttachmentId, ContainerAttachment>,
    /// `host` part of the address peers reach its data path at.
    pub data_path_address: String,
    pub certificate: NodeCertificate,
    /// Named volumes on its own disk, as it last reported them.
    #[stored(sparse)]
    pub volumes: BTreeSet<String>,
    /// Details of each of `volumes`. A node before level 0.4 reports none.
    #[stored(sparse)]
    pub copies: BTreeMap<String, VolumeCopy>,
    /// Approximate free space on the file system of its volumes, if it has reported that.
    #[stored(sparse)]
    pub volume_space_bytes: Option<u64>,
    /// Volumes on their way from this node to others.
    #[stored(sparse)]
    pub moves: Vec<VolumeMove>,
    pub unknown: Unknown,
}

impl Node {
    /// Returns its feature level, once it has had a session.
    pub fn level(&self) -> Option<Level> {
        Level::parse(&self.description.engine_version)
    }
}
