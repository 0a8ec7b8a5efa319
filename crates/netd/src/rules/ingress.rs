//! The routing mesh's part of the host's table: load-balances published ports across local and remote tasks, and routes
//! replies back through the tunnel.
//!
//! Connections from the tunnel are told apart by the node that they entered through, because a client may use one
//! source port through several nodes. If two such connections reach one task, it sees another source port for the
//! second.

use super::backend_map::BackendMap;
use super::{PRIORITY_LAST, PRIORITY_MANGLE, PRIORITY_RAW, address_port_key, protocol_number, protocol_port_key};
use crate::ingress_port::{ForwardTarget, IngressPort};
use crate::kernel_state::MESH_TUNNEL;
use crate::nft::expression::{
    CT_ESTABLISHED, CT_RELATED, CT_STATUS_DNAT, IpFamily, PROTOCOL_TCP, Rule, Verdict, ip_to_bytes,
};
use crate::nft::table::{
    Chain, HOOK_INPUT, HOOK_OUTPUT, HOOK_POSTROUTING, HOOK_PREROUTING, Set, SetDataType, SetElementValue, SetKind,
    Table,
};
use crate::probe_frames::PROBE_SOURCE_PORT;
use crate::routing_mesh::{MARK_MASK, RoutingMesh};
use std::net::{IpAddr, Ipv4Addr};

/// Priority of the input chain that sends RSTs: after packets are marked for IPVS, and before the host's filter rules,
/// which might drop them silently.
const PRIORITY_RESET: i32 = PRIORITY_MANGLE + 20;

const INGRESS: &str = "ingress";
const INGRESS_HERE: &str = "ingress_here";
const LOOPBACK: &str = "ingress_loopback";
const LOOPBACK_PORTS: &str = "ingress_loopback_ports";
const INGRESS_PORTS: &str = "ingress_ports";
/// Name of the nftables map that gives each routing mesh node a conntrack zone. It must not be `mesh_zones`, because
/// skep versions before 0.4 leave behind a map of that name that `nft` lists in a form that it cannot load again.
const ZONES: &str = "mesh_node_zones";
const REPLIES: &str = "mesh_replies";
/// The conntrack mark by which skep versions before 0.4 route replies back through the routing mesh tunnel. Its low 16
/// bits hold the number of the node that forwarded the connection.
const CONNECTION_MARK_BEFORE_0_4: u32 = 0x7946_0000;

/// Adds the maps and load-balancing chains for all ingress ports.
pub(super) fn add_ingress_ports(ports: &[IngressPort], table: &mut Table) {
    let key = SetDataType::PROTOCOL.concat(SetDataType::PORT);
    let mut everywhere = Set::new(key, SetKind::VerdictMap);
    let mut here = Set::new(key, SetKind::VerdictMap);
    let mut reserved = Set::new(key, SetKind::Set);
    let mut loopback = Set::new(key, SetKind::VerdictMap);
    let mut loopback_ports = Set::new(key, SetKind::Set);
    for port in ports {
        let key = protocol_port_key(port.protocol, port.published_port);
        if port.is_loopback {
            loopback_ports.elements.insert(key.clone(), SetElementValue::None);
        } else if !port.is_foreign {
            reserved.elements.insert(key.clone(), SetElementValue::None);
        }
        let name = format!("ingress_{}_{}", port.protocol.as_str(), port.published_port);
        if let Some(verdict) = add_load_balancing_chain(&name, port, &port.everywhere, table) {
            let map = if port.is_loopback { &mut loopback } else { &mut everywhere };
            map.elements.insert(key.clone(), verdict);
        }
        // A segment whose NAT entry was deleted must be rejected, and not be sent to the lost node again.
        if let Some(chain) = table.chains.get_mut(&name).filter(|_| port.all_unreachable) {
            chain.rules.insert(0, Rule::new().is_tcp_without_syn().with_verdict(&Verdict::Accept));
        }
        if let Some(verdict) = add_load_balancing_chain(&format!("{name}_here"), port, &port.here, table) {
            here.elements.insert(key, verdict);
        }
    }
    table.sets.insert(INGRESS.into(), everywhere);
    table.sets.insert(INGRESS_HERE.into(), here);
    table.sets.insert(INGRESS_PORTS.into(), reserved);
    table.sets.insert(LOOPBACK.into(), loopback);
    table.sets.insert(LOOPBACK_PORTS.into(), loopback_ports);
}

