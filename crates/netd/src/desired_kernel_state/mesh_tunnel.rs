//! The routing mesh's path between nodes: a VXLAN tunnel in the host namespace.
//!
//! Each node has an IP address on this tunnel, called its *hop* address. These addresses lie outside every range that
//! networks use, because the ingress network's subnet often overlaps the hosts' own.
//!
//! The node that receives a connection DNATs it to the hop address of a node with a task, and keeps the client's source
//! address. The task's node stores the number of the forwarding node as the connection's conntrack zone. Replies get a
//! firewall mark with that number, which selects a routing table that leads back through the tunnel.

use super::{HostNetworkProperties, network_mtu, tunnel_link_config, tunnel_source};
use crate::desired_state::DesiredState;
use crate::kernel_state::{
    DesiredKernelState, DesiredNamespace, FORWARDING_IPV4, FORWARDING_IPV6, ForwardingEntry, IPV6_MTU_MIN, MAIN_TABLE,
    MESH_TUNNEL, NamespaceId, PolicyRoutingRule, PolicyRuleAction, PolicyTableRoute, VxlanConfig,
};
use crate::link_paths::ActiveLink;
use crate::nft::expression::IpFamily;
use crate::routing_mesh::{
    MARK, MARK_MASK, MARK_PREFIX_MASK, MeshPeer, RoutingMesh, node_number_to_mesh_address, own_mesh_addresses,
};
use skep_model::network::mac_from_ip;
use std::collections::BTreeSet;

const TABLE: u32 = 79_460_000;
/// The usual priority of the rules for the nodes. The rules that jump past them take the one before and the one after.
const PRIORITY: u32 = 981;
/// No earlier rule leaves three priorities between itself and the kernel's own, which has 0.
const FOREIGN_PRIORITY_MIN: u32 = 4;

pub(super) fn add_mesh_tunnel(
    desired: &DesiredState,
    mesh: &RoutingMesh<'_>,
    host_properties: &HostNetworkProperties<'_>,
    wanted: &mut DesiredKernelState,
) {
    let local = tunnel_source(desired, host_properties);
    let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
    let tunnel =
        VxlanConfig { vni: mesh.vni, port: mesh.port, local, mac: Some(mac_from_ip(mesh.own)), encrypted: false };
    // Clients on the internet may never hear that a packet was too large, so their segments must fit every path.
    let narrowest = desired.active_link().map_or(u32::MAX, ActiveLink::narrowest_tunnel_mtu);
    let mtu = network_mtu(desired, mesh.network, host_properties).min(narrowest).max(IPV6_MTU_MIN);
    let link = tunnel_link_config(mesh.network, tunnel, mtu);
    host.links.insert(MESH_TUNNEL.into(), link);
    let families = host_properties.enabled_ip_families();
    host.addresses.extend(own_mesh_addresses(mesh.number, families).map(|net| (MESH_TUNNEL.to_owned(), net)));
    host.sysctls.insert(FORWARDING_IPV4.into(), "1".into());
    if host_properties.has_ipv6 {
        super::add_link_ipv6_sysctls(MESH_TUNNEL, host);
        host.loopback_routes.insert(MESH_TUNNEL.into());
        host.sysctls.insert(FORWARDING_IPV6.into(), "1".into());
    }
    for (key, value) in [
        // Loose reverse path filtering: client addresses arrive through the tunnel although their routes point
        // elsewhere.
        ("rp_filter", "2"),
        ("src_valid_mark", if mesh.marks_requests { "1" } else { "0" }),
        // The host's own connections to its loopback may lead into the tunnel.
        ("route_localnet", "1"),
        ("send_redirects", "0"),
    ] {
        host.sysctls.insert(format!("net/ipv4/conf/{MESH_TUNNEL}/{key}"), value.into());
    }
    let priority = choose_priority(host_properties.foreign_rule_priorities);
    if priority > 0 {
        families.iter().for_each(|family| add_rules_skipping_mesh_routing(host, *family, priority));
    }
    add_rule_for_reverse_path_filter(host, priority);
    for peer in &mesh.peers {
        let node = desired.tunnel_destination(peer.node);
        if local.is_some_and(|local| local.is_ipv4() != node.is_ipv4()) {
            let reason = "is not reached from this one: their addresses are of different families";
            wanted.impossible.push(format!("node {} {reason}", peer.node));
            continue;
        }
        let link = || MESH_TUNNEL.to_owned();
        host.forwarding.insert(ForwardingEntry::Tunnel { link: link(), mac: peer.mac, node });
        families.iter().for_each(|family| add_mesh_peer(host, peer, *family, priority));
    }
}

/// Stays ahead of other programs' rules, which would take the replies elsewhere. A VPN such as wg-quick names no priority,
/// and so gets ahead of whichever rule is first when it starts. Where no room is left, the rules share the priority 0 of
/// the kernel's own, and come after that.
fn choose_priority(foreign: &BTreeSet<u32>) -> u32 {
    match foreign.range(1..).next() {
        Some(first) if *first < FOREIGN_PRIORITY_MIN => 0,
        first => first.map_or(PRIORITY, |first| PRIORITY.min(first - 2)),
    }
}

/// Returns the priority of rules that follow those for the nodes.
pub(super) fn choose_last_priority(foreign: &BTreeSet<u32>) -> u32 {
    match choose_priority(foreign) {
        0 => 0,
        priority => priority + 1,
    }
}

/// Adds policy routing rules that make packets without a routing mesh firewall mark jump past the mesh's routing rules.
/// This saves time, because the mesh has one such rule per node.
fn add_rules_skipping_mesh_routing(host: &mut DesiredNamespace, family: IpFamily, priority: u32) {
    let end = priority + 1;
    let rule = |priority, mark, mask, action| PolicyRoutingRule {
        mark,
        mask,
        ..PolicyRoutingRule::new(family, priority, action)
    };
    host.policy_rules.insert(rule(priority - 1, MARK, MARK_PREFIX_MASK, PolicyRuleAction::OthersGoto(end)));
    host.policy_rules.insert(rule(end, 0, 0, PolicyRuleAction::Nothing));
}

/// With `src_valid_mark`, which wg-quick sets, the reverse path filter looks up a reply's source with the reply's mark, as
/// if it came from the tunnel. The mesh's own table would make it drop the reply.
fn add_rule_for_reverse_path_filter(host: &mut DesiredNamespace, priority: u32) {
    host.policy_rules.insert(PolicyRoutingRule {
        mark: MARK,
        mask: MARK_PREFIX_MASK,
        input: Some(MESH_TUNNEL.into()),
        ..PolicyRoutingRule::new(IpFamily::V4, priority.saturating_sub(1), PolicyRuleAction::Table(MAIN_TABLE))
    });
}

fn add_mesh_peer(host: &mut DesiredNamespace, peer: &MeshPeer, family: IpFamily, priority: u32) {
    let link = || MESH_TUNNEL.to_owned();
    let gateway = node_number_to_mesh_address(family, peer.number);
    host.forwarding.insert(ForwardingEntry::Neighbour { link: link(), address: gateway, mac: peer.mac });
    let table = TABLE + u32::from(peer.number);
    host.table_routes.insert(PolicyTableRoute { table, interface: link(), gateway });
    host.policy_rules.insert(PolicyRoutingRule {
        mark: peer.reply_fwmark(),
        mask: MARK_MASK,
        ..PolicyRoutingRule::new(family, priority, PolicyRuleAction::Table(table))
    });
}
