//! Pure functions that compute the kernel state (links, addresses, routes and rules) that each network namespace should
//! have, from the networks and endpoints that the daemon requested.

use crate::desired_state::DesiredState;
use crate::ingress_port::{ForwardTarget, IngressPort};
use crate::internal_network_isolation;
use crate::ipsec::{self, DesiredIpsec};
use crate::ipvs::table::IpvsServices;
use crate::kernel_state::{
    ALIAS_PREFIX, BridgePort, DefaultRoute, DesiredKernelState, DesiredNamespace, FORWARDING_IPV4, FORWARDING_IPV6,
    FlowDestinations, HALF_CLOSED_TIMEOUT_KEY, LinkConfig, LinkKind, NamespaceId, VethPeerConfig, host_veth_name,
};
use crate::load_balancer::LoadBalancer;
use crate::nft::expression::IpFamily;
use crate::nft::table::Table;
use crate::port_reservations::{self, ProtocolAndPort};
use crate::routing_mesh::RoutingMesh;
use crate::rules::encrypted_tunnels::TunnelId;
use crate::rules::vxlan_traffic::VxlanEndpoint;
use crate::rules::{self, first_address_in_family};
use crate::socket_helpers::wildcard_address;
use ipnet::IpNet;
use skep_model::network::{Protocol, mac_from_ip};
use skep_model::network_state::{DesiredEndpoint, DesiredNetwork, NetworkKind};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

mod asymmetric_routing;
pub mod incremental_update;
mod ingress_targets;
pub mod mesh_tunnel;
mod overlay_namespace;
mod own_subnets;
mod tunnel_settings;

pub use tunnel_settings::UnderlayLink;
pub(crate) use tunnel_settings::tunnel_mtu;
use tunnel_settings::{tunnel_link_config, tunnel_source};

const BRIDGE_MTU: u32 = 1500;
/// The bridge's name in an overlay's namespace.
pub const OVERLAY_BRIDGE: &str = "br0";
const LOOPBACK: &str = "lo";
/// The kernel's default of [`HALF_CLOSED_TIMEOUT_KEY`], and the value that netd sets.
pub const HALF_CLOSED_TIMEOUT_DEFAULT_S: &str = "60";
pub const HALF_CLOSED_TIMEOUT_S: &str = "3600";

/// Properties of the host, such as IPv6 support, that affect which kernel state netd must create.
pub struct HostNetworkProperties<'a> {
    pub balancer: &'a dyn LoadBalancer,
    /// Whether bridged frames pass the IP netfilter hooks (`br_netfilter`).
    pub bridges_are_filtered: bool,
    /// The host link that carries the tunnels; `None` if it is not known.
    pub underlay: Option<UnderlayLink>,
    /// The local source address of tunnel packets. Behind NAT, other nodes see a different address.
    pub source: Option<IpAddr>,
    /// Whether IPv6 is enabled on new links of the host.
    pub has_ipv6: bool,
    /// Whether the kernel supports overlay encryption.
    pub encrypts: bool,
    /// Ports that other programs on this host listen on.
    pub foreign_ports: &'a BTreeSet<ProtocolAndPort>,
    /// VXLAN links on the host that skep did not create.
    pub foreign_tunnels: &'a BTreeMap<String, TunnelId>,
    /// The bridges of a Docker on the same host.
    pub docker_bridges: &'a BTreeSet<String>,
    /// The priorities of the host's policy routing rules that skep did not create.
    pub foreign_rule_priorities: &'a BTreeSet<u32>,
    /// Whether netd is about to be replaced by a version before 0.4, and so adds rules that let open routing mesh
    /// connections survive that downgrade.
    pub prepares_downgrade: bool,
    /// Whether the host's operator has set [`HALF_CLOSED_TIMEOUT_KEY`], which netd then leaves alone.
    pub has_custom_half_closed_timeout: bool,
}

impl HostNetworkProperties<'_> {
    /// Returns the address families that the host can receive packets in.
    fn enabled_ip_families(&self) -> &'static [IpFamily] {
        if self.has_ipv6 { &[IpFamily::V4, IpFamily::V6] } else { &[IpFamily::V4] }
    }
}

