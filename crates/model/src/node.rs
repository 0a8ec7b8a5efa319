//! Swarm nodes: their spec, description and status.

use crate::cluster::ObjectMeta;
use crate::error::Error;
use crate::feature_level::FeatureLevel;
use crate::id::{AttachmentId, NetworkId, NodeId};
use crate::node_link::{DIRECT_BLOCK, InnerAddresses};
use crate::stored::{Stored, UnknownFields};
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
    pub fn certificate_org_unit(self) -> &'static str {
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
    /// Existing tasks keep running, but no new ones are scheduled.
    Pause,
    /// The node runs no tasks.
    Drain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node has not been heard from since the leader changed.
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
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Platform {
    /// CPU architecture, such as `x86_64`.
    pub architecture: String,
    pub os: String,
    pub unknown: UnknownFields,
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
    /// Counted generic resources: the amount of each kind.
    pub generic_resources: BTreeMap<String, i64>,
    /// Named generic resources, such as GPU ids, by kind. A kind is either counted or named.
    pub named_resources: BTreeMap<String, BTreeSet<String>>,
    pub engine_version: String,
    /// The oldest `major.minor` version of skep that can be in the same swarm as this node; see
    /// [`FeatureLevel::OLDEST_PEER`].
    #[stored(sparse)]
    pub oldest_peer: FeatureLevel,
    /// IPv4 and IPv6 addresses of the node's interfaces at which other nodes may reach it.
    pub addresses: BTreeSet<IpAddr>,
    /// Subnets of the node's interfaces and routes, which overlays should not overlap.
    #[stored(sparse)]
    pub subnets: BTreeSet<IpNet>,
    /// The host privileges, such as privileged mode or devices, that the node's operator allows services to use; see
    /// [`crate::host_privileges::HostPrivileges::required_node_permissions`].
    #[stored(sparse)]
    pub grants: BTreeSet<String>,
    /// Whether the host is shutting down, in which case the node takes no new tasks.
    #[stored(sparse)]
    pub shutting_down: bool,
    /// When the host last started, by its own clock.
    #[stored(sparse)]
    pub booted_at: Timestamp,
    /// How full the data root is: 0 with room, 1 if nearly full, 2 if full. New tasks prefer nodes with a lower level.
    #[stored(sparse)]
    pub disk_pressure: u8,
    /// Whether the HTTPS proxy cannot start, usually because another program has one of its ports. No route reaches the
    /// node's tasks then, so new tasks with routes prefer other nodes.
    #[stored(sparse)]
    pub is_proxy_blocked: bool,
    /// The public key of the node's WireGuard link; empty if it has none.
    #[stored(sparse)]
    pub link_key: Vec<u8>,
    pub engine_labels: BTreeMap<String, String>,
    /// Plugins as (type, name) pairs, e.g. `("Volume", "local")`.
    pub plugins: Vec<(String, String)>,
    /// PEM of the root this node trusts.
    pub trust_root_pem: String,
    pub cert_issuer_subject_der: Vec<u8>,
    pub cert_issuer_public_key_der: Vec<u8>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NodeStatus {
    pub state: NodeState,
    pub message: String,
    /// The node's address as seen by the managers.
    pub address: String,
    /// When `state` last changed. Set by the store.
    pub since: Timestamp,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ManagerStatus {
    pub raft_id: u64,
    /// The manager's address as `host:port`.
    pub address: String,
    pub leader: bool,
    pub reachable: bool,
    /// Whether the manager is a Raft learner, which has no vote until the leader has reached it and it has caught up
    /// with the log.
    pub learner: bool,
    pub unknown: UnknownFields,
}

/// The managers' record of a node's newest certificate.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct NodeCertificate {
    /// Digest of the root that signed the certificate.
    pub issuer: String,
    /// SHA-256 of the certificate's public key, in hex.
    pub key_digest: String,
    pub not_after: Timestamp,
    /// Whether the node should renew its certificate now.
    pub renewal_due: bool,
    pub unknown: UnknownFields,
}

/// A problem with the tunnels from one node to another, explained for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TunnelProblem {
    /// The other node's data path address.
    pub peer_address: String,
    /// Whether all packets are lost, as opposed to only large ones.
    pub blocks_traffic: bool,
    /// A sentence that names both nodes and the likely cause.
    pub description: String,
    pub remedy: String,
    /// Whether the problem is only that the traffic is not encrypted.
    #[stored(sparse)]
    pub is_unencrypted: bool,
    pub unknown: UnknownFields,
}

