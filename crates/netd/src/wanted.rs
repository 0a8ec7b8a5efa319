//! Pure functions that compute the target state of each network namespace from the desired state.

use crate::balance::Balancer;
use crate::confinement;
use crate::desired::DesiredState;
use crate::encryption::{self, DesiredEncryption};
use crate::ingress_port::{IngressPort, Target};
use crate::ipvs::table::Services;
use crate::mesh::Mesh;
use crate::nft::expression::Family;
use crate::nft::table::Table;
use crate::plan::{
    ALIAS_PREFIX, BridgePort, DefaultRoute, FORWARDING_IPV4, FORWARDING_IPV6, Flows, Link, LinkKind, NamespaceId, Port,
    WantedNamespace, WantedState, port_name,
};
use crate::ports::{self, PortNumber};
use crate::rules::encrypted::TunnelId;
use crate::rules::tunnel::Tunnels;
use crate::rules::{self, first_address_in_family};
use crate::sockets::any;
use ipnet::IpNet;
use skep_model::netstate::{DesiredEndpoint, DesiredNetwork, NetworkKind};
use skep_model::network::{Protocol, mac_of};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

pub mod incremental;
mod ingress;
pub mod mesh;
mod overlay;
mod reply_path;

const BRIDGE_MTU: u32 = 1500;
const OVERLAY_MTU: u32 = 1450;
/// The bridge's name in an overlay's namespace.
pub const OVERLAY_BRIDGE: &str = "br0";
const LOOPBACK: &str = "lo";

/// Properties of the host that, together with the desired state, determine the target state.
pub struct HostProperties<'a> {
    pub balancer: &'a dyn Balancer,
    /// Whether bridged frames pass the IP netfilter hooks (`br_netfilter`).
    pub bridges_are_filtered: bool,
    /// The host link that carries the tunnels; `None` if no link has the node's data path address.
    pub underlay: Option<Underlay>,
    /// The local source address of tunnel packets. Behind NAT, other nodes see a different address.
    pub source: Option<IpAddr>,
    /// Whether IPv6 is enabled on new links of the host.
    pub has_ipv6: bool,
    /// Whether the kernel supports overlay encryption.
    pub encrypts: bool,
    /// Ports that other programs on this host listen on.
    pub foreign_ports: &'a BTreeSet<PortNumber>,
    /// VXLAN links on the host that skep did not create.
    pub foreign_tunnels: &'a BTreeMap<String, TunnelId>,
    /// Whether a downgrade to a version before 0.4 is being prepared.
    pub prepares_downgrade: bool,
}

impl HostProperties<'_> {
    /// Returns the address families that the host can receive packets in.
    fn families(&self) -> &'static [Family] {
        if self.has_ipv6 { &[Family::V4, Family::V6] } else { &[Family::V4] }
    }
}

/// The host link that carries the VXLAN tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Underlay {
    pub address: IpAddr,
    pub mtu: u32,
}

impl Underlay {
    /// Returns the largest packet that fits into a VXLAN tunnel over this link.
    fn inner_mtu(self) -> u32 {
        // VXLAN 8, UDP 8, inner Ethernet 14, and the outer IP header.
        let overhead = if self.address.is_ipv4() { 50 } else { 70 };
        self.mtu.saturating_sub(overhead)
    }

    /// Returns the largest packet that fits into `network`'s tunnel, allowing for encryption overhead.
    fn max_mtu_for(self, network: &DesiredNetwork) -> u32 {
        if network.encrypted { encryption::inner_mtu(self.inner_mtu()) } else { self.inner_mtu() }
    }

    /// Returns an error message if the network's MTU does not fit this link.
    pub fn mtu_error(self, network: &DesiredNetwork) -> Option<String> {
        let room = self.max_mtu_for(network);
        let is_overlay = matches!(network.kind, NetworkKind::Overlay { .. });
        (is_overlay && network.mtu > room).then(|| {
            format!("network {}: an MTU of {} does not fit, this node's link takes {room}", network.name, network.mtu)
        })
    }
}