/// Computes the desired kernel state of all network namespaces on this node.
pub fn compute_kernel_state(desired: &DesiredState, host_properties: &HostNetworkProperties<'_>) -> DesiredKernelState {
    let mut wanted = DesiredKernelState::default();
    for network in desired.networks() {
        match &network.kind {
            NetworkKind::Bridge { bridge, .. } => add_bridge(network, bridge, &mut wanted),
            NetworkKind::Overlay { vni, vxlan_port } => overlay_namespace::add_overlay_namespace(
                desired,
                network,
                (*vni, *vxlan_port),
                host_properties,
                &mut wanted,
            ),
            NetworkKind::Direct { parent, .. } => {
                let Some((below, id)) = parse_vlan_name(parent) else { continue };
                let kind = LinkKind::Vlan { parent: below.to_owned(), id };
                let link = LinkConfig { kind, mtu: 0, alias: link_alias("network", network.id.as_str()), port: None };
                wanted.namespaces.entry(NamespaceId::Host).or_default().links.insert(parent.clone(), link);
            }
            // Handled below; there is at most one mesh.
            NetworkKind::Mesh { .. } => {}
        }
    }
    for endpoint in &desired.local.endpoints {
        match desired.network(&endpoint.network) {
            Some(network) => add_endpoint(desired, endpoint, network, host_properties, &mut wanted),
            // A swarm network was added or removed out of order with its tasks.
            None => wanted.impossible.push(format!("endpoint {}: no network {}", endpoint.id, endpoint.network)),
        }
    }
    remove_isolated_default_routes(desired, &mut wanted);
    if desired.local.leaves_forwarding
        && let Some(host) = wanted.namespaces.get_mut(&NamespaceId::Host)
    {
        host.sysctls.remove(FORWARDING_IPV4);
        host.sysctls.remove(FORWARDING_IPV6);
    }
    let mesh = routing_mesh_on_host(desired, host_properties);
    if let Some(mesh) = &mesh {
        mesh_tunnel::add_mesh_tunnel(desired, mesh, host_properties, &mut wanted);
    }
    own_subnets::add_rules_for_own_subnets(desired, mesh.is_some(), host_properties, &mut wanted);
    let ingress = ingress_targets::compute_ingress_ports(
        desired,
        mesh.as_ref(),
        host_properties.foreign_ports,
        &mut wanted.impossible,
    );
    let live = |port: &'_ IngressPort| {
        let is_live = |target: &&ForwardTarget| !port.draining.contains(target) && !port.fresh.contains(target);
        let targets = port.everywhere.iter().chain(&port.here).filter(is_live);
        targets.map(|target| (NamespaceId::Host, target.address, Some(target.port))).collect::<Vec<_>>()
    };
    wanted.backends.extend(ingress.iter().flat_map(live));
    let published =
        endpoints_with_published_ports(desired).flat_map(|endpoint| endpoint.addresses.iter().map(IpNet::addr));
    wanted.backends.extend(published.map(|address| (NamespaceId::Host, address, None)));
    add_ipsec_state(desired, host_properties, &mut wanted);
    let HostNftAndIpvsRules { table, guard, balanced, udp_destinations } =
        build_host_nft_and_ipvs_rules(desired, mesh.as_ref(), &ingress, host_properties);
    wanted.udp_destinations.extend(udp_destinations);
    if let Some(table) = table {
        let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
        host.table = Some(table);
        host.guard = guard;
        host.has_node_link = desired.active_link().is_some();
        if !ingress.is_empty() && !host_properties.has_custom_half_closed_timeout {
            host.optional_sysctls.insert(HALF_CLOSED_TIMEOUT_KEY.into(), HALF_CLOSED_TIMEOUT_S.into());
        }
        if balanced.is_some() {
            let settings = host_properties.balancer.required_sysctls().iter();
            host.sysctls.extend(settings.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        }
        host.balanced = balanced;
    }
    wanted
}

