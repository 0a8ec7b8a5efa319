//! The contents of a network namespace as plain data. Desired and observed state share these types, so that a pure
//! function can compare them.

use crate::ipsec::{DesiredIpsec, IpsecState, ObservedIpsec, catch_all_drop_policies};
use crate::ipvs::table::{ConnectionTimeouts, IpvsServices, ObservedIpvs};
use crate::nft::expression::IpFamily;
use crate::nft::table::Table;
use ipnet::IpNet;
use skep_model::fnv_hash::fnv1a;
use skep_model::id::NetworkId;
use skep_model::network::format_mac;
use skep_model::network_state::{DesiredEndpoint, MacvlanOrIpvlanMode};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

/// Identifies a network namespace that netd manages.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamespaceId {
    /// The namespace that netd runs in.
    Host,
    /// The namespace that holds an overlay network's bridge and load balancer.
    Overlay(NetworkId),
    /// A container's namespace, identified by its path.
    Container(PathBuf),
}

impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => f.write_str("host"),
            Self::Overlay(network) => write!(f, "overlay {network}"),
            Self::Container(path) => write!(f, "namespace {}", path.display()),
        }
    }
}

/// The type of a network link and its type-specific settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// A bridge. Its MAC address is fixed so that it does not change as ports are added and removed.
    Bridge { mac: [u8; 6] },
    /// The host end of a container's veth pair.
    Port(VethPeerConfig),
    /// The local end of an overlay's VXLAN tunnel.
    Vxlan(VxlanConfig),
    /// The end of a veth pair that is inside a container, with its MAC address. It is created together with the host
    /// end, [`LinkKind::Port`].
    VethPeer { mac: [u8; 6] },
    /// A macvlan or ipvlan link in a container, attached to the host link `parent`. `mac` applies only to modes with
    /// their own MAC address.
    Direct { parent: String, mode: MacvlanOrIpvlanMode, mac: [u8; 6] },
    /// A VLAN sub-interface of `parent`. An existing one is used unchanged.
    Vlan { parent: String, id: u16 },
    /// A link that netd does not create, such as loopback.
    Existing,
}

/// Describes the container end that is created together with the host end of a veth pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VethPeerConfig {
    pub namespace: PathBuf,
    pub interface: String,
    pub mac: [u8; 6],
}

/// The parameters of a VXLAN link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VxlanConfig {
    pub vni: u32,
    /// UDP port used by both ends of the tunnel.
    pub port: u16,
    /// The outer source address; `None` leaves the choice to the kernel.
    pub local: Option<IpAddr>,
    /// The link's MAC address, for tunnels that are not attached to a bridge.
    pub mac: Option<[u8; 6]>,
    /// Whether the tunnel's traffic must be encrypted. If so, the link is created only after IPsec has been set up for
    /// it.
    pub encrypted: bool,
}

/// A static FDB or neighbour entry. Addresses on other nodes are never learned dynamically.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ForwardingEntry {
    /// A VXLAN FDB entry: frames for `mac` are tunnelled to `node`.
    Tunnel { link: String, mac: [u8; 6], node: IpAddr },
    /// A sticky bridge FDB entry: frames for `mac` leave through this port, and no other port can claim the address.
    Bridge { link: String, mac: [u8; 6] },
    /// A neighbour entry: ARP or NDP queries for `address` on this link resolve to `mac`.
    Neighbour { link: String, address: IpAddr, mac: [u8; 6] },
}

impl ForwardingEntry {
    /// Returns the entry's key; the kernel holds at most one entry per key.
    pub fn unique_key(&self) -> (u8, &str, Option<IpAddr>, Option<[u8; 6]>) {
        match self {
            Self::Tunnel { link, mac, .. } => (0, link, None, Some(*mac)),
            Self::Bridge { link, mac } => (1, link, None, Some(*mac)),
            Self::Neighbour { link, address, .. } => (2, link, Some(*address), None),
        }
    }

    /// Returns the name of the entry's link. Deleting the link also deletes the entry.
    pub fn link_name(&self) -> &str {
        match self {
            Self::Tunnel { link, .. } | Self::Bridge { link, .. } | Self::Neighbour { link, .. } => link,
        }
    }
}

impl fmt::Display for ForwardingEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tunnel { link, mac, node } => write!(f, "{} on {link} to node {node}", format_mac(*mac)),
            Self::Bridge { link, mac } => write!(f, "{} by bridge port {link}", format_mac(*mac)),
            Self::Neighbour { link, address, mac } => write!(f, "{address} at {} on {link}", format_mac(*mac)),
        }
    }
}

