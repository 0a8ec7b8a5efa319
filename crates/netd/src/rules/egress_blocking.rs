//! nftables rules that let a container with only internal networks reply to connections on `docker_gwbridge`, but not
//! open any; see [`crate::internal_network_isolation`].
//!
//! skep's table on the host identifies such a container by its MAC address. A bridge table ties that address to the
//! container's bridge port, so that the container cannot use another.

use super::PRIORITY_BRIDGE_FILTER;
use crate::internal_network_isolation::EgressBlockedEndpoint;
use crate::kernel_state::host_veth_name;
use crate::nft::bridge_expressions::{PROTOCOL_ARP, PROTOCOL_IPV4, PROTOCOL_IPV6};
use crate::nft::expression::{IpFamily, PROTOCOL_ICMPV6, Rule, Verdict, encode_interface_name, ip_to_bytes};
use crate::nft::table::{Chain, HOOK_PREROUTING, Set, SetDataType, SetElementValue, SetKind, Table};
use ipnet::{IpNet, Ipv6Net};
use std::net::Ipv6Addr;

const CONFINED: &str = "confined";
const REPLIES_ONLY: &str = "replies_only";
const PORTS: &str = "ports";
const MACS: &str = "stations";
const ADDRESSES: [(IpFamily, &str); 2] = [(IpFamily::V4, "addresses4"), (IpFamily::V6, "addresses6")];
/// ICMPv6 types of neighbour solicitation and advertisement (RFC 4861).
const NEIGHBOUR_DISCOVERY: [u8; 2] = [135, 136];

/// Adds to the host's nftables table the set and chain that stop the `confined` endpoints, whose containers have only
/// internal networks, from opening connections. Returns the rule to put in the table's input and forward chains.
pub(super) fn add_egress_blocking_rules(confined: &[EgressBlockedEndpoint<'_>], table: &mut Table) -> Option<Rule> {
    if confined.is_empty() {
        return None;
    }
    table.sets.insert(
        CONFINED.into(),
        build_interface_and_mac_set(confined.iter().map(|one| (one.bridge.to_owned(), one.endpoint.mac))),
    );
    let mut rules = vec![Rule::new().ct_direction_is_reply().with_verdict(&Verdict::Accept)];
    // Neighbour discovery belongs to no connection. It may reach the host, but is not forwarded.
    rules.extend(NEIGHBOUR_DISCOVERY.map(|kind| {
        let discovery = Rule::new().family_is(IpFamily::V6).protocol_is(PROTOCOL_ICMPV6).icmp_type_is(kind);
        discovery.has_no_oif().with_verdict(&Verdict::Accept)
    }));
    rules.push(Rule::new().with_verdict(&Verdict::Drop));
    table.chains.insert(REPLIES_ONLY.into(), Chain::new_regular(rules));
    let from_confined = Rule::new().iif_is_ethernet().load_iif_name(0).load_source_mac(4).in_set(CONFINED);
    Some(from_confined.with_verdict(&Verdict::Goto(REPLIES_ONLY.into())))
}

/// Builds the host's nftables bridge table, which drops frames that the `confined` endpoints send from a forged MAC
/// address. The rules that keep these endpoints from opening connections match on the MAC address, so forging it would
/// evade them.
pub fn build_mac_anti_spoofing_table(confined: &[EgressBlockedEndpoint<'_>]) -> Option<Table> {
    if confined.is_empty() {
        return None;
    }
    let endpoints = || confined.iter().map(|one| (host_veth_name(one.endpoint), one.endpoint));
    let mut table = Table::default();
    let mut ports = Set::new(SetDataType::INTERFACE, SetKind::Set);
    ports.elements.extend(endpoints().map(|(port, _)| (encode_interface_name(&port).to_vec(), SetElementValue::None)));
    table.sets.insert(PORTS.into(), ports);
    table
        .sets
        .insert(MACS.into(), build_interface_and_mac_set(endpoints().map(|(port, endpoint)| (port, endpoint.mac))));
    for (family, name) in ADDRESSES {
        let mut set = Set::new(SetDataType::INTERFACE.concat(SetDataType::ip_address(family)), SetKind::Set);
        for (port, endpoint) in endpoints() {
            let own =
                endpoint.addresses.iter().map(IpNet::addr).filter(|address| IpFamily::from_address(*address) == family);
            let keys = own.map(|address| [encode_interface_name(&port).as_slice(), &ip_to_bytes(address)].concat());
            set.elements.extend(keys.map(|key| (key, SetElementValue::None)));
        }
        table.sets.insert(name.into(), set);
    }
    let chain = Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_BRIDGE_FILTER, mac_anti_spoofing_rules());
    table.chains.insert("from_confined".into(), chain);
    Some(table)
}

fn mac_anti_spoofing_rules() -> Vec<Rule> {
    let accept = |rule: Rule| rule.with_verdict(&Verdict::Accept);
    let of = |protocol| Rule::new().ether_type_is(protocol);
    let [(_, v4), (_, v6)] = ADDRESSES;
    let link_local = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);
    vec![
        accept(Rule::new().load_iif_name(0).not_in_set(PORTS)),
        Rule::new().load_iif_name(0).load_source_mac(4).not_in_set(MACS).with_verdict(&Verdict::Drop),
        accept(of(PROTOCOL_IPV4).load_iif_name(0).load_source_ip_into(IpFamily::V4, 4).in_set(v4)),
        accept(of(PROTOCOL_ARP).load_iif_name(0).load_arp_sender(4).in_set(v4)),
        accept(of(PROTOCOL_IPV6).load_iif_name(0).load_source_ip_into(IpFamily::V6, 4).in_set(v6)),
        accept(of(PROTOCOL_IPV6).ipv6_source_in(link_local.into())),
        Rule::new().with_verdict(&Verdict::Drop),
    ]
}

/// Returns a set of (interface name, MAC address) pairs.
fn build_interface_and_mac_set(pairs: impl Iterator<Item = (String, [u8; 6])>) -> Set {
    let mut set = Set::new(SetDataType::INTERFACE.concat(SetDataType::PADDED_MAC), SetKind::Set);
    let keys = pairs.map(|(link, mac)| [encode_interface_name(&link).as_slice(), &mac, &[0, 0]].concat());
    set.elements.extend(keys.map(|key| (key, SetElementValue::None)));
    set
}
