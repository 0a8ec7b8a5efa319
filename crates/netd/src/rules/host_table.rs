//! The host's nftables table: bridge isolation, masquerading, published ports and ingress.
//!
//! The few per-network rules change only when networks do. Per-container state is held in map elements, so the cost of
//! connecting a container does not depend on the number of containers.

use super::asymmetric_routing::{self, AsymmetricRoutes};
use super::host_forwarding_filter::{self, PreexistingForwardingLinks};
use super::loopback_subnets::{ipv4_loopback_range, loopback_ranges};
use super::vxlan_traffic::VxlanEndpoint;
use super::{
    BRIDGES, PRIORITY_DESTINATION_NAT, PRIORITY_FILTER, PRIORITY_RAW, PRIORITY_SOURCE_NAT, address_port_key,
    egress_blocking, encrypted_tunnels, first_address_in_family, ingress, ipvs_fwmarks, protocol_port_key,
};
use crate::ingress_port::IngressPort;
use crate::internal_network_isolation::EgressBlockedEndpoint;
use crate::kernel_state::MESH_TUNNEL;
use crate::link_paths::ActiveLink;
use crate::nft::expression::{
    CT_ESTABLISHED, CT_RELATED, CT_STATUS_DNAT, IpFamily, Rule, Verdict, encode_interface_name, ip_to_bytes,
};
use crate::nft::table::{
    Chain, HOOK_FORWARD, HOOK_INPUT, HOOK_OUTPUT, HOOK_POSTROUTING, HOOK_PREROUTING, Set, SetDataType, SetElementValue,
    SetKind, Table,
};
use crate::routing_mesh::RoutingMesh;
use crate::wireguard::LINK_DEVICE;
use skep_model::network_state::bridge_names::DEFAULT_BRIDGE;
use skep_model::network_state::{DesiredEndpoint, DesiredNetwork, DesiredPortForward, NetworkKind};
use std::collections::{BTreeMap, BTreeSet};

const OPEN_BRIDGES: &str = "open_bridges";
const INTERNAL: &str = "internal";
const PUBLISH: &str = "publish";

/// The inputs for building the host's table, other than networks and endpoints.
pub struct HostTableInputs<'a> {
    pub ingress: &'a [IngressPort],
    /// This node's view of the routing mesh; `None` if the node is not part of it.
    pub mesh: Option<&'a RoutingMesh<'a>>,
    /// This node's tunnel endpoint; `None` if there are no overlays or the local address is not known yet.
    pub tunnels: Option<VxlanEndpoint>,
    /// Tunnels whose packets are encrypted.
    pub encrypted: Vec<encrypted_tunnels::TunnelId>,
    pub has_ipsec: bool,
    pub link: Option<ActiveLink<'a>>,
    /// Whether IPVS load-balances the ingress ports.
    pub marked: bool,
    pub routed: PreexistingForwardingLinks<'a>,
    pub docker_bridges: &'a BTreeSet<String>,
    pub confined: &'a [EgressBlockedEndpoint<'a>],
    /// Whether to add the rules that let open routing mesh connections survive a downgrade to a skep version before
    /// 0.4.
    pub prepares_downgrade: bool,
    /// Client subnets whose replies would be routed through the wrong container interface.
    pub asymmetric_routes: AsymmetricRoutes,
    /// Whether connections to published ports on `::1` go through the user-space proxy instead of DNAT. This is needed
    /// when `br_netfilter` is enabled. That module undoes the NAT of a container's reply while the packet is still on
    /// the bridge, so the kernel looks for `::1` as a neighbour on that bridge and the reply is lost.
    pub relays_loopback_ipv6: bool,
}

