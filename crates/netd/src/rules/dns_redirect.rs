//! The nftables table of a container's namespace. It redirects DNS traffic for the embedded resolver's address to the
//! port that netd listens on, so port 53 stays free for the container.
//!
//! Both ends are on loopback, so statelessly rewriting the port in each direction is enough. NAT would make the kernel
//! track all of the container's other traffic too, at a cost for every packet.

use super::{PRIORITY_DESTINATION_NAT, PRIORITY_RAW};
use crate::exits::Exit;
use crate::nft::expression::{IpFamily, PROTOCOL_ICMP, PROTOCOL_TCP, PROTOCOL_UDP, Rule, Verdict};
use crate::nft::table::{Chain, HOOK_OUTPUT, Table};
use ipnet::{IpNet, Ipv4Net};
use std::net::Ipv4Addr;

/// The address of the embedded DNS resolver inside containers.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const PORT: u16 = 53;
const DESTINATION_UNREACHABLE: u8 = 3;

/// Builds a container's nftables table that redirects DNS queries to the embedded resolver's `port` with DNAT. Unlike
/// the stateless variant, it turns on connection tracking in the container.
pub fn build_dnat_redirect_table(port: u16) -> Table {
    let net: IpNet = Ipv4Net::new_assert(ADDRESS, 32).into();
    let question = |protocol: u8| {
        let asks = Rule::new().destination_in(net).protocol_is(protocol).destination_port_is(PORT);
        asks.load_immediate(0, &ADDRESS.octets())
            .load_immediate(1, &port.to_be_bytes())
            .destination_nat(IpFamily::V4, true)
    };
    let rules = vec![question(PROTOCOL_UDP), question(PROTOCOL_TCP)];
    let output = Chain::new_base("nat", HOOK_OUTPUT, PRIORITY_DESTINATION_NAT, rules);
    Table { sets: std::collections::BTreeMap::new(), chains: [("output".to_owned(), output)].into() }
}

pub fn build_stateless_redirect_table(port: u16) -> Table {
    let net: IpNet = Ipv4Net::new_assert(ADDRESS, 32).into();
    let question = |protocol: u8| {
        let asks = Rule::new().destination_in(net).protocol_is(protocol).destination_port_is(PORT);
        asks.notrack().rewrite_destination_port(protocol, port)
    };
    let response = |protocol: u8| {
        let responses = Rule::new().source_in(net).protocol_is(protocol).source_port_is(port);
        responses.notrack().rewrite_source_port(protocol, PORT)
    };
    // While netd is down, pass on the kernel's ICMP errors so that clients fail fast.
    let refusal = Rule::new().source_in(net).protocol_is(PROTOCOL_ICMP).icmp_type_is(DESTINATION_UNREACHABLE);
    let rules = vec![
        Rule::new().oif_is_not("lo").with_verdict(&Verdict::Accept),
        question(PROTOCOL_UDP),
        response(PROTOCOL_UDP),
        question(PROTOCOL_TCP),
        response(PROTOCOL_TCP),
        refusal.icmp_embedded_port_is(port).notrack().rewrite_icmp_embedded_port(PORT),
    ];
    let output = Chain::new_base("filter", HOOK_OUTPUT, PRIORITY_RAW, rules);
    Table { sets: std::collections::BTreeMap::new(), chains: [("output".to_owned(), output)].into() }
}

/// Adds to a stateless table the rules that lead connections to the listeners of `exits`.
pub(crate) fn with_exits(mut table: Table, exits: &[Exit<'_>]) -> Table {
    for chain in table.chains.values_mut() {
        for Exit { port, listener, .. } in exits {
            let net: IpNet = Ipv4Net::new_assert(*listener.ip(), 32).into();
            let request = Rule::new().destination_in(net).protocol_is(PROTOCOL_TCP).destination_port_is(*port);
            let response = Rule::new().source_in(net).protocol_is(PROTOCOL_TCP).source_port_is(listener.port());
            chain.rules.push(request.notrack().rewrite_destination_port(PROTOCOL_TCP, listener.port()));
            chain.rules.push(response.notrack().rewrite_source_port(PROTOCOL_TCP, *port));
        }
    }
    table
}