/// Adds the IPsec state between tunnel endpoints, shared by all encrypted networks.
fn add_ipsec_state(
    desired: &DesiredState,
    host_properties: &HostNetworkProperties<'_>,
    wanted: &mut DesiredKernelState,
) {
    let mut encrypted = desired.cluster.networks.iter().filter(|network| network.encrypted);
    let port = encrypted.find_map(|network| match network.kind {
        NetworkKind::Overlay { vxlan_port, .. } => Some(vxlan_port),
        NetworkKind::Bridge { .. } | NetworkKind::Direct { .. } | NetworkKind::Mesh { .. } => None,
    });
    let Some(port) = port.filter(|_| host_properties.encrypts) else { return };
    let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
    host.encryption = match (desired.cluster.data_path_address, host_properties.source, &desired.keys) {
        (Some(own), Some(source), Some(keys)) => {
            DesiredIpsec::This(ipsec::ipsec_state_for_peers(own, source, port, keys))
        }
        _ => DesiredIpsec::Unchanged,
    };
}

/// The nftables tables and IPVS services of the host's network namespace. They hold all rules for published ports, so
/// those can be updated without computing the rest of the kernel state.
pub struct HostNftAndIpvsRules {
    pub table: Option<Table>,
    /// skep's nftables table of the `bridge` family in the host's namespace.
    pub guard: Option<Table>,
    /// The host's IPVS services.
    pub balanced: Option<IpvsServices>,
    /// The UDP destinations that have DNAT rules in the host's namespace; see [`DesiredKernelState::udp_destinations`].
    pub udp_destinations: FlowDestinations,
}

/// Computes only the nftables tables and IPVS services that the host's namespace should have.
pub fn compute_host_rules(desired: &DesiredState, host_properties: &HostNetworkProperties<'_>) -> HostNftAndIpvsRules {
    let mesh = routing_mesh_on_host(desired, host_properties);
    let ingress =
        ingress_targets::compute_ingress_ports(desired, mesh.as_ref(), host_properties.foreign_ports, &mut Vec::new());
    build_host_nft_and_ipvs_rules(desired, mesh.as_ref(), &ingress, host_properties)
}

fn routing_mesh_on_host<'a>(
    desired: &'a DesiredState,
    host_properties: &HostNetworkProperties<'_>,
) -> Option<RoutingMesh<'a>> {
    let mesh = RoutingMesh::from_desired_state(desired)?;
    let room = tunnel_settings::narrowest_room(desired, mesh.network, host_properties.underlay);
    Some(RoutingMesh { forced_mss: room.and_then(crate::link_paths::forced_mss), ..mesh })
}

fn build_host_nft_and_ipvs_rules(
    desired: &DesiredState,
    mesh: Option<&RoutingMesh<'_>>,
    ingress: &[IngressPort],
    host_properties: &HostNetworkProperties<'_>,
) -> HostNftAndIpvsRules {
    let hops = mesh.map(RoutingMesh::peer_mesh_addresses).unwrap_or_default();
    // Without a published port, netd leaves the host's IPVS alone for other programs.
    let balanced = if ingress.is_empty() {
        None
    } else {
        host_properties.balancer.routing_mesh_ipvs_services(ingress, &hops, host_properties.enabled_ip_families())
    };
    let balanced = balanced.map(|services| desired.health.without_suspended_destinations(&NamespaceId::Host, services));
    let confined = internal_network_isolation::egress_blocked_endpoints(desired);
    let facts = rules::host_table::HostTableInputs {
        ingress,
        mesh,
        tunnels: local_vxlan_endpoint(desired, host_properties),
        encrypted: desired.cluster.networks.iter().filter_map(tunnel_id_if_encrypted).collect(),
        has_ipsec: host_properties.encrypts,
        link: desired.active_link(),
        marked: balanced.is_some(),
        routed: [IpFamily::V4, IpFamily::V6].map(|family| desired.links_with_preexisting_forwarding(family)),
        docker_bridges: host_properties.docker_bridges,
        confined: &confined,
        prepares_downgrade: host_properties.prepares_downgrade,
        asymmetric_routes: asymmetric_routing::find_asymmetric_routes(desired),
        relays_loopback_ipv6: host_properties.bridges_are_filtered,
    };
    let table =
        rules::host_table::build_host_table(desired.networks(), endpoints_with_published_ports(desired), &facts);
    HostNftAndIpvsRules {
        table,
        guard: rules::egress_blocking::build_mac_anti_spoofing_table(&confined),
        balanced,
        udp_destinations: forwarded_udp_ports(desired, ingress),
    }
}