/// Addresses and names of a standalone container on an attachable network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ContainerNetworkAttachment {
    pub network: NetworkId,
    /// One address for each address family of the network.
    pub addresses: Vec<IpNet>,
    /// DNS names, starting with the container's name. Empty while the container is not running.
    pub names: Vec<String>,
    pub unknown: UnknownFields,
}

/// A node's request that the managers allocate addresses on a swarm network for a standalone container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AttachmentRequest {
    /// Network name or id.
    pub network: String,
    /// Static addresses, at most one per address family. The managers allocate the rest.
    pub addresses: Vec<IpAddr>,
    pub names: Vec<String>,
}

/// The managers' response to a node's requests to attach standalone containers to swarm networks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantedAttachments {
    pub attachments: BTreeMap<AttachmentId, ContainerNetworkAttachment>,
    /// Rejected requests with their errors. `Unavailable` is temporary and worth retrying.
    pub refused: BTreeMap<AttachmentId, Error>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Node {
    pub id: NodeId,
    pub meta: ObjectMeta,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    pub manager_status: Option<ManagerStatus>,
    /// The role to put in the node's certificate. Follows `spec.role`, but a demotion takes effect only after the node
    /// has left Raft.
    pub role: Role,
    /// The node's load balancer address on each overlay where it runs tasks.
    pub attachments: BTreeMap<NetworkId, IpNet>,
    /// The node's IPv6 load balancer address on each overlay that has IPv6 and on which the node runs tasks.
    pub attachments_ipv6: BTreeMap<NetworkId, IpNet>,
    /// The addresses and DNS names that this node's standalone containers have on swarm networks.
    pub container_attachments: BTreeMap<AttachmentId, ContainerNetworkAttachment>,
    /// Host part of the address that peers use for data path traffic to this node.
    pub data_path_address: String,
    pub certificate: NodeCertificate,
    /// Named volumes on the node's local disk, as last reported.
    #[stored(sparse)]
    pub volumes: BTreeSet<String>,
    /// Details of each volume in `volumes`. Nodes older than version 0.4 report none.
    #[stored(sparse)]
    pub copies: BTreeMap<String, VolumeCopy>,
    /// Approximate free space on the node's volume file system, if reported.
    #[stored(sparse)]
    pub volume_space_bytes: Option<u64>,
    /// The transfers of volumes from this node to other nodes, both those in progress and recently failed ones.
    #[stored(sparse)]
    pub moves: Vec<VolumeMove>,
    /// The ids of the standbys and moves for which the node keeps files or a lease, as last reported.
    #[stored(sparse)]
    pub mirrors: BTreeSet<String>,
    /// What the node last reported about its tunnels to other nodes.
    #[stored(sparse)]
    pub tunnel_problems: Vec<TunnelProblem>,
    /// The number from which the node's addresses inside the link derive; 0 until the swarm encrypts.
    #[stored(sparse)]
    pub link_number: u16,
    pub unknown: UnknownFields,
}

impl Node {
    /// Whether other nodes mean this one when they report a problem with `address`.
    pub fn has_tunnel_address(&self, address: &str) -> bool {
        let inner = address.parse().ok().and_then(InnerAddresses::split);
        self.data_path_address == address || inner == Some((DIRECT_BLOCK, self.link_number))
    }

    /// Returns the tunnel problems that the node last reported. Returns none if the node is not READY or its version
    /// does not probe tunnels, because the report may then be outdated.
    pub fn current_tunnel_problems(&self) -> &[TunnelProblem] {
        let reports = self.status.state == NodeState::Ready && self.feature_level() >= Some(FeatureLevel::PEER_PROBES);
        if reports { &self.tunnel_problems } else { &[] }
    }

    /// Returns the node's feature level (`major.minor` version), or `None` if the node has never connected to a
    /// manager.
    pub fn feature_level(&self) -> Option<FeatureLevel> {
        FeatureLevel::parse(&self.description.engine_version)
    }
}
