//! Fuzzes the parsers of netlink responses.

#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_netd::ipvs::netlink_messages;
use skep_netd::kernel::netlink::NetlinkResponse;
use skep_netd::kernel::{fdb_and_neighbours, ip_address, link_dump, policy_routing, route, xfrm};
use skep_netd::nft::rule_comparison;
use skep_netd::nlattr::{parse_attribute_list, parse_attribute_map};
use std::collections::BTreeMap;

fuzz_target!(|input: (u16, &[u8], &[u8])| {
    let (message_type, body, other) = input;
    let _ = (parse_attribute_list(body), parse_attribute_map(body, 4));
    let responses =
        [NetlinkResponse { message_type, body: body.to_vec() }, NetlinkResponse { message_type, body: other.to_vec() }];
    let _ = (link_dump::link_index(&responses[0]), link_dump::parse_link_dump(&responses));
    let _ = (xfrm::parse_security_association(&responses[0]), xfrm::parse_policy(&responses[0]));
    let _ = (ip_address::parse_address_dump(&responses), policy_routing::parse_rule_dump(&responses));
    let name = "eth0".to_owned();
    let links = BTreeMap::from([(2, &name)]);
    let _ = (fdb_and_neighbours::parse_static_entries(&responses, &links), route::parse_route_dump(&responses, &links));
    if let Some((service, _)) = netlink_messages::decode_service(body) {
        let _ = netlink_messages::decode_destination(other, service);
    }
    let _ = netlink_messages::decode_timeouts(body);
    let _ = rule_comparison::dump_matches_sent_rule(body, other);
});
