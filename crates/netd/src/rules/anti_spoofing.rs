//! Anti-spoofing on an overlay's bridge: a task may send only from its own MAC and IP addresses. Forged frames are
//! dropped and counted.

use super::PRIORITY_BRIDGE_FILTER;
use crate::nft::bridge_expressions::{PROTOCOL_ARP, PROTOCOL_IPV4, PROTOCOL_IPV6};
use crate::nft::expression::{Family, PROTOCOL_ICMPV6, Rule, Verdict, interface_name, octets};
use crate::nft::table::{Chain, DataType, HOOK_PREROUTING, Set, SetKind, Table, Value};
use crate::plan::OVERLAY_TUNNEL;
use crate::plan::port_name;
use ipnet::{IpNet, Ipv6Net};
use skep_model::netstate::DesiredEndpoint;
use std::net::Ipv6Addr;

/// The ICMPv6 type of a router advertisement (RFC 4861).
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

const CHAIN: &str = "from_tasks";
const MACS: &str = "stations";

/// Builds the anti-spoofing bridge table of one overlay for its local endpoints.
pub fn table<'a>(endpoints: impl Iterator<Item = &'a DesiredEndpoint>) -> Table {
    let mut macs = Set::new(DataType::INTERFACE.and(DataType::PADDED_MAC), SetKind::Set);
    let mut addresses = [Family::V4, Family::V6]
        .map(|family| Set::new(DataType::INTERFACE.and(DataType::address(family)), SetKind::Set));
    for endpoint in endpoints {
        let port = interface_name(&port_name(endpoint));
        macs.elements.insert([port.as_slice(), &endpoint.mac, &[0, 0]].concat(), Value::None);
        for address in endpoint.addresses.iter().map(IpNet::addr) {
            let [v4, v6] = &mut addresses;
            let set = if address.is_ipv4() { v4 } else { v6 };
            set.elements.insert([port.as_slice(), &octets(address)].concat(), Value::None);
        }
    }
    let mut table = Table::default();
    table.sets.insert(MACS.into(), macs);
    for (family, set) in [Family::V4, Family::V6].into_iter().zip(addresses) {
        table.sets.insert(addresses_set(family).into(), set);
    }
    table
        .chains
        .insert(CHAIN.into(), Chain::at("filter", HOOK_PREROUTING, PRIORITY_BRIDGE_FILTER, anti_spoofing_rules()));
    table
}

/// Returns the number of dropped frames, from the counters of a table read from the kernel.
pub fn dropped(table: &Table) -> u64 {
    let rules = table.chains.get(CHAIN).map_or(&[][..], |chain| &chain.rules);
    rules.iter().filter_map(Rule::counted).map(|counted| counted.packets).sum()
}

fn anti_spoofing_rules() -> Vec<Rule> {
    let drop_matching = |rule: Rule| rule.counter().verdict(&Verdict::Drop);
    let of = |protocol| Rule::new().frame_is(protocol);
    let discovery = |kind| of(PROTOCOL_IPV6).protocol_is(PROTOCOL_ICMPV6).icmp_type_is(kind);
    let in_net = |net: Ipv6Net| Rule::new().frame_is(PROTOCOL_IPV6).frame_source_in(net.into());
    let unspecified = Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 128);
    let link_local = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);
    vec![
        // Other nodes have already checked their own tasks' frames.
        Rule::new().iif_is(OVERLAY_TUNNEL).verdict(&Verdict::Accept),
        drop_matching(Rule::new().load_iif_name(0).load_source_mac(4).not_in_set(MACS)),
        drop_matching(
            of(PROTOCOL_IPV4).load_iif_name(0).load_source(Family::V4, 4).not_in_set(addresses_set(Family::V4)),
        ),
        // Accept IPv4 early: it is most of the traffic and need not pass the remaining rules.
        of(PROTOCOL_IPV4).verdict(&Verdict::Accept),
        drop_matching(of(PROTOCOL_ARP).load_iif_name(0).load_arp_sender(4).not_in_set(addresses_set(Family::V4))),
        // Neighbour advertisements are checked like ARP. Only a router may send router advertisements and redirects.
        drop_matching(discovery(ROUTER_ADVERTISEMENT)),
        drop_matching(discovery(REDIRECT)),
        discovery(NEIGHBOUR_ADVERTISEMENT).advertises_in(link_local.into()).verdict(&Verdict::Accept),
        drop_matching(
            discovery(NEIGHBOUR_ADVERTISEMENT)
                .load_iif_name(0)
                .load_advertised_address(4)
                .not_in_set(addresses_set(Family::V6)),
        ),
        // The kernel uses these source addresses on every link.
        in_net(unspecified).verdict(&Verdict::Accept),
        in_net(link_local).verdict(&Verdict::Accept),
        drop_matching(
            of(PROTOCOL_IPV6).load_iif_name(0).load_source(Family::V6, 4).not_in_set(addresses_set(Family::V6)),
        ),
        of(PROTOCOL_ARP).verdict(&Verdict::Accept),
        of(PROTOCOL_IPV6).verdict(&Verdict::Accept),
        // Drop VLAN-tagged frames and other protocols, whose contents would go unchecked.
        drop_matching(Rule::new()),
    ]
}

fn addresses_set(family: Family) -> &'static str {
    match family {
        Family::V4 => "addresses4",
        Family::V6 => "addresses6",
    }
}