/// Returns the host's UDP ports that are forwarded to containers.
fn forwarded_udp_ports(desired: &DesiredState, ingress: &[IngressPort]) -> FlowDestinations {
    let own =
        endpoints_with_published_ports(desired).flat_map(port_reservations::endpoint_host_ports).map(|(port, _)| port);
    let own = own.filter(|port| port.protocol == Protocol::Udp).map(|port| port.address);
    let of_mesh = ingress.iter().filter(|port| port.protocol == Protocol::Udp).flat_map(|port| {
        port.everywhere.iter().map(|target| {
            let all = wildcard_address(IpFamily::from_address(target.address));
            SocketAddr::new(if port.is_loopback { Ipv4Addr::LOCALHOST.into() } else { all }, port.published_port)
        })
    });
    own.chain(of_mesh).map(|address| (NamespaceId::Host, address.ip(), Some(address.port()))).collect()
}

/// Returns this node's tunnel endpoint, or `None` if there are no tunnels or its address is not known yet.
pub(crate) fn local_vxlan_endpoint(
    desired: &DesiredState,
    host_properties: &HostNetworkProperties<'_>,
) -> Option<VxlanEndpoint> {
    let ids: Vec<TunnelId> = desired.cluster.networks.iter().filter_map(network_tunnel_id).collect();
    let address = host_properties.source.or(desired.cluster.data_path_address)?;
    // If another VXLAN link on the host uses the same VNI, the kernel rejects skep's link, and the other link must keep
    // working.
    let own = ids.iter().filter(|id| !host_properties.foreign_tunnels.values().any(|foreign| foreign == *id));
    (!ids.is_empty()).then(|| VxlanEndpoint {
        address,
        is_translated: host_properties.underlay.is_none_or(|underlay| underlay.is_translated),
        ports: ids.iter().map(|id| id.port).collect(),
        vnis: own.map(|id| id.vni).collect(),
        peers: desired.tunnel_peers(),
    })
}

pub(crate) fn network_tunnel_id(network: &DesiredNetwork) -> Option<TunnelId> {
    match network.kind {
        NetworkKind::Overlay { vni, vxlan_port } | NetworkKind::Mesh { vni, vxlan_port } => {
            Some(TunnelId { vni, port: vxlan_port })
        }
        NetworkKind::Bridge { .. } | NetworkKind::Direct { .. } => None,
    }
}

fn tunnel_id_if_encrypted(network: &DesiredNetwork) -> Option<TunnelId> {
    match network.kind {
        NetworkKind::Overlay { vni, vxlan_port } if network.encrypted => Some(TunnelId { vni, port: vxlan_port }),
        NetworkKind::Overlay { .. }
        | NetworkKind::Bridge { .. }
        | NetworkKind::Direct { .. }
        | NetworkKind::Mesh { .. } => None,
    }
}

fn endpoints_with_published_ports(desired: &DesiredState) -> impl Iterator<Item = &DesiredEndpoint> {
    desired.local.endpoints.iter().filter(|endpoint| !endpoint.ports.is_empty())
}

/// Computes the desired kernel state of only the container network `namespaces`, and of the bridge ports that connect
/// them. The nftables rules of other namespaces are not included.
pub fn compute_container_kernel_state(
    desired: &DesiredState,
    host_properties: &HostNetworkProperties<'_>,
    namespaces: &BTreeSet<PathBuf>,
) -> DesiredKernelState {
    let mut wanted = DesiredKernelState::default();
    for endpoint in desired.local.endpoints.iter().filter(|endpoint| namespaces.contains(&endpoint.netns)) {
        if let Some(network) = desired.network(&endpoint.network) {
            add_endpoint(desired, endpoint, network, host_properties, &mut wanted);
        }
    }
    remove_isolated_default_routes(desired, &mut wanted);
    wanted
}

