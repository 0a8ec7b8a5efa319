//! Rules that keep the host from becoming an open router: enabling forwarding for containers must not make the host
//! route between its other interfaces, present or future.

use crate::nft::expression::{INTERFACE_NAME_LENGTH, IpFamily, Rule, Verdict, encode_interface_name};
use crate::nft::table::{Chain, Set, SetDataType, SetElementValue, SetKind, Table};
use crate::nlattr::decode_string;
use std::collections::BTreeSet;

const NOT_ROUTED: &str = "not_routed";
const FOREIGN_BRIDGES: &str = "foreign_bridges";
const BLOCKED: &str = "blocked_links";

/// The interfaces that already had IP forwarding enabled before skep enabled it, first for IPv4 and then for IPv6.
/// `None` means all interfaces.
pub type PreexistingForwardingLinks<'a> = [Option<BTreeSet<&'a str>>; 2];

/// Keeps the host from routing between interfaces that are unrelated to skep. Adds the necessary sets and chains to
/// `table`, and returns the rules for its forward chain. A packet is still routed if its input or output interface is
/// in `ours` (skep's own interfaces) or in `routed` (those that had forwarding enabled before skep).
pub(super) fn add_rules_blocking_host_routing(
    routed: &PreexistingForwardingLinks<'_>,
    ours: &[&str],
    table: &mut Table,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    for ((family, name), links) in [(IpFamily::V4, "routed4"), (IpFamily::V6, "routed6")].into_iter().zip(routed) {
        let Some(links) = links else { continue };
        let mut set = Set::new(SetDataType::INTERFACE, SetKind::Set);
        set.elements
            .extend(links.iter().chain(ours).map(|link| (encode_interface_name(link).to_vec(), SetElementValue::None)));
        table.sets.insert(name.into(), set);
        let between = Rule::new().family_is(family).load_iif_name(0).not_in_set(name).load_oif_name(0).not_in_set(name);
        rules.push(between.with_verdict(&Verdict::Goto(NOT_ROUTED.into())));
    }
    if !rules.is_empty() {
        for name in [FOREIGN_BRIDGES, BLOCKED] {
            table
                .sets
                .insert(name.into(), Set::new(SetDataType::INTERFACE.concat(SetDataType::INTERFACE), SetKind::Recent));
        }
        table.chains.insert(NOT_ROUTED.into(), Chain::new_regular(block_forwarding_rules()));
    }
    rules
}

fn block_forwarding_rules() -> Vec<Rule> {
    let both_links = || Rule::new().load_iif_name(0).load_oif_name(4);
    vec![
        // With br_netfilter, a bridged frame comes here with its bridge as both input and output link. nftables
        // cannot compare two registers, so the first rule stores the pair that the second one looks up. That works
        // from a new bridge's first frame, and while netd is not running.
        Rule::new().iif_is_bridge().load_iif_name(0).load_iif_name(4).add_to_dynamic_set(FOREIGN_BRIDGES),
        both_links().in_set(FOREIGN_BRIDGES).with_verdict(&Verdict::Accept),
        // A separate rule, so that a full set does not prevent the drop.
        both_links().add_to_dynamic_set(BLOCKED),
        Rule::new().with_verdict(&Verdict::Drop),
    ]
}

/// Returns the (input, output) interface pairs between which skep's rules recently blocked forwarding. `table` must
/// have been read from the kernel.
pub fn recently_blocked_interface_pairs(table: &Table) -> Vec<(String, String)> {
    let keys = table.sets.get(BLOCKED).into_iter().flat_map(|set| set.elements.keys());
    keys.filter_map(|key| key.split_at_checked(INTERFACE_NAME_LENGTH))
        .map(|(from, to)| (decode_string(from), decode_string(to)))
        .collect()
}
