//! The desired network state of one node. The engine (for local networks) and the agent (for swarm networks) write it,
//! and netd reconciles the kernel with it.
//!
//! The state has two sections with one owner each. The *local* section (networks, endpoints) is edited object by object
//! by the engine; the *cluster* section is replaced as a whole by the agent, with a generation number that never
//! decreases. A swarm task's endpoint is in the local section and refers to a network of the cluster section.

use crate::cluster::SecretBytes;
use crate::id::{ContainerId, EndpointId, NetworkId, ServiceId, TaskId};
use crate::network::{PortAndProtocol, Protocol};
use crate::node_link::{LinkState, LinkStatus};
use crate::stored::deserialize_known_items;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

pub mod bridge_names;
pub mod closed_ports;
pub mod peer_health;
pub mod state_delta;

/// The bridge network used for tasks' outbound traffic and for published ports.
pub const GATEWAY_NETWORK: &str = "docker_gwbridge";
/// The option of an endpoint that puts its addresses `first` in the container's hosts file, or leaves them out with `no`.
pub const OPTION_IN_HOSTS: &str = "skep.in-hosts";

/// How a network is implemented in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkKind {
    /// A bridge in the host's namespace; outgoing traffic is masqueraded unless internal.
    Bridge {
        /// Kernel name, at most 15 bytes (`docker0`, `br-0123456789ab`).
        bridge: String,
        /// Whether containers on the bridge may communicate with each other.
        inter_container: bool,
        masquerade: bool,
    },
    /// A bridge with a VXLAN tunnel, in its own network namespace.
    Overlay {
        vni: u32,
        /// UDP port of the tunnel.
        vxlan_port: u16,
    },
    /// A macvlan or ipvlan network: containers attach directly to the network of a host interface, without a bridge.
    Direct { parent: String, mode: MacvlanOrIpvlanMode },
    /// The ingress network of the routing mesh, implemented as a VXLAN tunnel in the host's network namespace. It
    /// carries connections to published ports from the node that receives them to a node that runs a task.
    Mesh {
        vni: u32,
        /// UDP port of the tunnel.
        vxlan_port: u16,
    },
}

/// How a container's interface shares the parent interface: macvlan (own MAC address) or ipvlan (the parent's MAC
/// address).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MacvlanOrIpvlanMode {
    MacvlanBridge,
    MacvlanPrivate,
    MacvlanVepa,
    MacvlanPassthru,
    IpvlanL2,
    IpvlanL3,
    IpvlanL3s,
}

impl MacvlanOrIpvlanMode {
    /// Parses a driver's mode option. An empty mode selects the driver's default.
    #[must_use]
    pub fn parse(driver: &str, mode: &str) -> Option<Self> {
        Some(match (driver, mode) {
            ("macvlan", "" | "bridge") => Self::MacvlanBridge,
            ("macvlan", "private") => Self::MacvlanPrivate,
            ("macvlan", "vepa") => Self::MacvlanVepa,
            ("macvlan", "passthru") => Self::MacvlanPassthru,
            ("ipvlan", "" | "l2") => Self::IpvlanL2,
            ("ipvlan", "l3") => Self::IpvlanL3,
            ("ipvlan", "l3s") => Self::IpvlanL3s,
            _ => return None,
        })
    }

    /// Whether containers have their own MAC address.
    #[must_use]
    pub fn has_own_mac(self) -> bool {
        match self {
            Self::MacvlanBridge | Self::MacvlanPrivate | Self::MacvlanVepa | Self::MacvlanPassthru => true,
            Self::IpvlanL2 | Self::IpvlanL3 | Self::IpvlanL3s => false,
        }
    }
}

/// One subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    pub net: IpNet,
    pub gateway: Option<IpAddr>,
}