/// Builds the host's nftables table, or returns `None` if no rules are needed.
pub fn build_host_table<'a>(
    networks: impl Iterator<Item = &'a DesiredNetwork>,
    published: impl Iterator<Item = &'a DesiredEndpoint>,
    facts: &HostTableInputs<'_>,
) -> Option<Table> {
    let bridges: Vec<BridgeNetwork<'_>> = networks.filter_map(BridgeNetwork::from_network).collect();
    let is_on_swarm =
        facts.link.is_some() || facts.mesh.is_some() || facts.tunnels.is_some() || !facts.encrypted.is_empty();
    if bridges.is_empty() && facts.ingress.is_empty() && !is_on_swarm {
        return None;
    }
    let mut table = Table::default();
    add_bridge_sets(&bridges, &mut table);
    add_published_ports(published, &mut table);
    ingress::add_ingress_ports(facts.ingress, &mut table);
    if facts.marked {
        ipvs_fwmarks::add_fwmark_rules(facts.ingress, &mut table);
    }
    if let Some(tunnels) = &facts.tunnels {
        tunnels.add_nft_sets_and_chain(&mut table);
    }
    add_base_chains(&bridges, facts, &mut table);
    if let Some(mesh) = facts.mesh {
        ingress::add_mesh_tunnel_chains(mesh, facts.marked, &mut table);
        if facts.prepares_downgrade {
            ingress::add_backward_compatible_connmark_rules(mesh, &mut table);
        }
    }
    encrypted_tunnels::add_encryption_rules(&facts.encrypted, facts.has_ipsec, &mut table);
    if let Some(link) = facts.link {
        super::node_link::add_link_chains(link, &mut table);
    }
    Some(table)
}

/// Returns the number of tunnel packets dropped because they did not come from a swarm node. It sums all of the table's
/// counters, since only those drop rules have any.
pub fn dropped_tunnel_packet_count(table: &Table) -> u64 {
    let rules = table.chains.values().flat_map(|chain| &chain.rules);
    rules.filter_map(Rule::counter_values).map(|counted| counted.packets).sum()
}

struct BridgeNetwork<'a> {
    name: &'a str,
    inter_container: bool,
    masquerade: bool,
    network: &'a DesiredNetwork,
}

impl<'a> BridgeNetwork<'a> {
    fn from_network(network: &'a DesiredNetwork) -> Option<Self> {
        match &network.kind {
            NetworkKind::Bridge { bridge, inter_container, masquerade } => {
                Some(Self { name: bridge, inter_container: *inter_container, masquerade: *masquerade, network })
            }
            NetworkKind::Overlay { .. } | NetworkKind::Mesh { .. } | NetworkKind::Direct { .. } => None,
        }
    }
}

fn add_bridge_sets(bridges: &[BridgeNetwork<'_>], table: &mut Table) {
    let names = |keep: &dyn Fn(&BridgeNetwork<'_>) -> bool| {
        let mut set = Set::new(SetDataType::INTERFACE, SetKind::Set);
        for bridge in bridges.iter().filter(|bridge| keep(bridge)) {
            set.elements.insert(encode_interface_name(bridge.name).to_vec(), SetElementValue::None);
        }
        set
    };
    table.sets.insert(BRIDGES.into(), names(&|_| true));
    table.sets.insert(INTERNAL.into(), names(&|bridge| bridge.network.internal));
    let mut open = Set::new(SetDataType::INTERFACE.concat(SetDataType::INTERFACE), SetKind::Set);
    for bridge in bridges.iter().filter(|bridge| bridge.inter_container) {
        open.elements.insert(encode_interface_name(bridge.name).repeat(2), SetElementValue::None);
    }
    table.sets.insert(OPEN_BRIDGES.into(), open);
}

fn port_map_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "published4",
        IpFamily::V6 => "published6",
    }
}

fn published_ip_and_port_map_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "published_at4",
        IpFamily::V6 => "published_at6",
    }
}

fn add_published_ports<'a>(endpoints: impl Iterator<Item = &'a DesiredEndpoint>, table: &mut Table) {
    for family in [IpFamily::V4, IpFamily::V6] {
        let target = SetKind::Map(SetDataType::ip_address(family).concat(SetDataType::PORT));
        let key = SetDataType::PROTOCOL.concat(SetDataType::PORT);
        table.sets.insert(port_map_name(family).into(), Set::new(key, target));
        let key = SetDataType::ip_address(family).concat(SetDataType::PROTOCOL).concat(SetDataType::PORT);
        table.sets.insert(published_ip_and_port_map_name(family).into(), Set::new(key, target));
    }
    for endpoint in endpoints {
        for port in endpoint.ports.iter().filter(|port| !port.relayed) {
            for family in [IpFamily::V4, IpFamily::V6] {
                if let Some((map, key, value)) = published_port_map_element(endpoint, port, family)
                    && let Some(set) = table.sets.get_mut(map)
                {
                    set.elements.insert(key, value);
                }
            }
        }
    }
}