/// Computes the target state of all network namespaces on this node.
pub fn wanted(desired: &DesiredState, circumstances: &HostProperties<'_>) -> WantedState {
    let mut wanted = WantedState::default();
    for network in desired.networks() {
        match &network.kind {
            NetworkKind::Bridge { bridge, .. } => add_bridge(network, bridge, circumstances, &mut wanted),
            NetworkKind::Overlay { vni, vxlan_port } => {
                overlay::add(desired, network, (*vni, *vxlan_port), circumstances, &mut wanted)
            }
            NetworkKind::Direct { parent, .. } => {
                let Some((below, id)) = parse_vlan_name(parent) else { continue };
                let kind = LinkKind::Vlan { parent: below.to_owned(), id };
                let link = Link { kind, mtu: 0, alias: link_alias("network", network.id.as_str()), port: None };
                wanted.namespaces.entry(NamespaceId::Host).or_default().links.insert(parent.clone(), link);
            }
            // Handled below; there is at most one mesh.
            NetworkKind::Mesh { .. } => {}
        }
    }
    for endpoint in &desired.local.endpoints {
        match desired.network(&endpoint.network) {
            Some(network) => add_endpoint(desired, endpoint, network, circumstances, &mut wanted),
            // A swarm network was added or removed out of order with its tasks.
            None => wanted.impossible.push(format!("endpoint {}: no network {}", endpoint.id, endpoint.network)),
        }
    }
    remove_confined_routes(desired, &mut wanted);
    if desired.local.leaves_forwarding
        && let Some(host) = wanted.namespaces.get_mut(&NamespaceId::Host)
    {
        host.sysctls.remove(FORWARDING_IPV4);
        host.sysctls.remove(FORWARDING_IPV6);
    }
    let mesh = Mesh::of(desired);
    if let Some(mesh) = &mesh {
        mesh::add(mesh, circumstances, &mut wanted);
    }
    let ingress = ingress::ingress_ports(desired, mesh.as_ref(), circumstances.foreign_ports, &mut wanted.impossible);
    let live = |port: &'_ IngressPort| {
        let is_live = |target: &&Target| !port.draining.contains(target) && !port.fresh.contains(target);
        let targets = port.everywhere.iter().chain(&port.here).filter(is_live);
        targets.map(|target| (NamespaceId::Host, target.address, Some(target.port))).collect::<Vec<_>>()
    };
    wanted.backends.extend(ingress.iter().flat_map(live));
    let published = published(desired).flat_map(|endpoint| endpoint.addresses.iter().map(IpNet::addr));
    wanted.backends.extend(published.map(|address| (NamespaceId::Host, address, None)));
    add_ipsec_state(desired, circumstances, &mut wanted);
    let HostRules { table, guard, balanced, udp_destinations } =
        host_table(desired, mesh.as_ref(), &ingress, circumstances);
    wanted.udp_destinations.extend(udp_destinations);
    if let Some(table) = table {
        let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
        host.table = Some(table);
        host.guard = guard;
        if balanced.is_some() {
            let settings = circumstances.balancer.settings().iter();
            host.sysctls.extend(settings.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        }
        host.balanced = balanced;
    }
    wanted
}

/// Adds the IPsec state between tunnel endpoints, shared by all encrypted networks.
fn add_ipsec_state(desired: &DesiredState, circumstances: &HostProperties<'_>, wanted: &mut WantedState) {
    let mut encrypted = desired.cluster.networks.iter().filter(|network| network.encrypted);
    let port = encrypted.find_map(|network| match network.kind {
        NetworkKind::Overlay { vxlan_port, .. } => Some(vxlan_port),
        NetworkKind::Bridge { .. } | NetworkKind::Direct { .. } | NetworkKind::Mesh { .. } => None,
    });
    let Some(port) = port.filter(|_| circumstances.encrypts) else { return };
    let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
    host.encryption = match (desired.cluster.data_path_address, circumstances.source, &desired.keys) {
        (Some(own), Some(source), Some(keys)) => {
            DesiredEncryption::This(encryption::ipsec_state_for_peers(own, source, port, keys))
        }
        _ => DesiredEncryption::Unchanged,
    };
}

/// The host's nftables tables and IPVS services, which is all that published ports need.
pub struct HostRules {
    pub table: Option<Table>,
    /// The host's bridge table.
    pub guard: Option<Table>,
    /// The host's IPVS services.
    pub balanced: Option<Services>,
    /// The UDP destinations that have DNAT rules in the host's namespace; see [`WantedState::udp_destinations`].
    pub udp_destinations: Flows,
}

/// Computes only the host's rules, without the rest of the target state.
pub fn host_rules(desired: &DesiredState, circumstances: &HostProperties<'_>) -> HostRules {
    let mesh = Mesh::of(desired);
    let ingress = ingress::ingress_ports(desired, mesh.as_ref(), circumstances.foreign_ports, &mut Vec::new());
    host_table(desired, mesh.as_ref(), &ingress, circumstances)
}