/// Adds a chain that load-balances connections across the targets of the packet's address family, and returns the
/// verdict that jumps to it. Returns `None` if there are no targets.
fn add_load_balancing_chain(
    chain: &str,
    port: &IngressPort,
    targets: &[ForwardTarget],
    table: &mut Table,
) -> Option<SetElementValue> {
    let mut rules = Vec::new();
    for (family, ending) in [(IpFamily::V4, ""), (IpFamily::V6, "_ipv6")] {
        let own = targets.iter().filter(|target| IpFamily::from_address(target.address) == family).copied().collect();
        let Some(spread) = BackendMap::from_backends(own, port.by_source) else { continue };
        let map = format!("{chain}_backends{ending}");
        let mut backends =
            Set::new(SetDataType::INDEX, SetKind::Map(SetDataType::ip_address(family).concat(SetDataType::PORT)));
        backends.elements = spread.to_nft_map_elements(|target| address_port_key(target.address, target.port));
        table.sets.insert(map.clone(), backends);
        // nft only loads a port translation that follows a protocol match.
        let rule = Rule::new().family_is(family).protocol_is(protocol_number(port.protocol));
        rules.push(spread.load_backend_index(rule, family).lookup_in_map(&map).destination_nat(family, true));
    }
    if rules.is_empty() {
        return None;
    }
    table.chains.insert(chain.to_owned(), Chain::new_regular(rules));
    Some(SetElementValue::Verdict(Verdict::Jump(chain.to_owned())))
}

/// Returns the rule that load-balances connections to ingress ports on this host's addresses. It is for connections
/// from clients, not for those that another node forwarded through the routing mesh tunnel.
pub(super) fn ingress_load_balancing_rule() -> Rule {
    Rule::new().destination_is_local().load_protocol(0).load_destination_port(1).apply_verdict_map(INGRESS)
}

/// Returns the output rule that load-balances this host's connections to loopback ports. Other loopback addresses are
/// left to programs such as systemd-resolved, and netd relays ::1 to this one.
pub(super) fn loopback_load_balancing_rule() -> Rule {
    let to_localhost = Rule::new().destination_in(IpAddr::from(Ipv4Addr::LOCALHOST).into());
    to_localhost.load_protocol(0).load_destination_port(1).apply_verdict_map(LOOPBACK)
}

/// Returns the forward rule that keeps containers and neighbours from a loopback port at another node's tunnel address.
pub(super) fn loopback_forward_filter_rule() -> Rule {
    match_loopback_ports(Rule::new().oif_is(MESH_TUNNEL)).with_verdict(&Verdict::Drop)
}

fn match_loopback_ports(rule: Rule) -> Rule {
    rule.load_protocol(0).load_destination_port(1).in_set(LOOPBACK_PORTS)
}

/// Returns the prerouting rules for connections that another node forwarded through the routing mesh tunnel. They send
/// such a connection to a task on this node, and never on to a third node.
pub(super) fn prerouting_rules() -> Vec<Rule> {
    let from_tunnel = || Rule::new().iif_is(MESH_TUNNEL);
    vec![
        from_tunnel().load_protocol(0).load_destination_port(1).apply_verdict_map(INGRESS_HERE),
        from_tunnel().with_verdict(&Verdict::Accept),
    ]
}

/// Returns the input chain's rules that reject routing mesh packets which were not forwarded to a task, such as those
/// for an ingress port without a backend.
///
/// Without these rules, the packets would reach the socket with which netd reserves the port, and the client would
/// hang. Packets from the mesh tunnel are accepted only if they are replies to this host's own connections.
pub(super) fn input_rules(mesh: bool, marked: bool) -> Vec<Rule> {
    let reserved = || Rule::new().load_protocol(0).load_destination_port(1).in_set(INGRESS_PORTS);
    let mut rules: Vec<Rule> = marked.then(super::ipvs_fwmarks::accept_marked_packets_rule).into_iter().collect();
    rules.extend([reserved().protocol_is(PROTOCOL_TCP).reject_tcp_reset(), reserved().reject_port_unreachable()]);
    if mesh {
        let responses = CT_ESTABLISHED | CT_RELATED;
        rules.push(Rule::new().iif_is(MESH_TUNNEL).ct_state_any(responses).with_verdict(&Verdict::Accept));
        rules.push(match_loopback_ports(Rule::new().iif_is(MESH_TUNNEL)).protocol_is(PROTOCOL_TCP).reject_tcp_reset());
        rules.push(Rule::new().iif_is(MESH_TUNNEL).with_verdict(&Verdict::Drop));
    }
    rules
}

