//! The contents of a network namespace as plain values: the common language of desired and observed, so that
//! comparing is one pure function.

use crate::encryption::{Encryption, SeenEncryption, Wish, drops};
use crate::ipvs::table::{SeenBalancing, Services, Timeouts};
use crate::nft::expression::Family;
use crate::nft::table::Table;
use ipnet::IpNet;
use skep_model::hash::fnv1a;
use skep_model::id::NetworkId;
use skep_model::netstate::{DesiredEndpoint, DirectMode};
use skep_model::network::mac_text;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

/// A network namespace netd acts in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlaceId {
    /// The one netd runs in.
    Host,
    /// The namespace that carries an overlay's bridge and balancer.
    Overlay(NetworkId),
    /// A container's.
    Container(PathBuf),
}

impl fmt::Display for PlaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => f.write_str("host"),
            Self::Overlay(network) => write!(f, "overlay {network}"),
            Self::Container(path) => write!(f, "namespace {}", path.display()),
        }
    }
}

/// The part of a link that netd cares about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// With a fixed address, so that it does not change with the ports that come and go.
    Bridge { mac: [u8; 6] },
    /// The host's end of a container's leg.
    Port(Port),
    /// One end of an overlay's tunnel.
    Vxlan(Tunnel),
    /// The container's end; comes into being with its [`Port`].
    Leg { mac: [u8; 6] },
    /// The container's own link on the network of one of the host's. `mac` is for modes that
    /// have one.
    Direct { parent: String, mode: DirectMode, mac: [u8; 6] },
    /// The part of a link's network with this tag. One that is there is used as it is.
    Vlan { parent: String, id: u16 },
    /// Present before us (loopback).
    Existing,
}

/// The host's end of a veth pair and what is created with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub namespace: PathBuf,
    pub interface: String,
    pub mac: [u8; 6],
}

/// The parameters of a VXLAN link, none of which can be changed later.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tunnel {
    pub vni: u32,
    /// UDP port of both ends.
    pub port: u16,
    /// The outer source address; `None` leaves the choice to the kernel.
    pub local: Option<IpAddr>,
    /// Where no bridge gives the frames' source.
    pub mac: Option<[u8; 6]>,
    /// Made only once the host encrypts what leaves by it.
    pub encrypted: bool,
}

/// A fixed answer to where frames go; nothing about other nodes is ever learned.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Forwarding {
    /// Frames for a station leave the tunnel at a node.
    Tunnel { link: String, mac: [u8; 6], node: IpAddr },
    /// Frames for a station leave the bridge by this port, and no other may claim it.
    Bridge { link: String, mac: [u8; 6] },
    /// A neighbour entry: queries for the address on this link are answered with the MAC address.
    Neighbour { link: String, address: IpAddr, mac: [u8; 6] },
}

impl Forwarding {
    /// Returns the key, for which there can be only one entry.
    pub fn place(&self) -> (u8, &str, Option<IpAddr>, Option<[u8; 6]>) {
        match self {
            Self::Tunnel { link, mac, .. } => (0, link, None, Some(*mac)),
            Self::Bridge { link, mac } => (1, link, None, Some(*mac)),
            Self::Neighbour { link, address, .. } => (2, link, Some(*address), None),
        }
    }

    /// The link it belongs to, and goes with.
    pub fn link(&self) -> &str {
        match self {
            Self::Tunnel { link, .. } | Self::Bridge { link, .. } | Self::Neighbour { link, .. } => link,
        }
    }
}

impl fmt::Display for Forwarding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tunnel { link, mac, node } => write!(f, "{} on {link} to node {node}", mac_text(*mac)),
            Self::Bridge { link, mac } => write!(f, "{} by bridge port {link}", mac_text(*mac)),
            Self::Neighbour { link, address, mac } => write!(f, "{address} at {} on {link}", mac_text(*mac)),
        }
    }
}

/// A rule that says which routing table a packet's mark leads to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    pub family: Family,
    pub priority: u32,
    pub mark: u32,
    pub mask: u32,
    pub action: RuleAction,
}