fn host_table(
    desired: &DesiredState,
    mesh: Option<&Mesh<'_>>,
    ingress: &[IngressPort],
    circumstances: &HostProperties<'_>,
) -> HostRules {
    let hops = mesh.map(Mesh::hops).unwrap_or_default();
    // Without a published port, netd leaves the host's IPVS alone for other programs.
    let balanced =
        if ingress.is_empty() { None } else { circumstances.balancer.mesh(ingress, &hops, circumstances.families()) };
    let confined = confinement::confined_endpoints(desired);
    let facts = rules::host::HostTableInputs {
        ingress,
        mesh,
        tunnels: tunnels(desired, circumstances),
        encrypted: desired.cluster.networks.iter().filter_map(encrypted_tunnel).collect(),
        marked: balanced.is_some(),
        routed: [Family::V4, Family::V6].map(|family| desired.routed_links(family)),
        confined: &confined,
        prepares_downgrade: circumstances.prepares_downgrade,
        asymmetric_routes: reply_path::asymmetric_routes(desired),
        relays_loopback_ipv6: circumstances.bridges_are_filtered,
    };
    let table = rules::host::table(desired.networks(), published(desired), &facts);
    HostRules {
        table,
        guard: rules::confined::guard(&confined),
        balanced,
        udp_destinations: udp_ports(desired, ingress),
    }
}

/// Returns the host's UDP ports that are forwarded to containers.
fn udp_ports(desired: &DesiredState, ingress: &[IngressPort]) -> Flows {
    let own = published(desired).flat_map(ports::endpoint_host_ports).map(|(port, _)| port);
    let own = own.filter(|port| port.protocol == Protocol::Udp).map(|port| port.address);
    let of_mesh = ingress.iter().filter(|port| port.protocol == Protocol::Udp).flat_map(|port| {
        port.everywhere.iter().map(|target| SocketAddr::new(any(Family::of(target.address)), port.published_port))
    });
    own.chain(of_mesh).map(|address| (NamespaceId::Host, address.ip(), Some(address.port()))).collect()
}

/// Returns this node's tunnel endpoint, or `None` if there are no tunnels or its address is not known yet.
pub(crate) fn tunnels(desired: &DesiredState, circumstances: &HostProperties<'_>) -> Option<Tunnels> {
    let ids: Vec<TunnelId> = desired.cluster.networks.iter().filter_map(tunnel_of).collect();
    let address = circumstances.source.or(desired.cluster.data_path_address)?;
    // If another VXLAN link on the host uses the same VNI, the kernel rejects skep's link, and the other link must keep
    // working.
    let own = ids.iter().filter(|id| !circumstances.foreign_tunnels.values().any(|foreign| foreign == *id));
    (!ids.is_empty()).then(|| Tunnels {
        address,
        is_translated: circumstances.underlay.is_none(),
        ports: ids.iter().map(|id| id.port).collect(),
        vnis: own.map(|id| id.vni).collect(),
        peers: desired.tunnel_peers(),
    })
}

pub(crate) fn tunnel_of(network: &DesiredNetwork) -> Option<TunnelId> {
    match network.kind {
        NetworkKind::Overlay { vni, vxlan_port } | NetworkKind::Mesh { vni, vxlan_port } => {
            Some(TunnelId { vni, port: vxlan_port })
        }
        NetworkKind::Bridge { .. } | NetworkKind::Direct { .. } => None,
    }
}

fn encrypted_tunnel(network: &DesiredNetwork) -> Option<TunnelId> {
    match network.kind {
        NetworkKind::Overlay { vni, vxlan_port } if network.encrypted => Some(TunnelId { vni, port: vxlan_port }),
        NetworkKind::Overlay { .. }
        | NetworkKind::Bridge { .. }
        | NetworkKind::Direct { .. }
        | NetworkKind::Mesh { .. } => None,
    }
}

fn published(desired: &DesiredState) -> impl Iterator<Item = &DesiredEndpoint> {
    desired.local.endpoints.iter().filter(|endpoint| !endpoint.ports.is_empty())
}

/// Computes the target state of only the endpoints in `namespaces`: their bridge ports and the complete container
/// namespaces. The rules of other namespaces are not included.
pub fn wanted_for_containers(
    desired: &DesiredState,
    circumstances: &HostProperties<'_>,
    namespaces: &BTreeSet<PathBuf>,
) -> WantedState {
    let mut wanted = WantedState::default();
    for endpoint in desired.local.endpoints.iter().filter(|endpoint| namespaces.contains(&endpoint.netns)) {
        if let Some(network) = desired.network(&endpoint.network) {
            add_endpoint(desired, endpoint, network, circumstances, &mut wanted);
        }
    }
    remove_confined_routes(desired, &mut wanted);
    wanted
}