/// Returns the map name, key and value for a published port in one address family. A specific host address is matched
/// exactly, never widened to all addresses.
fn published_port_map_element(
    endpoint: &DesiredEndpoint,
    port: &DesiredPortForward,
    family: IpFamily,
) -> Option<(&'static str, Vec<u8>, SetElementValue)> {
    let value = SetElementValue::Data(address_port_key(
        first_address_in_family(&endpoint.addresses, family)?,
        port.container_port,
    ));
    let any = protocol_port_key(port.protocol, port.host_port);
    match port.host_ip {
        None => Some((port_map_name(family), any, value)),
        Some(address) if IpFamily::from_address(address) != family => None,
        Some(address) if address.is_unspecified() => Some((port_map_name(family), any, value)),
        Some(address) => {
            let mut key = ip_to_bytes(address);
            key.extend_from_slice(&any);
            Some((published_ip_and_port_map_name(family), key, value))
        }
    }
}

fn add_base_chains(bridges: &[BridgeNetwork<'_>], facts: &HostTableInputs<'_>, table: &mut Table) {
    let mesh = facts.mesh.is_some();
    let marked = facts.marked;
    let jump = || Rule::new().destination_is_local().with_verdict(&Verdict::Jump(PUBLISH.into()));
    let mut prerouting = if mesh { ingress::prerouting_rules() } else { Vec::new() };
    // A neighbour can address a packet to 127.0.0.1. The kernel drops it, unless it is translated first.
    prerouting.push(Rule::new().destination_in(ipv4_loopback_range()).with_verdict(&Verdict::Accept));
    prerouting.push(jump());
    let to_relay = || Rule::new().destination_in(loopback_ranges()[1]).with_verdict(&Verdict::Accept);
    let mut output: Vec<Rule> = facts.relays_loopback_ipv6.then(to_relay).into_iter().collect();
    output.push(jump());
    output.push(ingress::loopback_load_balancing_rule());
    let mut publish = published_port_dnat_rules();
    // With IPVS, only locally originated traffic uses this rule; incoming traffic is left for IPVS.
    if marked { &mut output } else { &mut publish }.push(ingress::ingress_load_balancing_rule());
    let tunnels = facts.tunnels.iter();
    let confined = egress_blocking::add_egress_blocking_rules(facts.confined, table);
    let input = tunnels.clone().flat_map(VxlanEndpoint::input_rules).chain(confined.clone());
    let input = input.chain(ingress::input_rules(mesh, marked)).collect();
    let forward = confined.into_iter().chain(forward_rules(bridges, facts, table)).collect();
    let raw = rules_dropping_packets_to_loopback(facts)
        .into_iter()
        .chain(tunnels.clone().flat_map(VxlanEndpoint::raw_prerouting_rules))
        .collect();
    let raw_output = tunnels.flat_map(VxlanEndpoint::output_rules).collect();
    let mut postrouting = asymmetric_routing::add_masquerade_sets(&facts.asymmetric_routes, BRIDGES, marked, table);
    postrouting.extend(postrouting_rules(bridges, mesh, marked));
    let chains: BTreeMap<&str, Chain> = [
        (PUBLISH, Chain::new_regular(publish)),
        ("raw", Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_RAW, raw)),
        ("raw_output", Chain::new_base("filter", HOOK_OUTPUT, PRIORITY_RAW, raw_output)),
        ("prerouting", Chain::new_base("nat", HOOK_PREROUTING, PRIORITY_DESTINATION_NAT, prerouting)),
        ("output", Chain::new_base("nat", HOOK_OUTPUT, PRIORITY_DESTINATION_NAT, output)),
        ("input", Chain::new_base("filter", HOOK_INPUT, PRIORITY_FILTER, input)),
        ("forward", Chain::new_base("filter", HOOK_FORWARD, PRIORITY_FILTER, forward)),
        ("postrouting", Chain::new_base("nat", HOOK_POSTROUTING, PRIORITY_SOURCE_NAT, postrouting)),
    ]
    .into();
    table.chains.extend(chains.into_iter().map(|(name, chain)| (name.to_owned(), chain)));
}

/// Returns rules that drop packets from skep's links to loopback addresses, which `route_localnet` would otherwise let
/// a container reach.
fn rules_dropping_packets_to_loopback(facts: &HostTableInputs<'_>) -> Vec<Rule> {
    let to_loopback = || Rule::new().destination_in(ipv4_loopback_range());
    let mut rules = vec![to_loopback().load_iif_name(0).in_set(BRIDGES), to_loopback().iif_is(MESH_TUNNEL)];
    // Docker may have adopted this bridge from skep, with that setting.
    rules.extend(facts.docker_bridges.get(DEFAULT_BRIDGE).map(|link| to_loopback().iif_is(link)));
    rules.into_iter().map(|rule| rule.with_verdict(&Verdict::Drop)).collect()
}