/// A network that must exist on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredNetwork {
    pub id: NetworkId,
    pub name: String,
    pub kind: NetworkKind,
    pub subnets: Vec<Subnet>,
    /// Whether the network is cut off from external traffic.
    pub internal: bool,
    /// MTU; 0 means the default (1500, or 1450 for overlays).
    pub mtu: u32,
    /// Whether container and service names can be resolved on this network. False only for the default bridge.
    pub dns: bool,
    /// Whether all of the network's traffic between nodes is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// The destinations, as `HOST:PORT`, to which netd relays connections although the network is internal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exits: Vec<String>,
}

/// A host port that is forwarded to an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DesiredPortForward {
    /// The host address to publish on. `None` means all of the host's addresses, IPv4 and IPv6.
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
    pub protocol: Protocol,
    /// Whether netd, skep's network daemon, accepts the connections itself and proxies them to the container instead of
    /// using DNAT. The host's own firewall rules then apply to them.
    #[serde(default)]
    pub relayed: bool,
}

/// A container's desired endpoint on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredEndpoint {
    pub id: EndpointId,
    pub network: NetworkId,
    pub container: ContainerId,
    /// Path of the container's network namespace: `/proc/PID/ns/net` of its shim.
    pub netns: PathBuf,
    /// The shim's start time in clock ticks since the boot, which tells it from a later process with the same PID. It is
    /// 0 from a daemon before 0.5.
    #[serde(default)]
    pub netns_start_ticks: u64,
    /// Name inside the namespace (`eth0`).
    pub interface: String,
    pub addresses: Vec<IpNet>,
    pub mac: [u8; 6],
    /// Whether this endpoint provides the default route.
    pub default_route: bool,
    /// DNS names that resolve to this endpoint's addresses on its network.
    pub dns_names: Vec<String>,
    /// Ports published through this endpoint.
    pub ports: Vec<DesiredPortForward>,
    /// The service that the container is a task of.
    #[serde(default)]
    pub service: Option<ServiceId>,
    /// `net.*` sysctls to set inside the namespace.
    pub sysctls: BTreeMap<String, String>,
}

/// The DNS names to set for each endpoint, replacing its current ones.
pub type DnsNamesByEndpoint = BTreeMap<EndpointId, Vec<String>>;

/// Settings of a namespace's embedded DNS resolver (127.0.0.11), which exists if any attached network has `dns` set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ResolverConfig {
    /// Upstream servers for external names. Empty means the host's servers.
    pub upstream: Vec<IpAddr>,
    /// Whether the network namespace is owned by a container's user namespace rather than the host's. The kernel
    /// forbids nftables rules that rewrite packet contents in such a namespace, so DNS traffic must be redirected with
    /// DNAT instead.
    pub is_foreign: bool,
    /// Maps each `--link` alias to the linked container's name.
    pub links: BTreeMap<String, String>,
}

/// A running task of a service, as a backend for the service's DNS name and virtual IP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceBackend {
    pub task: TaskId,
    pub address: IpAddr,
    /// The task's own DNS name (`web.1.<task id>`), or empty.
    pub name: String,
    /// Additional DNS names: the container's host name and short id.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Load balancing weight. 0 while draining: open connections stay, but no new ones arrive.
    pub weight: u16,
}

/// A service's name, VIP and backends on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredService {
    pub id: ServiceId,
    pub name: String,
    pub aliases: Vec<String>,
    pub network: NetworkId,
    /// The service's virtual IP. `None` in `dnsrr` mode, where the service's name resolves to the backends' addresses.
    pub vip: Option<IpAddr>,
    /// The IPv6 virtual IP, on networks with IPv6.
    #[serde(default)]
    pub vip_ipv6: Option<IpAddr>,
    /// Whether all connections from one client go to the same backend while that backend exists.
    #[serde(default)]
    pub by_source: bool,
    /// Whether a task that looks up a name of its own service gets its own addresses, as under Compose.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resolves_to_own_task: bool,
    pub backends: Vec<ServiceBackend>,
}

impl DesiredService {
    /// Returns the service's virtual IPs, at most one per address family.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.vip.into_iter().chain(self.vip_ipv6)
    }
}