/// Removes the default route of containers whose networks are all internal, so that their outgoing connections fail
/// immediately instead of timing out.
fn remove_confined_routes(desired: &DesiredState, wanted: &mut WantedState) {
    let ids = confinement::without_default_route(desired);
    for endpoint in desired.local.endpoints.iter().filter(|endpoint| ids.contains(&endpoint.id)) {
        if let Some(container) = wanted.namespaces.get_mut(&NamespaceId::Container(endpoint.netns.clone())) {
            container.routes.clear();
        }
    }
}

fn add_bridge(network: &DesiredNetwork, bridge: &str, circumstances: &HostProperties<'_>, wanted: &mut WantedState) {
    let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
    host.links.insert(bridge.to_owned(), bridge_link(network, circumstances));
    for address in gateway_addresses(network) {
        host.addresses.insert((bridge.to_owned(), address));
        match Family::of(address.addr()) {
            Family::V4 => host.sysctls.insert(FORWARDING_IPV4.into(), "1".into()),
            Family::V6 => {
                add_link_settings_ipv6(bridge, host);
                host.loopback_routes.insert(bridge.to_owned());
                host.sysctls.insert(FORWARDING_IPV6.into(), "1".into())
            }
        };
    }
    host.sysctls.insert(format!("net/ipv4/conf/{bridge}/route_localnet"), "1".into());
    harden_link(bridge, host);
}

/// Disables ICMP redirects, source routing and IPv6 autoconfiguration on a link that faces containers. This is needed
/// even on networks without IPv6, because a new link inherits the host's defaults, which may accept router
/// advertisements.
fn harden_link(link: &str, netns: &mut WantedNamespace) {
    for key in ["accept_redirects", "accept_source_route"] {
        netns.optional_sysctls.insert(format!("net/ipv4/conf/{link}/{key}"), "0".into());
    }
    disable_ipv6_autoconf(link, netns);
}

/// Disables IPv6 router advertisements, redirects and autoconfiguration on a link, because skep assigns all routers and
/// addresses.
fn disable_ipv6_autoconf(link: &str, netns: &mut WantedNamespace) {
    for key in ["accept_ra", "accept_redirects", "autoconf"] {
        netns.optional_sysctls.insert(format!("net/ipv6/conf/{link}/{key}"), "0".into());
    }
}

/// Adds the IPv6 sysctls for a link that skep creates.
fn add_link_settings_ipv6(link: &str, netns: &mut WantedNamespace) {
    disable_ipv6_autoconf(link, netns);
    // Disable duplicate address detection: during the second or two it takes, the link cannot send neighbour
    // solicitations.
    for key in ["accept_dad", "dad_transmits"] {
        netns.optional_sysctls.insert(format!("net/ipv6/conf/{link}/{key}"), "0".into());
    }
}

fn bridge_link(network: &DesiredNetwork, circumstances: &HostProperties<'_>) -> Link {
    let gateway = network.subnets.iter().find_map(|subnet| subnet.gateway);
    let mac = gateway.map_or([0x02, 0x42, 0, 0, 0, 1], mac_of);
    Link {
        kind: LinkKind::Bridge { mac },
        mtu: network_mtu(network, circumstances),
        alias: link_alias("network", network.id.as_str()),
        port: None,
    }
}

fn network_mtu(network: &DesiredNetwork, circumstances: &HostProperties<'_>) -> u32 {
    match (network.mtu, &network.kind) {
        (0, NetworkKind::Bridge { .. }) => BRIDGE_MTU,
        // Inherit the parent link's MTU.
        (0, NetworkKind::Direct { .. }) => 0,
        // Never exceed the default, because the path at the other end may have a smaller MTU.
        (0, NetworkKind::Overlay { .. } | NetworkKind::Mesh { .. }) => {
            let usual = if network.encrypted { encryption::inner_mtu(OVERLAY_MTU) } else { OVERLAY_MTU };
            circumstances.underlay.map_or(usual, |underlay| usual.min(underlay.max_mtu_for(network)))
        }
        (mtu, _) => mtu,
    }
}

/// Splits a VLAN link name into its parent and VLAN ID: `eth0.50` is VLAN 50 on `eth0`.
pub fn parse_vlan_name(link: &str) -> Option<(&str, u16)> {
    let (parent, id) = link.rsplit_once('.')?;
    let id = id.parse().ok().filter(|id| (1..=4094).contains(id))?;
    (!parent.is_empty()).then_some((parent, id))
}