/// The number of the kernel's main routing table.
pub const MAIN_TABLE: u32 = 254;

/// A policy routing rule that selects a routing table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRoutingRule {
    pub family: IpFamily,
    pub priority: u32,
    pub mark: u32,
    pub mask: u32,
    pub destination: Option<IpNet>,
    /// The interface on which the packet has arrived.
    pub input: Option<String>,
    pub action: PolicyRuleAction,
}

impl PolicyRoutingRule {
    /// Returns a rule that matches every packet.
    pub fn new(family: IpFamily, priority: u32, action: PolicyRuleAction) -> Self {
        Self { family, priority, mark: 0, mask: 0, destination: None, input: None, action }
    }
}

/// The action of a routing policy rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyRuleAction {
    /// Look up the route in this table.
    Table(u32),
    /// If the packet does not have the rule's firewall mark, jump to the rule with this priority, skipping the rules in
    /// between.
    OthersGoto(u32),
    /// Do nothing; serves as the target of an `OthersGoto` jump.
    Nothing,
}

impl fmt::Display for PolicyRoutingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.destination, &self.input) {
            (Some(destination), _) => write!(f, "{} for {destination}: ", self.priority)?,
            (None, Some(input)) => write!(f, "{} for marked packets from {input}: ", self.priority)?,
            (None, None) => write!(f, "{} for mark {:#x}/{:#x}: ", self.priority, self.mark, self.mask)?,
        }
        match self.action {
            PolicyRuleAction::Table(table) => write!(f, "table {table}"),
            PolicyRuleAction::OthersGoto(priority) => write!(f, "others to {priority}"),
            PolicyRuleAction::Nothing => f.write_str("nothing"),
        }
    }
}

/// The default route of a dedicated routing table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyTableRoute {
    pub table: u32,
    pub interface: String,
    pub gateway: IpAddr,
}

/// The settings of a link's attachment to a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePort {
    pub bridge: String,
    /// Whether a frame may leave through the port it arrived on.
    pub hairpin: bool,
    /// Whether traffic to and from other isolated ports is blocked.
    pub isolated: bool,
    /// Whether the bridge learns MAC addresses from frames on this port.
    pub learning: bool,
}

/// The configuration of a network link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkConfig {
    pub kind: LinkKind,
    pub mtu: u32,
    /// The interface alias (shown by `ip link`) that marks the link as created by skep. Empty for links that skep only
    /// uses.
    pub alias: String,
    pub port: Option<BridgePort>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DefaultRoute {
    pub interface: String,
    pub gateway: IpAddr,
}

/// The desired kernel state of one network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredNamespace {
    pub links: BTreeMap<String, LinkConfig>,
    pub addresses: BTreeSet<(String, IpNet)>,
    pub routes: BTreeSet<DefaultRoute>,
    pub forwarding: BTreeSet<ForwardingEntry>,
    pub policy_rules: BTreeSet<PolicyRoutingRule>,
    pub table_routes: BTreeSet<PolicyTableRoute>,
    /// Links that need a local route to `::1`, so that replies to connections made from `::1` are accepted. IPv6 has no
    /// `route_localnet`, so each link needs its own route.
    pub loopback_routes: BTreeSet<String>,
    /// The routes that only limit the size of packets, by link and destination.
    pub route_mtus: BTreeMap<(String, IpNet), u32>,
    pub sysctls: BTreeMap<String, String>,
    /// Sysctls that are set only if the kernel has them.
    pub optional_sysctls: BTreeMap<String, String>,
    /// Optional sysctls that are set only when their link is created. The container may change them afterwards.
    pub initial_sysctls: BTreeMap<String, String>,
    pub table: Option<Table>,
    /// The nftables table that filters bridged frames.
    pub guard: Option<Table>,
    /// The namespace's IPVS virtual services, or `None` if it does not use IPVS.
    pub balanced: Option<IpvsServices>,
    /// IPsec state; used only for the host namespace.
    pub encryption: DesiredIpsec,
    /// Whether to keep the WireGuard device, which the link's own thread configures.
    pub has_node_link: bool,
}