/// The action of a routing policy rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleAction {
    /// A routing table.
    Table(u32),
    /// The rule of that priority, for all packets without the mark: they need not pass
    /// the rules between.
    OthersGoto(u32),
    /// Where such a jump ends.
    Nothing,
}

impl fmt::Display for PolicyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for mark {:#x}/{:#x}: ", self.priority, self.mark, self.mask)?;
        match self.action {
            RuleAction::Table(table) => write!(f, "table {table}"),
            RuleAction::OthersGoto(priority) => write!(f, "others to {priority}"),
            RuleAction::Nothing => f.write_str("nothing"),
        }
    }
}

/// The default route of a table of its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableRoute {
    pub table: u32,
    pub interface: String,
    pub gateway: IpAddr,
}

/// How a link is plugged into a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePort {
    pub bridge: String,
    /// A frame may leave by the port it came from.
    pub hairpin: bool,
    /// No traffic with other isolated ports.
    pub isolated: bool,
    /// The bridge learns from frames which stations are behind the port.
    pub learning: bool,
}

/// A link as it must be or as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub kind: LinkKind,
    pub mtu: u32,
    /// Marks the link as ours in the kernel (`ip link` shows it as alias); empty on
    /// links that we only use.
    pub alias: String,
    pub port: Option<BridgePort>,
}

/// A default route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DefaultRoute {
    pub interface: String,
    pub gateway: IpAddr,
}

/// Everything wanted in one namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WantedPlace {
    pub links: BTreeMap<String, Link>,
    pub addresses: BTreeSet<(String, IpNet)>,
    pub routes: BTreeSet<DefaultRoute>,
    pub forwarding: BTreeSet<Forwarding>,
    pub policy_rules: BTreeSet<PolicyRule>,
    pub table_routes: BTreeSet<TableRoute>,
    /// Links by which answers come to what this host asked from `::1`. IPv6 has no
    /// `route_localnet`: that takes a route of each link.
    pub loopback_routes: BTreeSet<String>,
    pub sysctls: BTreeMap<String, String>,
    /// Only set where the kernel has them.
    pub optional_sysctls: BTreeMap<String, String>,
    /// The same, set when their link is new; what a container makes of them later is its own affair.
    pub first_sysctls: BTreeMap<String, String>,
    pub table: Option<Table>,
    /// The table that filters the bridge's frames.
    pub guard: Option<Table>,
    /// The IPVS services, where IPVS is used.
    pub balanced: Option<Services>,
    /// IPsec state; on the host only.
    pub encryption: Wish,
}

/// Everything wanted on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    pub places: BTreeMap<PlaceId, WantedPlace>,
    /// Parts of the desired state that cannot be realised, a line each.
    pub impossible: Vec<String>,
    /// Backends that take new connections. When one vanishes, its conntrack flows must be flushed.
    pub backends: Flows,
    /// UDP destinations that are translated. When one appears, its untranslated conntrack flows must be flushed.
    pub entrances: Flows,
}

/// An address in a place, with its port where only that one is meant.
pub type Flow = (PlaceId, IpAddr, Option<u16>);
pub type Flows = BTreeSet<Flow>;

/// A link seen in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeenLink {
    pub index: u32,
    /// `bridge`, `veth`, `vxlan`, empty for others.
    pub kind: String,
    pub up: bool,
    pub mtu: u32,
    pub mac: Vec<u8>,
    pub alias: String,
    /// Name of the bridge.
    pub bridge: String,
    pub hairpin: bool,
    pub isolated: bool,
    pub learning: bool,
    /// Set for tunnels only; its `mac` and `encrypted` are not filled in.
    pub tunnel: Option<Tunnel>,
}