/// Returns the forward rule that stops other nodes from using this node as a router for arbitrary packets through the
/// routing mesh tunnel.
pub(super) fn tunnel_forward_filter_rule() -> Rule {
    Rule::new().iif_is(MESH_TUNNEL).with_verdict(&Verdict::Drop)
}

/// Adds the chains that handle connections arriving through the routing mesh tunnel, and their replies. Replies must
/// return to the node that forwarded the connection, so that node's number is stored as the connection's conntrack
/// zone. The conntrack mark is not used for this, which leaves it free for the host's own rules.
pub(super) fn add_mesh_tunnel_chains(mesh: &RoutingMesh<'_>, marked: bool, table: &mut Table) {
    let mut zones = Set::new(SetDataType::MAC, SetKind::Map(SetDataType::ZONE));
    let mut replies = Set::new(SetDataType::ZONE, SetKind::VerdictMap);
    let mut nodes = [IpFamily::V4, IpFamily::V6].map(|family| Set::new(SetDataType::ip_address(family), SetKind::Set));
    for peer in &mesh.peers {
        let zone = peer.number.to_ne_bytes().to_vec();
        zones.elements.insert(peer.mac.to_vec(), SetElementValue::Data(zone.clone()));
        // A map value can only replace the whole mark, so each node gets a rule that sets only some bits.
        let chain = format!("mesh_reply_{}", peer.number);
        table
            .chains
            .insert(chain.clone(), Chain::new_regular(vec![Rule::new().set_mark_bits(peer.reply_fwmark(), MARK_MASK)]));
        replies.elements.insert(zone, SetElementValue::Verdict(Verdict::Goto(chain)));
    }
    for node in &mesh.node_addresses {
        let [v4, v6] = &mut nodes;
        let set = if node.is_ipv4() { v4 } else { v6 };
        set.elements.insert(ip_to_bytes(*node), SetElementValue::None);
    }
    table.sets.insert(REPLIES.into(), replies);
    table.sets.insert(ZONES.into(), zones);
    for (family, set) in [IpFamily::V4, IpFamily::V6].into_iter().zip(nodes) {
        table.sets.insert(mesh_nodes_set_name(family).into(), set);
    }
    let mark_reply = |rule: Rule| vec![rule.ct_direction_is_reply().load_ct_original_zone().apply_verdict_map(REPLIES)];
    // A client may use the same source port for connections through several nodes, so each node gets its own zone.
    let apart = Rule::new().iif_is(MESH_TUNNEL).load_ethernet_source().lookup_in_map(ZONES).set_ct_original_zone();
    // Probes and their responses are invalid to conntrack, and the host's firewall would drop and log them. netd has
    // already read a response from the link.
    let response = match_tcp_from_mesh_tunnel().destination_port_is(PROBE_SOURCE_PORT).with_verdict(&Verdict::Drop);
    let raw = vec![response, match_tcp_from_mesh_tunnel().source_port_is(PROBE_SOURCE_PORT).notrack(), apart];
    let mut incoming = mark_reply(Rule::new().iif_is_not(MESH_TUNNEL));
    if mesh.marks_requests {
        let request = Rule::new().iif_is(MESH_TUNNEL).family_is(IpFamily::V4).ct_direction_is_original();
        incoming.push(request.load_ct_original_zone().apply_verdict_map(REPLIES));
    }
    let chains = [
        ("mesh_zone", Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_RAW, raw)),
        ("mesh_reset", Chain::new_base("filter", HOOK_INPUT, PRIORITY_RESET, tcp_reset_rules(marked))),
        ("mesh_in", Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_LAST, incoming)),
        // Rejections are generated locally, so they pass the output hook.
        ("mesh_own", Chain::new_base("route", HOOK_OUTPUT, PRIORITY_LAST, mark_reply(Rule::new()))),
        ("mesh_out", Chain::new_base("filter", HOOK_POSTROUTING, PRIORITY_LAST, tunnel_egress_rules(mesh.forced_mss))),
    ];
    table.chains.extend(chains.map(|(name, chain)| (name.to_owned(), chain)));
}