/// Removes the default route of containers whose networks are all internal, so that their outgoing connections fail
/// immediately instead of timing out.
fn remove_isolated_default_routes(desired: &DesiredState, wanted: &mut DesiredKernelState) {
    let ids = internal_network_isolation::endpoints_without_default_route(desired);
    for endpoint in desired.local.endpoints.iter().filter(|endpoint| ids.contains(&endpoint.id)) {
        if let Some(container) = wanted.namespaces.get_mut(&NamespaceId::Container(endpoint.netns.clone())) {
            container.routes.clear();
        }
    }
}

fn add_bridge(network: &DesiredNetwork, bridge: &str, wanted: &mut DesiredKernelState) {
    let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
    host.links.insert(bridge.to_owned(), bridge_link_config(network));
    for address in gateway_addresses(network) {
        host.addresses.insert((bridge.to_owned(), address));
        match IpFamily::from_address(address.addr()) {
            IpFamily::V4 => host.sysctls.insert(FORWARDING_IPV4.into(), "1".into()),
            IpFamily::V6 => {
                add_link_ipv6_sysctls(bridge, host);
                host.loopback_routes.insert(bridge.to_owned());
                host.sysctls.insert(FORWARDING_IPV6.into(), "1".into())
            }
        };
    }
    host.sysctls.insert(format!("net/ipv4/conf/{bridge}/route_localnet"), "1".into());
    add_link_hardening_sysctls(bridge, host);
}

/// Disables ICMP redirects, source routing and IPv6 autoconfiguration on a link that faces containers. This is needed
/// even on networks without IPv6, because a new link inherits the host's defaults, which may accept router
/// advertisements.
fn add_link_hardening_sysctls(link: &str, netns: &mut DesiredNamespace) {
    for key in ["accept_redirects", "accept_source_route"] {
        netns.optional_sysctls.insert(format!("net/ipv4/conf/{link}/{key}"), "0".into());
    }
    disable_ipv6_autoconf(link, netns);
}

/// Disables IPv6 router advertisements, redirects and autoconfiguration on a link, because skep assigns all routers and
/// addresses.
fn disable_ipv6_autoconf(link: &str, netns: &mut DesiredNamespace) {
    for key in ["accept_ra", "accept_redirects", "autoconf"] {
        netns.optional_sysctls.insert(format!("net/ipv6/conf/{link}/{key}"), "0".into());
    }
}

/// Adds the IPv6 sysctls for a link that skep creates.
fn add_link_ipv6_sysctls(link: &str, netns: &mut DesiredNamespace) {
    disable_ipv6_autoconf(link, netns);
    // Disable duplicate address detection: during the second or two it takes, the link cannot send neighbour
    // solicitations.
    for key in ["accept_dad", "dad_transmits"] {
        netns.optional_sysctls.insert(format!("net/ipv6/conf/{link}/{key}"), "0".into());
    }
}

fn bridge_link_config(network: &DesiredNetwork) -> LinkConfig {
    let gateway = network.subnets.iter().find_map(|subnet| subnet.gateway);
    let mac = gateway.map_or([0x02, 0x42, 0, 0, 0, 1], mac_from_ip);
    LinkConfig {
        kind: LinkKind::Bridge { mac },
        mtu: if network.mtu == 0 { BRIDGE_MTU } else { network.mtu },
        alias: link_alias("network", network.id.as_str()),
        port: None,
    }
}