/// One namespace as the kernel has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeenPlace {
    pub links: BTreeMap<String, SeenLink>,
    pub addresses: BTreeSet<(String, IpNet)>,
    pub routes: BTreeSet<DefaultRoute>,
    /// The fixed entries, whoever made them.
    pub forwarding: BTreeSet<Forwarding>,
    /// Only those that netd made.
    pub policy_rules: BTreeSet<PolicyRule>,
    /// Only those that netd made.
    pub table_routes: BTreeSet<TableRoute>,
    /// Only those that netd made.
    pub loopback_routes: BTreeSet<String>,
    /// Only the keys that were asked for.
    pub sysctls: BTreeMap<String, String>,
    pub table: Option<Table>,
    /// The table that filters bridged frames; not read in containers.
    pub guard: Option<Table>,
    /// `None` where the kernel has no IPVS or nobody looked.
    pub balanced: Option<SeenBalancing>,
    /// IPsec state; on the host only.
    pub encryption: SeenEncryption,
}

/// Everything seen; a namespace that is gone is absent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seen {
    pub places: BTreeMap<PlaceId, SeenPlace>,
    /// Places that are there but could not be read, a line each.
    pub unreadable: Vec<String>,
}

/// The tunnel's name in an overlay's namespace.
pub const OVERLAY_TUNNEL: &str = "vxlan0";

/// Makes a host lead packets on.
pub const FORWARDING_IPV4: &str = "net.ipv4.ip_forward";

/// Makes a host lead packets of IPv6 on. Written with care for links that learn their routers.
pub const FORWARDING_IPV6: &str = "net.ipv6.conf.all.forwarding";

/// The mesh's tunnel in the host's namespace.
pub const MESH_TUNNEL: &str = "skep-ingress";

/// Starts every alias of a link that is ours.
pub const ALIAS_PREFIX: &str = "skep ";

impl SeenLink {
    /// Whether netd made this link.
    pub fn is_ours(&self) -> bool {
        self.alias.starts_with(ALIAS_PREFIX)
    }
}

impl SeenPlace {
    /// A namespace that is exactly as wanted.
    pub fn of(want: &WantedPlace) -> Self {
        let WantedPlace { sysctls, optional_sysctls, .. } = want;
        let balanced = want.balanced.clone().map(|services| SeenBalancing {
            services,
            timeouts: Timeouts::CONNTRACK,
            ..SeenBalancing::default()
        });
        Self {
            links: want.links.iter().map(|(name, link)| (name.clone(), SeenLink::of(link))).collect(),
            addresses: want.addresses.clone(),
            routes: want.routes.clone(),
            forwarding: want.forwarding.clone(),
            policy_rules: want.policy_rules.clone(),
            table_routes: want.table_routes.clone(),
            loopback_routes: want.loopback_routes.clone(),
            sysctls: sysctls.iter().chain(optional_sysctls).map(|(key, value)| (key.clone(), value.clone())).collect(),
            table: want.table.clone(),
            guard: want.guard.clone(),
            balanced,
            encryption: match &want.encryption {
                Wish::This(Encryption { associations, policies }) => {
                    SeenEncryption { associations: associations.keys().copied().collect(), policies: policies.clone() }
                }
                Wish::AsItIs => SeenEncryption { policies: drops(), ..SeenEncryption::default() },
                Wish::Nothing => SeenEncryption::default(),
            },
        }
    }
}

impl SeenLink {
    /// A link that is exactly as wanted.
    fn of(want: &Link) -> Self {
        let (mac, tunnel) = match &want.kind {
            LinkKind::Bridge { mac } | LinkKind::Leg { mac } => (mac.to_vec(), None),
            LinkKind::Vxlan(tunnel) => (
                tunnel.mac.unwrap_or_default().to_vec(),
                Some(Tunnel { mac: None, encrypted: false, ..tunnel.clone() }),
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

/// The host's name for an endpoint's port: the same for the same endpoint, always.
pub fn port_name(endpoint: &DesiredEndpoint) -> String {
    format!("veth{:011x}", fnv1a(endpoint.id.as_str()) & 0xfff_ffff_ffff)
}

/// The effects of writing a sysctl: keys with their values before and after it.
pub type Changes = BTreeMap<String, (String, String)>;
