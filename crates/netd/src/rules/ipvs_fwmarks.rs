//! Packet marking for ingress ports that IPVS load-balances. Incoming packets get a per-port mark, and IPVS has a
//! fwmark service for each mark.
//!
//! Locally originated connections still use nftables DNAT, because IPVS does not forward connections from loopback.

use super::{PRIORITY_MANGLE, protocol_port_key};
use crate::ingress_port::IngressPort;
use crate::ingress_port::{MARK, MARK_MASK, ingress_port_fwmark};
use crate::kernel_state::MESH_TUNNEL;
use crate::nft::expression::{IpFamily, Rule, Verdict};
use crate::nft::table::{Chain, HOOK_INPUT, Set, SetDataType, SetElementValue, SetKind, Table};

/// Chain priority for marking packets. It is before the host's filter rules, which accept packets by their mark, and
/// after its mangle rules, which could overwrite the mark.
const PRIORITY_BEFORE_FILTERS: i32 = PRIORITY_MANGLE + 10;
/// Chain priority just before IPVS, which runs at 98 and 99. The firewall mark that selects the IPVS service is set a
/// second time here, because IPVS compares all 32 bits and the host's firewall could have changed some of them.
const PRIORITY_BEFORE_IPVS: i32 = 90;

/// Adds the nftables rules that give packets for the ingress `ports` the firewall mark by which IPVS selects a service.
/// Packets for a port with no target in their address family stay unmarked and are rejected.
pub(super) fn add_fwmark_rules(ports: &[IngressPort], table: &mut Table) {
    let rules = [IpFamily::V4, IpFamily::V6].map(|family| {
        let mut marks = Set::new(SetDataType::PROTOCOL.concat(SetDataType::PORT), SetKind::Map(SetDataType::MARK));
        let has_target =
            |port: &&IngressPort| port.everywhere.iter().any(|target| IpFamily::from_address(target.address) == family);
        for port in ports.iter().filter(|port| !port.is_loopback).filter(has_target) {
            let key = protocol_port_key(port.protocol, port.published_port);
            marks.elements.insert(key, SetElementValue::Data(ingress_port_fwmark(port).to_ne_bytes().to_vec()));
        }
        let name = match family {
            IpFamily::V4 => "ingress_marks",
            IpFamily::V6 => "ingress_marks_ipv6",
        };
        table.sets.insert(name.into(), marks);
        let rule = match_external_packets().family_is(family).destination_is_local();
        rule.load_protocol(0).load_destination_port(1).lookup_in_map(name).set_mark()
    });
    for (name, priority) in [("ingress_mark", PRIORITY_BEFORE_FILTERS), ("ingress_mark_again", PRIORITY_BEFORE_IPVS)] {
        table.chains.insert(name.into(), Chain::new_base("filter", HOOK_INPUT, priority, rules.to_vec()));
    }
}

/// Returns a rule that matches packets from external clients, which are the only ones that IPVS should balance. Packets
/// from the routing mesh tunnel are excluded because they must not be forwarded again. Packets that the host sends to
/// itself are balanced by DNAT rules instead; if one reached IPVS, it would be dropped silently.
fn match_external_packets() -> Rule {
    Rule::new().iif_is_not(MESH_TUNNEL).iif_is_not("lo")
}

/// Returns the rule that accepts marked packets so that they reach IPVS, which runs after the filter chains.
pub(super) fn accept_marked_packets_rule() -> Rule {
    match_ipvs_connections(Rule::new()).with_verdict(&Verdict::Accept)
}

/// Extends `rule` to match packets of connections that IPVS load-balances.
pub(super) fn match_ipvs_connections(rule: Rule) -> Rule {
    rule.mark_is(MARK, MARK_MASK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_comes_in_from_others_is_led_to_ipvs() {
        let mut table = Table::default();
        add_fwmark_rules(&[], &mut table);
        let rules = &table.chains["ingress_mark"].rules;
        assert_eq!(rules.len(), 2);
        let expect = Rule::new().iif_is_not("skep-ingress").iif_is_not("lo");
        assert!(rules.iter().all(|rule| rule.0.starts_with(&expect.0)));
    }
}