/// A backend of a published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IngressBackend {
    /// A task on this node. Its address is that of the container's endpoint on the gateway bridge.
    Local {
        task: TaskId,
        container: ContainerId,
        /// Whether the task is stopping. A stopping task keeps its open connections but normally gets no new ones. If
        /// it is this node's only backend for the port, it does still get the connections that other nodes forward
        /// here, since they might not know of the stop yet.
        #[serde(default)]
        draining: bool,
        /// The container port to forward to, if it differs from the service's current target port because the task
        /// predates a service update.
        #[serde(default)]
        target_port: Option<u16>,
    },
    /// A task on another node, reached through that node's address on the ingress network.
    Remote {
        task: TaskId,
        node_address: IpAddr,
        /// Whether the task also accepts connections over IPv6.
        #[serde(default)]
        ipv6: bool,
    },
}

impl IngressBackend {
    pub fn task(&self) -> &TaskId {
        let (Self::Local { task, .. } | Self::Remote { task, .. }) = self;
        task
    }
}

/// A port published through the routing mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SentIngressPort", into = "SentIngressPort")]
pub struct DesiredIngressPort {
    pub service: ServiceId,
    pub published_port: u16,
    /// The container port to forward to, for backends that do not specify their own.
    pub target_port: u16,
    pub protocol: Protocol,
    /// Whether all connections from one client go to the same backend while that backend exists.
    pub by_source: bool,
    /// Whether the port is open only on 127.0.0.1 and ::1.
    pub is_loopback: bool,
    pub backends: Vec<IngressBackend>,
}

/// A loopback port has no `published_port`. A netd of 0.4 that finds it in its state file thus skips it, instead of
/// opening it on every address.
#[derive(Serialize, Deserialize)]
struct SentIngressPort {
    service: ServiceId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    published_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loopback_port: Option<u16>,
    target_port: u16,
    protocol: Protocol,
    #[serde(default)]
    by_source: bool,
    #[serde(deserialize_with = "deserialize_known_items")]
    backends: Vec<IngressBackend>,
}

impl From<DesiredIngressPort> for SentIngressPort {
    fn from(port: DesiredIngressPort) -> Self {
        let published_port = (!port.is_loopback).then_some(port.published_port);
        let loopback_port = port.is_loopback.then_some(port.published_port);
        let DesiredIngressPort { service, target_port, protocol, by_source, backends, .. } = port;
        Self { service, published_port, loopback_port, target_port, protocol, by_source, backends }
    }
}

impl From<SentIngressPort> for DesiredIngressPort {
    fn from(sent: SentIngressPort) -> Self {
        let is_loopback = sent.published_port.is_none();
        let published_port = sent.published_port.or(sent.loopback_port).unwrap_or(0);
        let SentIngressPort { service, target_port, protocol, by_source, backends, .. } = sent;
        Self { service, published_port, target_port, protocol, by_source, is_loopback, backends }
    }
}

/// An endpoint of a swarm network on another node: a task's endpoint or that node's load balancer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RemoteEndpoint {
    /// The endpoint's addresses, at most one per address family.
    pub addresses: Vec<IpAddr>,
    pub mac: [u8; 6],
    /// Tunnel endpoint address of the remote node.
    pub tunnel: IpAddr,
    /// Whether the endpoint is a node's load balancer that responds to netd's probes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub responds_to_probes: bool,
}

/// Pairwise encryption keys, by peer node address.
pub type PeerEncryptionKeys = BTreeMap<IpAddr, Vec<SecretBytes>>;

