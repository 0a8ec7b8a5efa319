//! The routing mesh's ports where IPVS balances them: what comes in for one is marked,
//! and IPVS has a service for each mark. What this host itself asks for stays with the
//! packet rules: IPVS does not lead connections from the loopback elsewhere.

use super::{PRIORITY_MANGLE, protocol_port_key};
use crate::ingress_port::IngressPort;
use crate::ingress_port::{MARK, MARK_MASK, mark_of};
use crate::nft::expression::{Family, Rule, Verdict};
use crate::nft::table::{Chain, DataType, HOOK_INPUT, Set, SetKind, Table, Value};
use crate::plan::MESH_TUNNEL;

/// The host's filters accept by the mark, and its mangle rules must not overwrite it before.
const PRIORITY_BEFORE_FILTERS: i32 = PRIORITY_MANGLE + 10;
/// IPVS (at 98 and 99) compares all 32 bits, and a filter of the host may have changed some.
const PRIORITY_BEFORE_IPVS: i32 = 90;

/// Adds the marking. A port without a target of a packet's family is left alone, and refused as
/// everywhere.
pub(super) fn add(ports: &[IngressPort], table: &mut Table) {
    let rules = [Family::V4, Family::V6].map(|family| {
        let mut marks = Set::new(DataType::PROTOCOL.and(DataType::PORT), SetKind::Map(DataType::MARK));
        let has_target =
            |port: &&IngressPort| port.everywhere.iter().any(|target| Family::of(target.address) == family);
        for port in ports.iter().filter(has_target) {
            let key = protocol_port_key(port.protocol, port.published_port);
            marks.elements.insert(key, Value::Data(mark_of(port).to_ne_bytes().to_vec()));
        }
        let name = match family {
            Family::V4 => "ingress_marks",
            Family::V6 => "ingress_marks_ipv6",
        };
        table.sets.insert(name.into(), marks);
        let rule = from_others().family_is(family).destination_is_local();
        rule.load_protocol(0).load_destination_port(1).map_value(name).set_mark()
    });
    for (name, priority) in [("ingress_mark", PRIORITY_BEFORE_FILTERS), ("ingress_mark_again", PRIORITY_BEFORE_IPVS)] {
        table.chains.insert(name.into(), Chain::at("filter", HOOK_INPUT, priority, rules.to_vec()));
    }
}

/// Matches packets from neither the tunnel nor this host. The former end here or nowhere; the latter, if they still
/// come in, were not led anywhere, and IPVS would drop them silently.
fn from_others() -> Rule {
    Rule::new().iif_is_not(MESH_TUNNEL).iif_is_not("lo")
}

/// On its way to IPVS, which looks behind the filters.
pub(super) fn input_rule() -> Rule {
    is_balanced(Rule::new()).verdict(&Verdict::Accept)
}

/// The packet belongs to a connection that IPVS leads.
pub(super) fn is_balanced(rule: Rule) -> Rule {
    rule.mark_is(MARK, MARK_MASK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_comes_in_from_others_is_led_to_ipvs() {
        let mut table = Table::default();
        add(&[], &mut table);
        let rules = &table.chains["ingress_mark"].rules;
        assert_eq!(rules.len(), 2);
        let expect = Rule::new().iif_is_not("skep-ingress").iif_is_not("lo");
        assert!(rules.iter().all(|rule| rule.0.starts_with(&expect.0)));
    }
}