fn published_port_dnat_rules() -> Vec<Rule> {
    let translate = |family: IpFamily| {
        let words = family.address_len_in_words();
        let exact = Rule::new()
            .family_is(family)
            .load_destination_address(family, 0)
            .load_protocol(words)
            .load_destination_port(words + 1)
            .lookup_in_map(published_ip_and_port_map_name(family))
            .destination_nat(family, true);
        let any = Rule::new()
            .family_is(family)
            .load_protocol(0)
            .load_destination_port(1)
            .lookup_in_map(port_map_name(family))
            .destination_nat(family, true);
        [exact, any]
    };
    [IpFamily::V4, IpFamily::V6].into_iter().flat_map(translate).collect()
}

fn forward_rules(bridges: &[BridgeNetwork<'_>], facts: &HostTableInputs<'_>, table: &mut Table) -> Vec<Rule> {
    let mut rules = vec![
        Rule::new().ct_state_any(CT_ESTABLISHED | CT_RELATED).with_verdict(&Verdict::Accept),
        Rule::new().load_iif_name(0).load_oif_name(4).in_set(OPEN_BRIDGES).with_verdict(&Verdict::Accept),
    ];
    let families = [IpFamily::V4, IpFamily::V6].into_iter().filter(|_| facts.mesh.is_some());
    let mesh_nodes: Vec<_> = families.map(|family| (family, ingress::mesh_nodes_set_name(family))).collect();
    rules.extend(facts.tunnels.iter().flat_map(|tunnels| tunnels.forward_rules(&mesh_nodes)));
    rules.extend([
        Rule::new().load_iif_name(0).in_set(INTERNAL).with_verdict(&Verdict::Drop),
        Rule::new().load_oif_name(0).in_set(INTERNAL).with_verdict(&Verdict::Drop),
        Rule::new().ct_status_any(CT_STATUS_DNAT).with_verdict(&Verdict::Accept),
        ingress::loopback_forward_filter_rule(),
        // Only published ports and replies may enter a bridge. This keeps other bridges and the outside from a
        // container's other ports, and separates containers when inter-container traffic is off.
        Rule::new().load_oif_name(0).in_set(BRIDGES).with_verdict(&Verdict::Drop),
    ]);
    // Docker's own rules decide where its containers may connect.
    rules.extend(facts.docker_bridges.iter().map(|link| Rule::new().iif_is(link).with_verdict(&Verdict::Accept)));
    let ours: Vec<&str> = bridges.iter().map(|bridge| bridge.name).chain([MESH_TUNNEL, LINK_DEVICE]).collect();
    rules.extend(host_forwarding_filter::add_rules_blocking_host_routing(&facts.routed, &ours, table));
    if facts.mesh.is_some() {
        rules.push(ingress::tunnel_forward_filter_rule());
    }
    rules
}

fn postrouting_rules(bridges: &[BridgeNetwork<'_>], mesh: bool, marked: bool) -> Vec<Rule> {
    let of_loopback = |net| Rule::new().source_in(net).load_oif_name(0).in_set(BRIDGES).masquerade();
    let mut rules: Vec<Rule> = loopback_ranges().map(of_loopback).into();
    if mesh {
        rules.extend(ingress::postrouting_rules(marked));
    }
    // With `br_netfilter`, frames on other programs' bridges pass here too, and their addresses may overlap skep's
    // subnets.
    let in_foreign_bridge = Rule::new().oif_is_bridge().load_oif_name(0).not_in_set(BRIDGES).has_no_iif();
    rules.push(in_foreign_bridge.source_is_not_local().with_verdict(&Verdict::Accept));
    for bridge in bridges {
        for subnet in &bridge.network.subnets {
            // Hairpin NAT: when a container reaches its own bridge through a published port, the reply must return the
            // same way.
            let comes_back = || Rule::new().source_in(subnet.net).oif_is(bridge.name);
            rules.push(comes_back().ct_status_any(CT_STATUS_DNAT).masquerade());
            rules.extend(marked.then(|| ipvs_fwmarks::match_ipvs_connections(comes_back()).masquerade()));
            if bridge.masquerade && !bridge.network.internal {
                rules.push(Rule::new().source_in(subnet.net).oif_is_not(bridge.name).masquerade());
            }
        }
    }
    rules
}