fn network_mtu(desired: &DesiredState, network: &DesiredNetwork, host_properties: &HostNetworkProperties<'_>) -> u32 {
    match (network.mtu, &network.kind) {
        (0, NetworkKind::Bridge { .. }) => BRIDGE_MTU,
        // Inherit the parent link's MTU.
        (0, NetworkKind::Direct { .. }) => 0,
        (_, NetworkKind::Overlay { .. } | NetworkKind::Mesh { .. }) => {
            tunnel_mtu(desired, network, host_properties.underlay)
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

fn preexisting_link_config() -> LinkConfig {
    LinkConfig { kind: LinkKind::Existing, mtu: 0, alias: String::new(), port: None }
}

fn add_endpoint(
    desired: &DesiredState,
    endpoint: &DesiredEndpoint,
    network: &DesiredNetwork,
    host_properties: &HostNetworkProperties<'_>,
    wanted: &mut DesiredKernelState,
) {
    // With `br_netfilter`, skep's rules already isolate containers. Isolating the bridge ports too would block one
    // container from another's published port, because the kernel bridges that traffic directly.
    let isolate = !host_properties.bridges_are_filtered;
    let (netns, bridge, isolated) = match &network.kind {
        NetworkKind::Bridge { bridge, inter_container, .. } => {
            (NamespaceId::Host, bridge.clone(), !inter_container && isolate)
        }
        NetworkKind::Overlay { .. } => (NamespaceId::Overlay(network.id.clone()), OVERLAY_BRIDGE.to_owned(), false),
        NetworkKind::Direct { parent, mode } => {
            let container = wanted.namespaces.entry(NamespaceId::Container(endpoint.netns.clone())).or_default();
            let kind = LinkKind::Direct { parent: parent.clone(), mode: *mode, mac: endpoint.mac };
            add_container_link(desired, endpoint, network, kind, host_properties, container);
            return;
        }
        NetworkKind::Mesh { .. } => {
            wanted.impossible.push(format!("endpoint {}: network {} takes no containers", endpoint.id, network.name));
            return;
        }
    };
    let port =
        VethPeerConfig { namespace: endpoint.netns.clone(), interface: endpoint.interface.clone(), mac: endpoint.mac };
    let link = LinkConfig {
        kind: LinkKind::Port(port),
        mtu: network_mtu(desired, network, host_properties),
        alias: link_alias("endpoint", endpoint.id.as_str()),
        // Hairpin mode, because a published port may lead a container back to itself.
        port: Some(BridgePort { bridge, hairpin: true, isolated, learning: true }),
    };
    wanted.namespaces.entry(netns).or_default().links.insert(host_veth_name(endpoint), link);
    let container = wanted.namespaces.entry(NamespaceId::Container(endpoint.netns.clone())).or_default();
    add_container_link(
        desired,
        endpoint,
        network,
        LinkKind::VethPeer { mac: endpoint.mac },
        host_properties,
        container,
    );
}

fn add_container_link(
    desired: &DesiredState,
    endpoint: &DesiredEndpoint,
    network: &DesiredNetwork,
    kind: LinkKind,
    host_properties: &HostNetworkProperties<'_>,
    container: &mut DesiredNamespace,
) {
    container.links.insert(LOOPBACK.into(), preexisting_link_config());
    let attachment =
        LinkConfig { kind, mtu: network_mtu(desired, network, host_properties), alias: String::new(), port: None };
    container.links.insert(endpoint.interface.clone(), attachment);
    container.addresses.extend(endpoint.addresses.iter().map(|address| (endpoint.interface.clone(), *address)));
    if first_address_in_family(&endpoint.addresses, IpFamily::V6).is_some() {
        add_link_ipv6_sysctls(&endpoint.interface, container);
    } else {
        // Otherwise any neighbour could give the container an IPv6 address and a default route.
        let key = format!("net/ipv6/conf/{}/disable_ipv6", endpoint.interface);
        container.initial_sysctls.insert(key, "1".into());
    }
    container.sysctls.extend(endpoint.sysctls.clone());
    if endpoint.default_route && !network.internal {
        for gateway in network.subnets.iter().filter_map(|subnet| subnet.gateway) {
            if first_address_in_family(&endpoint.addresses, IpFamily::from_address(gateway)).is_some() {
                container.routes.insert(DefaultRoute { interface: endpoint.interface.clone(), gateway });
            }
        }
    }
    let port = desired.resolver_ports.get(&endpoint.netns).filter(|_| desired.needs_dns_resolver(&endpoint.netns));
    let is_foreign = desired.local.resolvers.get(&endpoint.netns).is_some_and(|resolver| resolver.is_foreign);
    container.table = port.map(|port| match is_foreign {
        true => rules::dns_redirect::build_dnat_redirect_table(*port),
        false => {
            let table = rules::dns_redirect::build_stateless_redirect_table(*port);
            rules::dns_redirect::with_exits(table, &crate::exits::exits_of(desired, &endpoint.netns))
        }
    });
}
