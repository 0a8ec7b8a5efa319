//! Anti-spoofing on an overlay's bridge: a task may send only from its own MAC and IP addresses. Forged frames are
//! dropped and counted.

use super::PRIORITY_BRIDGE_FILTER;
use crate::kernel_state::OVERLAY_TUNNEL;
use crate::kernel_state::host_veth_name;
use crate::nft::bridge_expressions::{PROTOCOL_ARP, PROTOCOL_IPV4, PROTOCOL_IPV6};
use crate::nft::expression::{IpFamily, PROTOCOL_ICMPV6, Rule, Verdict, encode_interface_name, ip_to_bytes};
use crate::nft::table::{Chain, HOOK_PREROUTING, Set, SetDataType, SetElementValue, SetKind, Table};
use crate::probe_frames::NOTICE_ETHER_TYPE;
use ipnet::{IpNet, Ipv6Net};
use skep_model::network_state::DesiredEndpoint;
use std::net::Ipv6Addr;

/// The ICMPv6 type of a router advertisement (RFC 4861).
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

const CHAIN: &str = "from_tasks";
const MSS_CHAIN: &str = "narrow_paths";
const MACS: &str = "stations";

/// Builds the anti-spoofing bridge table of one overlay for its local endpoints.
pub fn build_anti_spoofing_table<'a>(endpoints: impl Iterator<Item = &'a DesiredEndpoint>) -> Table {
    let mut macs = Set::new(SetDataType::INTERFACE.concat(SetDataType::PADDED_MAC), SetKind::Set);
    let mut addresses = [IpFamily::V4, IpFamily::V6]
        .map(|family| Set::new(SetDataType::INTERFACE.concat(SetDataType::ip_address(family)), SetKind::Set));
    for endpoint in endpoints {
        let port = encode_interface_name(&host_veth_name(endpoint));
        macs.elements.insert([port.as_slice(), &endpoint.mac, &[0, 0]].concat(), SetElementValue::None);
        for address in endpoint.addresses.iter().map(IpNet::addr) {
            let [v4, v6] = &mut addresses;
            let set = if address.is_ipv4() { v4 } else { v6 };
            set.elements.insert([port.as_slice(), &ip_to_bytes(address)].concat(), SetElementValue::None);
        }
    }
    let mut table = Table::default();
    table.sets.insert(MACS.into(), macs);
    for (family, set) in [IpFamily::V4, IpFamily::V6].into_iter().zip(addresses) {
        table.sets.insert(address_set_name(family).into(), set);
    }
    table.chains.insert(
        CHAIN.into(),
        Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_BRIDGE_FILTER, anti_spoofing_rules()),
    );
    table
}

/// Makes the bridge's only table also lower the MSS of all TCP connections.
pub fn add_mss_limit(table: &mut Table, mss: u16) {
    let rules = vec![Rule::new().clamp_mss_to(mss)];
    table.chains.insert(MSS_CHAIN.into(), Chain::new_base("filter", HOOK_PREROUTING, PRIORITY_BRIDGE_FILTER, rules));
}

/// Gives a table that was built for other endpoints the limit of the `present` one.
pub fn keep_mss_limit(table: &mut Table, present: &Table) {
    table.chains.extend(present.chains.get(MSS_CHAIN).map(|chain| (MSS_CHAIN.to_owned(), chain.clone())));
}

/// Returns the number of dropped frames, from the counters of a table read from the kernel.
pub fn dropped_frame_count(table: &Table) -> u64 {
    let rules = table.chains.get(CHAIN).map_or(&[][..], |chain| &chain.rules);
    rules.iter().filter_map(Rule::counter_values).map(|counted| counted.packets).sum()
}

fn anti_spoofing_rules() -> Vec<Rule> {
    let drop_matching = |rule: Rule| rule.with_counter().with_verdict(&Verdict::Drop);
    let of = |protocol| Rule::new().ether_type_is(protocol);
    let discovery = |kind| of(PROTOCOL_IPV6).protocol_is(PROTOCOL_ICMPV6).icmp_type_is(kind);
    let in_net = |net: Ipv6Net| Rule::new().ether_type_is(PROTOCOL_IPV6).ipv6_source_in(net.into());
    let unspecified = Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 128);
    let link_local = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);
    vec![
        // netd has already read these from the tunnel. The bridge would count them as dropped packets.
        of(NOTICE_ETHER_TYPE).iif_is(OVERLAY_TUNNEL).with_verdict(&Verdict::Drop),
        // Other nodes have already checked their own tasks' frames.
        Rule::new().iif_is(OVERLAY_TUNNEL).with_verdict(&Verdict::Accept),
        drop_matching(Rule::new().load_iif_name(0).load_source_mac(4).not_in_set(MACS)),
        drop_matching(
            of(PROTOCOL_IPV4)
                .load_iif_name(0)
                .load_source_ip_into(IpFamily::V4, 4)
                .not_in_set(address_set_name(IpFamily::V4)),
        ),
        // Accept IPv4 early: it is most of the traffic and need not pass the remaining rules.
        of(PROTOCOL_IPV4).with_verdict(&Verdict::Accept),
        drop_matching(of(PROTOCOL_ARP).load_iif_name(0).load_arp_sender(4).not_in_set(address_set_name(IpFamily::V4))),
        // Neighbour advertisements are checked like ARP. Only a router may send router advertisements and redirects.
        drop_matching(discovery(ROUTER_ADVERTISEMENT)),
        drop_matching(discovery(REDIRECT)),
        discovery(NEIGHBOUR_ADVERTISEMENT).neighbour_advert_target_in(link_local.into()).with_verdict(&Verdict::Accept),
        drop_matching(
            discovery(NEIGHBOUR_ADVERTISEMENT)
                .load_iif_name(0)
                .load_neighbour_advert_target(4)
                .not_in_set(address_set_name(IpFamily::V6)),
        ),
        // The kernel uses these source addresses on every link.
        in_net(unspecified).with_verdict(&Verdict::Accept),
        in_net(link_local).with_verdict(&Verdict::Accept),
        drop_matching(
            of(PROTOCOL_IPV6)
                .load_iif_name(0)
                .load_source_ip_into(IpFamily::V6, 4)
                .not_in_set(address_set_name(IpFamily::V6)),
        ),
        of(PROTOCOL_ARP).with_verdict(&Verdict::Accept),
        of(PROTOCOL_IPV6).with_verdict(&Verdict::Accept),
        // Drop VLAN-tagged frames and other protocols, whose contents would go unchecked.
        drop_matching(Rule::new()),
    ]
}

fn address_set_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "addresses4",
        IpFamily::V6 => "addresses6",
    }
}
