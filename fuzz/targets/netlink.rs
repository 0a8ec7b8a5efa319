//! Fuzzes the parsers of netlink responses.

#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_netd::ipvs::netlink_messages;
use skep_netd::kernel::netlink::Response;
use skep_netd::kernel::{ip_address, link_dump, fdb_and_neighbours, policy_routing, route, xfrm};
use skep_netd::nft::rule_comparison;
use skep_netd::nlattr::{attribute_list, attributes};
use std::collections::BTreeMap;

fuzz_target!(|input: (u16, &[u8], &[u8])| {
    let (message_type, body, other) = input;
    let _ = (attribute_list(body), attributes(body, 4));
    let responses = [Response { message_type, body: body.to_vec() }, Response { message_type, body: other.to_vec() }];
    let _ = (link_dump::link_index(&responses[0]), link_dump::read(&responses));
    let _ = (xfrm::association_of(&responses[0]), xfrm::policy_of(&responses[0]));
    let _ = (ip_address::read(&responses), policy_routing::read_rules(&responses));
    let name = "eth0".to_owned();
    let links = BTreeMap::from([(2, &name)]);
    let _ = (fdb_and_neighbours::read(&responses, &links), route::read(&responses, &links));
    if let Some((service, _)) = netlink_messages::decode_service(body) {
        let _ = netlink_messages::decode_destination(other, service);
    }
    let _ = netlink_messages::decode_timeouts(body);
    let _ = rule_comparison::covers(body, other);
});