fn match_tcp_from_mesh_tunnel() -> Rule {
    Rule::new().iif_is(MESH_TUNNEL).protocol_is(PROTOCOL_TCP)
}

/// Returns the rules that answer two kinds of TCP segment with a RST: reachability probes from other nodes, and
/// segments of a connection to an ingress port whose conntrack entry was deleted. `marked` says whether IPVS balances
/// the ingress ports.
fn tcp_reset_rules(marked: bool) -> Vec<Rule> {
    let mut rules = vec![match_tcp_from_mesh_tunnel().source_port_is(PROBE_SOURCE_PORT).reject_tcp_reset()];
    rules.extend(marked.then(super::ipvs_fwmarks::accept_marked_packets_rule));
    let to_ingress_port = Rule::new().load_protocol(0).load_destination_port(1).in_set(INGRESS_PORTS);
    rules.push(to_ingress_port.is_tcp_without_syn().reject_tcp_reset());
    rules
}

/// Adds rules that set the conntrack mark of connections from the routing mesh tunnel the way skep versions before 0.4
/// expect, so that these connections survive a downgrade.
pub(super) fn add_backward_compatible_connmark_rules(mesh: &RoutingMesh<'_>, table: &mut Table) {
    const MACS: &str = "mesh_stations";
    let mut macs = Set::new(SetDataType::MAC, SetKind::Map(SetDataType::MARK));
    for peer in &mesh.peers {
        let mark = CONNECTION_MARK_BEFORE_0_4 | u32::from(peer.number);
        macs.elements.insert(peer.mac.to_vec(), SetElementValue::Data(mark.to_ne_bytes().to_vec()));
    }
    table.sets.insert(MACS.into(), macs);
    let from_client = Rule::new().iif_is(MESH_TUNNEL).ct_direction_is_original();
    let rule = from_client.load_ethernet_source().lookup_in_map(MACS).set_connection_mark();
    table.chains.insert("mesh_downgrade".into(), Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_LAST, vec![rule]));
}

/// Returns the last rules for packets entering the routing mesh tunnel, which clamp the TCP MSS and clear the firewall
/// mark. If the mark were kept, the encapsulating VXLAN packet would inherit it and be routed into the tunnel again.
fn tunnel_egress_rules(forced_mss: Option<u16>) -> Vec<Rule> {
    let into_tunnel = || Rule::new().oif_is(MESH_TUNNEL);
    let clamp = forced_mss.map_or_else(|| into_tunnel().clamp_mss(), |mss| into_tunnel().clamp_mss_to(mss));
    vec![clamp, into_tunnel().load_immediate(0, &[0; 4]).set_mark()]
}

/// Returns the rules that masquerade connections entering the routing mesh tunnel if their source is a loopback address
/// or another node's address. A connection from another node could be load-balanced back to that node, which would drop
/// packets with its own source address as spoofed. `marked` says whether IPVS balances the ingress ports.
pub(super) fn postrouting_rules(marked: bool) -> Vec<Rule> {
    let from_node = |family: IpFamily| {
        Rule::new().oif_is(MESH_TUNNEL).family_is(family).source_in_set(family, mesh_nodes_set_name(family))
    };
    let from_loopback = |net| Rule::new().source_in(net).oif_is(MESH_TUNNEL).masquerade();
    let families = [IpFamily::V4, IpFamily::V6];
    let translated = families.map(|family| from_node(family).ct_status_any(CT_STATUS_DNAT).masquerade());
    let mut rules: Vec<Rule> =
        translated.into_iter().chain(super::loopback_subnets::loopback_ranges().map(from_loopback)).collect();
    if marked {
        rules
            .extend(families.map(|family| super::ipvs_fwmarks::match_ipvs_connections(from_node(family)).masquerade()));
    }
    rules
}

pub(super) fn mesh_nodes_set_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "mesh_nodes4",
        IpFamily::V6 => "mesh_nodes6",
    }
}
