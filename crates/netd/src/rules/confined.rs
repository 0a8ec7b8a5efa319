//! Rules for confined endpoints, which may reply to connections but not open them: see [`crate::confinement`].
//!
//! The host's table identifies such a container by its MAC address, and a bridge table binds that address to the
//! container's bridge port.

use super::PRIORITY_BRIDGE_FILTER;
use crate::confinement::ConfinedEndpoint;
use crate::nft::bridge_expressions::{PROTOCOL_ARP, PROTOCOL_IPV4, PROTOCOL_IPV6};
use crate::nft::expression::{Family, PROTOCOL_ICMPV6, Rule, Verdict, interface_name, octets};
use crate::nft::table::{Chain, DataType, HOOK_PREROUTING, Set, SetKind, Table, Value};
use crate::plan::port_name;
use ipnet::{IpNet, Ipv6Net};
use std::net::Ipv6Addr;

const CONFINED: &str = "confined";
const REPLIES_ONLY: &str = "replies_only";
const PORTS: &str = "ports";
const MACS: &str = "stations";
const ADDRESSES: [(Family, &str); 2] = [(Family::V4, "addresses4"), (Family::V6, "addresses6")];
/// ICMPv6 types of neighbour solicitation and advertisement (RFC 4861).
const NEIGHBOUR_DISCOVERY: [u8; 2] = [135, 136];

/// Adds to the host's table the set and chain that keep the `confined` endpoints from opening connections. Returns the
/// rule to put in the table's input and forward chains.
pub(super) fn add(confined: &[ConfinedEndpoint<'_>], table: &mut Table) -> Option<Rule> {
    if confined.is_empty() {
        return None;
    }
    table.sets.insert(
        CONFINED.into(),
        interface_mac_set(confined.iter().map(|one| (one.bridge.to_owned(), one.endpoint.mac))),
    );
    let mut rules = vec![Rule::new().is_reply().verdict(&Verdict::Accept)];
    // Neighbour discovery belongs to no connection. It may reach the host, but is not forwarded.
    rules.extend(NEIGHBOUR_DISCOVERY.map(|kind| {
        let discovery = Rule::new().family_is(Family::V6).protocol_is(PROTOCOL_ICMPV6).icmp_type_is(kind);
        discovery.has_no_oif().verdict(&Verdict::Accept)
    }));
    rules.push(Rule::new().verdict(&Verdict::Drop));
    table.chains.insert(REPLIES_ONLY.into(), Chain::plain(rules));
    let from_confined = Rule::new().iif_is_ethernet().load_iif_name(0).load_source_mac(4).in_set(CONFINED);
    Some(from_confined.verdict(&Verdict::Goto(REPLIES_ONLY.into())))
}

/// Builds the host's nftables bridge table, which drops frames that the `confined` endpoints send from a forged MAC
/// address. The rules that keep these endpoints from opening connections match on the MAC address, so forging it would
/// evade them.
pub fn guard(confined: &[ConfinedEndpoint<'_>]) -> Option<Table> {
    if confined.is_empty() {
        return None;
    }
    let endpoints = || confined.iter().map(|one| (port_name(one.endpoint), one.endpoint));
    let mut table = Table::default();
    let mut ports = Set::new(DataType::INTERFACE, SetKind::Set);
    ports.elements.extend(endpoints().map(|(port, _)| (interface_name(&port).to_vec(), Value::None)));
    table.sets.insert(PORTS.into(), ports);
    table.sets.insert(MACS.into(), interface_mac_set(endpoints().map(|(port, endpoint)| (port, endpoint.mac))));
    for (family, name) in ADDRESSES {
        let mut set = Set::new(DataType::INTERFACE.and(DataType::address(family)), SetKind::Set);
        for (port, endpoint) in endpoints() {
            let own = endpoint.addresses.iter().map(IpNet::addr).filter(|address| Family::of(*address) == family);
            let keys = own.map(|address| [interface_name(&port).as_slice(), &octets(address)].concat());
            set.elements.extend(keys.map(|key| (key, Value::None)));
        }
        table.sets.insert(name.into(), set);
    }
    let chain = Chain::at("filter", HOOK_PREROUTING, PRIORITY_BRIDGE_FILTER, guard_rules());
    table.chains.insert("from_confined".into(), chain);
    Some(table)
}

fn guard_rules() -> Vec<Rule> {
    let accept = |rule: Rule| rule.verdict(&Verdict::Accept);
    let of = |protocol| Rule::new().frame_is(protocol);
    let [(_, v4), (_, v6)] = ADDRESSES;
    let link_local = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);
    vec![
        accept(Rule::new().load_iif_name(0).not_in_set(PORTS)),
        Rule::new().load_iif_name(0).load_source_mac(4).not_in_set(MACS).verdict(&Verdict::Drop),
        accept(of(PROTOCOL_IPV4).load_iif_name(0).load_source(Family::V4, 4).in_set(v4)),
        accept(of(PROTOCOL_ARP).load_iif_name(0).load_arp_sender(4).in_set(v4)),
        accept(of(PROTOCOL_IPV6).load_iif_name(0).load_source(Family::V6, 4).in_set(v6)),
        accept(of(PROTOCOL_IPV6).frame_source_in(link_local.into())),
        Rule::new().verdict(&Verdict::Drop),
    ]
}

/// Returns a set of (interface name, MAC address) pairs.
fn interface_mac_set(pairs: impl Iterator<Item = (String, [u8; 6])>) -> Set {
    let mut set = Set::new(DataType::INTERFACE.and(DataType::PADDED_MAC), SetKind::Set);
    let keys = pairs.map(|(link, mac)| [interface_name(&link).as_slice(), &mac, &[0, 0]].concat());
    set.elements.extend(keys.map(|key| (key, Value::None)));
    set
}