fn link_alias(kind: &str, id: &str) -> String {
    format!("{ALIAS_PREFIX}{kind} {id}")
}

fn gateway_addresses(network: &DesiredNetwork) -> impl Iterator<Item = IpNet> {
    network.subnets.iter().filter_map(|subnet| IpNet::new(subnet.gateway?, subnet.net.prefix_len()).ok())
}

fn existing_link() -> Link {
    Link { kind: LinkKind::Existing, mtu: 0, alias: String::new(), port: None }
}

fn add_endpoint(
    desired: &DesiredState,
    endpoint: &DesiredEndpoint,
    network: &DesiredNetwork,
    circumstances: &HostProperties<'_>,
    wanted: &mut WantedState,
) {
    // With `br_netfilter`, skep's rules already isolate containers. Isolating the bridge ports too would block one
    // container from another's published port, because the kernel bridges that traffic directly.
    let isolate = !circumstances.bridges_are_filtered;
    let (netns, bridge, isolated) = match &network.kind {
        NetworkKind::Bridge { bridge, inter_container, .. } => {
            (NamespaceId::Host, bridge.clone(), !inter_container && isolate)
        }
        NetworkKind::Overlay { .. } => (NamespaceId::Overlay(network.id.clone()), OVERLAY_BRIDGE.to_owned(), false),
        NetworkKind::Direct { parent, mode } => {
            let container = wanted.namespaces.entry(NamespaceId::Container(endpoint.netns.clone())).or_default();
            let kind = LinkKind::Direct { parent: parent.clone(), mode: *mode, mac: endpoint.mac };
            add_container_link(desired, endpoint, network, kind, circumstances, container);
            return;
        }
        NetworkKind::Mesh { .. } => {
            wanted.impossible.push(format!("endpoint {}: network {} takes no containers", endpoint.id, network.name));
            return;
        }
    };
    let port = Port { namespace: endpoint.netns.clone(), interface: endpoint.interface.clone(), mac: endpoint.mac };
    let link = Link {
        kind: LinkKind::Port(port),
        mtu: network_mtu(network, circumstances),
        alias: link_alias("endpoint", endpoint.id.as_str()),
        // Hairpin mode, because a published port may lead a container back to itself.
        port: Some(BridgePort { bridge, hairpin: true, isolated, learning: true }),
    };
    wanted.namespaces.entry(netns).or_default().links.insert(port_name(endpoint), link);
    let container = wanted.namespaces.entry(NamespaceId::Container(endpoint.netns.clone())).or_default();
    add_container_link(desired, endpoint, network, LinkKind::VethPeer { mac: endpoint.mac }, circumstances, container);
}

fn add_container_link(
    desired: &DesiredState,
    endpoint: &DesiredEndpoint,
    network: &DesiredNetwork,
    kind: LinkKind,
    circumstances: &HostProperties<'_>,
    container: &mut WantedNamespace,
) {
    container.links.insert(LOOPBACK.into(), existing_link());
    let attachment = Link { kind, mtu: network_mtu(network, circumstances), alias: String::new(), port: None };
    container.links.insert(endpoint.interface.clone(), attachment);
    container.addresses.extend(endpoint.addresses.iter().map(|address| (endpoint.interface.clone(), *address)));
    if first_address_in_family(&endpoint.addresses, Family::V6).is_some() {
        add_link_settings_ipv6(&endpoint.interface, container);
    } else {
        // Otherwise any neighbour could give the container an IPv6 address and a default route.
        let key = format!("net/ipv6/conf/{}/disable_ipv6", endpoint.interface);
        container.initial_sysctls.insert(key, "1".into());
    }
    container.sysctls.extend(endpoint.sysctls.clone());
    if endpoint.default_route && !network.internal {
        for gateway in network.subnets.iter().filter_map(|subnet| subnet.gateway) {
            if first_address_in_family(&endpoint.addresses, Family::of(gateway)).is_some() {
                container.routes.insert(DefaultRoute { interface: endpoint.interface.clone(), gateway });
            }
        }
    }
    let port = desired.resolver_ports.get(&endpoint.netns).filter(|_| desired.wants_resolver(&endpoint.netns));
    let is_foreign = desired.local.resolvers.get(&endpoint.netns).is_some_and(|resolver| resolver.is_foreign);
    container.table = port.map(|port| match is_foreign {
        true => rules::resolver::table_with_dnat(*port),
        false => rules::resolver::table(*port),
    });
}