/// The desired kernel state of all network namespaces on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredKernelState {
    pub namespaces: BTreeMap<NamespaceId, DesiredNamespace>,
    /// One message for each part of the desired state that cannot be applied.
    pub impossible: Vec<String>,
    /// The load balancer backends that accept new connections. They are tracked so that a backend's conntrack entries
    /// can be deleted when it is removed.
    pub backends: FlowDestinations,
    /// The UDP destinations that have DNAT rules. When a destination is added, older conntrack entries for it must be
    /// deleted, because their packets would keep bypassing the new rule.
    pub udp_destinations: FlowDestinations,
}

/// An address in a network namespace, optionally restricted to one port.
pub type FlowDestination = (NamespaceId, IpAddr, Option<u16>);
pub type FlowDestinations = BTreeSet<FlowDestination>;

/// A link as observed in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedLink {
    pub index: u32,
    /// `bridge`, `veth`, `vxlan`, empty for others.
    pub kind: String,
    pub up: bool,
    pub mtu: u32,
    pub mac: Vec<u8>,
    pub alias: String,
    /// Name of the bridge that the link is attached to.
    pub bridge: String,
    pub hairpin: bool,
    pub isolated: bool,
    pub learning: bool,
    /// The VXLAN parameters, if the link is a VXLAN tunnel. Their `mac` and `encrypted` fields are not filled in.
    pub tunnel: Option<VxlanConfig>,
}

/// The observed kernel state of one network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedNamespace {
    pub links: BTreeMap<String, ObservedLink>,
    pub addresses: BTreeSet<(String, IpNet)>,
    pub routes: BTreeSet<DefaultRoute>,
    /// All static FDB and neighbour entries, including those that netd did not create.
    pub forwarding: BTreeSet<ForwardingEntry>,
    /// The policy routing rules that netd created.
    pub policy_rules: BTreeSet<PolicyRoutingRule>,
    /// The priorities of all other policy routing rules, of both IP families.
    pub foreign_rule_priorities: BTreeSet<u32>,
    /// The routes that netd created in its dedicated tables.
    pub table_routes: BTreeSet<PolicyTableRoute>,
    /// The links on which netd created a route to `::1`.
    pub loopback_routes: BTreeSet<String>,
    /// The routes that only limit the size of packets, by link and destination.
    pub route_mtus: BTreeMap<(String, IpNet), u32>,
    /// The current values of those sysctls that the desired state sets.
    pub sysctls: BTreeMap<String, String>,
    pub table: Option<Table>,
    /// skep's nftables table that filters bridged frames. It is not read in container namespaces.
    pub guard: Option<Table>,
    /// IPVS state; `None` if the kernel has no IPVS or it was not read.
    pub balanced: Option<ObservedIpvs>,
    /// IPsec state; read only for the host namespace.
    pub encryption: ObservedIpsec,
}

/// The observed kernel state of all network namespaces. Namespaces that no longer exist are omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedKernelState {
    pub namespaces: BTreeMap<NamespaceId, ObservedNamespace>,
    /// One message for each namespace that exists but could not be read.
    pub unreadable: Vec<String>,
}

/// The tunnel's name in an overlay's namespace.
pub const OVERLAY_TUNNEL: &str = "vxlan0";

/// The sysctl that enables IPv4 forwarding.
pub const FORWARDING_IPV4: &str = "net.ipv4.ip_forward";

/// The sysctl that enables IPv6 forwarding. Setting it normally makes interfaces ignore router advertisements, so netd
/// also adjusts their `accept_ra` setting.
pub const FORWARDING_IPV6: &str = "net.ipv6.conf.all.forwarding";
/// The sysctl for how long conntrack keeps an idle TCP connection that one side has closed. With the kernel's default
/// of one minute, a client that sends a request and then shuts down its sending side loses any response that takes
/// longer.
pub const HALF_CLOSED_TIMEOUT_KEY: &str = "net.netfilter.nf_conntrack_tcp_timeout_close_wait";

/// Name of the routing mesh's VXLAN link in the host namespace.
pub const MESH_TUNNEL: &str = "skep-ingress";

/// The kernel turns IPv6 off on a link with a smaller MTU. Where a path has less room, the largest packets are fragmented.
pub const IPV6_MTU_MIN: u32 = 1280;

/// Prefix of the alias of every link that skep creates.
pub const ALIAS_PREFIX: &str = "skep ";
/// Ends the alias of an IPv6 tunnel without a fixed source address, whose IP family the kernel does not report.
pub const ANY_IPV6_SOURCE_SUFFIX: &str = " over IPv6";