/// The network state that the swarm requires on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNetState {
    pub generation: u64,
    /// Local address of all tunnels. `None` lets the kernel choose.
    pub data_path_address: Option<IpAddr>,
    #[serde(deserialize_with = "deserialize_known_items")]
    pub networks: Vec<DesiredNetwork>,
    /// Endpoints on other nodes, by network.
    pub remotes: BTreeMap<NetworkId, Vec<RemoteEndpoint>>,
    /// This node's load balancer address on each overlay.
    pub load_balancer_addresses: BTreeMap<NetworkId, IpNet>,
    /// This node's IPv6 load balancer address on each overlay that has IPv6.
    pub load_balancer_addresses_ipv6: BTreeMap<NetworkId, IpNet>,
    /// Host addresses of the other nodes in the routing mesh. A connection from such an address to a published port
    /// must be masqueraded, because the load balancer could forward it to a task on the very node that opened it.
    pub node_addresses: BTreeSet<IpAddr>,
    pub services: Vec<DesiredService>,
    #[serde(deserialize_with = "deserialize_known_items")]
    pub ingress: Vec<DesiredIngressPort>,
    /// Encryption keys for the traffic with each node that shares an encrypted network with this one. The map is keyed
    /// by that node's tunnel address, and each list is ordered oldest first.
    pub keys: PeerEncryptionKeys,
    /// `None` if this node does not encrypt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<Arc<LinkState>>,
    /// Unset by a leader before 0.5, whose lack of a `link` does not mean that encryption was turned off.
    pub leader_knows_link: bool,
}

/// The network state that the local engine requires.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalNetState {
    pub networks: Vec<DesiredNetwork>,
    pub endpoints: Vec<DesiredEndpoint>,
    /// Resolver settings by network namespace path.
    pub resolvers: BTreeMap<PathBuf, ResolverConfig>,
    /// Whether netd leaves the host's IP forwarding sysctls unchanged, except where the swarm needs forwarding.
    pub leaves_forwarding: bool,
    /// Whether netd leaves the host's own firewall tables unchanged, except where the swarm needs rules in them.
    pub leaves_filters: bool,
    /// Whether the host is allowed to route packets between all its interfaces. If this is not set and it was skep that
    /// enabled IP forwarding, skep blocks forwarding between interfaces that are not its own.
    pub forwards_all: bool,
}

/// netd's identity and health.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetdStatus {
    pub pid: u32,
    /// The load balancer implementation: `ipvs` or `nftables`.
    pub balancer: String,
    pub cluster_generation: u64,
    /// Number of kernel objects that netd has found to differ from the desired state, and repaired, since it started.
    pub repairs: u64,
    /// Objects that could not be reconciled, each with the reason.
    pub failing: Vec<String>,
    pub counters: NetdCounters,
    /// Conflicts between skep's networking and the host's own network setup, as found when netd last verified the
    /// kernel's state.
    pub host_findings: Vec<HostNetworkConflict>,
    pub peers: peer_health::PeerHealth,
    pub link: LinkStatus,
    /// The ports of the routing mesh that another program or a container uses on this node.
    pub taken_ports: Vec<PortAndProtocol>,
}

/// A conflict between the host's own network setup and skep's, reported by `skep doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostNetworkConflict {
    pub subject: String,
    pub severity: ConflictSeverity,
    pub found: String,
    /// What the conflict means for the user, such as which traffic does not work.
    pub cost: String,
    pub remedy: String,
}

/// How much a [`HostNetworkConflict`] matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConflictSeverity {
    /// Informational: the host is probably set up this way on purpose.
    Note,
    #[default]
    Warning,
    Problem,
}

/// Counts of DNS queries and of dropped packets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetdCounters {
    /// DNS queries received since netd started.
    pub dns_queries: u64,
    /// DNS packets that were not valid queries.
    pub dns_malformed: u64,
    /// DNS queries dropped because a container exceeded its quota.
    pub dns_dropped: u64,
    /// Frames with a spoofed sender, per overlay, since the overlay's namespace was created. Overlays with none are
    /// omitted.
    pub forged_frames: BTreeMap<NetworkId, u64>,
    /// Number of VXLAN packets that were dropped because their sender is not a node of the overlay.
    pub foreign_tunnel_packets: u64,
}

/// A request to attach all endpoints of one container atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectContainerRequest {
    pub endpoints: Vec<DesiredEndpoint>,
    pub resolver: Option<ResolverConfig>,
}