impl VxlanConfig {
    /// Whether a link with these parameters can get those of `wanted` and keep its connections. From one fixed source
    /// address to another it cannot, because the kernel caches that address.
    pub fn can_become(&self, wanted: &Self) -> bool {
        let is_ipv6 = |tunnel: &Self| tunnel.local.is_some_and(|local| local.is_ipv6());
        let is_free = |tunnel: &Self| tunnel.local.is_none_or(|local| local.is_unspecified());
        (self.vni, self.port, is_ipv6(self)) == (wanted.vni, wanted.port, is_ipv6(wanted))
            && (self.local == wanted.local || is_free(self) || is_free(wanted))
    }
}

impl ObservedLink {
    /// Returns whether netd created this link.
    pub fn is_created_by_netd(&self) -> bool {
        self.alias.starts_with(ALIAS_PREFIX)
    }
}

impl DesiredNamespace {
    /// Returns the value of [`HALF_CLOSED_TIMEOUT_KEY`] that netd sets here, or 0 if it sets none.
    pub fn half_closed_timeout_s(&self) -> u32 {
        self.optional_sysctls.get(HALF_CLOSED_TIMEOUT_KEY).and_then(|value| value.parse().ok()).unwrap_or(0)
    }
}

impl ObservedNamespace {
    /// Returns the state that would be observed if the namespace exactly matched `want`.
    pub fn from_desired(want: &DesiredNamespace) -> Self {
        let DesiredNamespace { sysctls, optional_sysctls, .. } = want;
        let balanced = want.balanced.clone().map(|services| ObservedIpvs {
            services,
            timeouts: ConnectionTimeouts::CONNTRACK.with_tcp_end_at_least(want.half_closed_timeout_s()),
            ..ObservedIpvs::default()
        });
        Self {
            links: want.links.iter().map(|(name, link)| (name.clone(), ObservedLink::from_desired(link))).collect(),
            addresses: want.addresses.clone(),
            routes: want.routes.clone(),
            forwarding: want.forwarding.clone(),
            policy_rules: want.policy_rules.clone(),
            foreign_rule_priorities: BTreeSet::new(),
            table_routes: want.table_routes.clone(),
            loopback_routes: want.loopback_routes.clone(),
            route_mtus: want.route_mtus.clone(),
            sysctls: sysctls.iter().chain(optional_sysctls).map(|(key, value)| (key.clone(), value.clone())).collect(),
            table: want.table.clone(),
            guard: want.guard.clone(),
            balanced,
            encryption: match &want.encryption {
                DesiredIpsec::This(IpsecState { associations, policies }) => {
                    ObservedIpsec { associations: associations.keys().copied().collect(), policies: policies.clone() }
                }
                DesiredIpsec::Unchanged => {
                    ObservedIpsec { policies: catch_all_drop_policies(), ..ObservedIpsec::default() }
                }
                DesiredIpsec::Nothing => ObservedIpsec::default(),
            },
        }
    }
}

impl ObservedLink {
    /// Returns the state that would be observed if the link exactly matched `want`.
    fn from_desired(want: &LinkConfig) -> Self {
        let (mac, tunnel) = match &want.kind {
            LinkKind::Bridge { mac } | LinkKind::VethPeer { mac } => (mac.to_vec(), None),
            LinkKind::Vxlan(tunnel) => (
                tunnel.mac.unwrap_or_default().to_vec(),
                Some(VxlanConfig { mac: None, encrypted: false, ..tunnel.clone() }),
            ),
            LinkKind::Direct { .. } | LinkKind::Vlan { .. } | LinkKind::Port(_) | LinkKind::Existing => {
                (Vec::new(), None)
            }
        };
        let port = want.port.as_ref();
        Self {
            up: true,
            mtu: want.mtu,
            mac,
            alias: want.alias.clone(),
            bridge: port.map(|port| port.bridge.clone()).unwrap_or_default(),
            hairpin: port.is_some_and(|port| port.hairpin),
            isolated: port.is_some_and(|port| port.isolated),
            learning: port.is_some_and(|port| port.learning),
            tunnel,
            ..Self::default()
        }
    }
}

/// Returns the name of the host end of an endpoint's veth pair, derived deterministically from the endpoint ID.
pub fn host_veth_name(endpoint: &DesiredEndpoint) -> String {
    format!("veth{:011x}", fnv1a(endpoint.id.as_str()) & 0xfff_ffff_ffff)
}

/// The effects of writing a sysctl: keys with their values before and after it.
pub type SysctlChanges = BTreeMap<String, (String, String)>;
