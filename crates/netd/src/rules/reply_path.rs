//! Masquerade rules that prevent asymmetric routing for published ports.
//!
//! If a client's address lies in the subnet of another network that the container is attached to, the container would
//! send its replies into that network. Masquerading makes such connections appear to come from this host, so the
//! replies return the same way.

use super::marked;
use crate::nft::expression::{CT_STATUS_DNAT, Family, Rule, octets};
use crate::nft::table::{DataType, Set, SetKind, Table, Value};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Pairs of a client subnet and a container address behind a published port, where the container would send its replies
/// to that subnet through a different interface.
pub type AsymmetricRoutes = BTreeSet<(IpNet, IpAddr)>;

/// Adds the sets for `asymmetric_routes` to the table and returns the masquerade rules: one per prefix length,
/// regardless of the number of containers.
pub(super) fn add(
    asymmetric_routes: &AsymmetricRoutes,
    bridges: &str,
    is_marked: bool,
    table: &mut Table,
) -> Vec<Rule> {
    let lengths: BTreeSet<(Family, u8)> = asymmetric_routes.iter().map(|(net, _)| family_and_prefix_len(net)).collect();
    let mut rules = Vec::new();
    for (family, prefix) in lengths {
        let alike = || asymmetric_routes.iter().filter(|(net, _)| family_and_prefix_len(net) == (family, prefix));
        let Some(mask) = alike().next().map(|(net, _)| octets(net.netmask())) else { continue };
        let address = DataType::address(family);
        let mut set = Set::new(address.and(address), SetKind::Set);
        set.elements.extend(alike().map(|(net, to)| ([octets(net.network()), octets(*to)].concat(), Value::None)));
        let name = format!("answered_elsewhere{}_{prefix}", if family == Family::V4 { 4 } else { 6 });
        let rule = |rule: Rule| {
            let rule = rule.load_oif_name(0).in_set(bridges).family_is(family);
            let key = rule.load_source(family, 0).mask(&mask).load_destination(family, family.words());
            key.in_set(&name).masquerade()
        };
        rules.push(rule(Rule::new().ct_status_any(CT_STATUS_DNAT)));
        rules.extend(is_marked.then(|| rule(marked::match_ipvs_connections(Rule::new()))));
        table.sets.insert(name, set);
    }
    rules
}

fn family_and_prefix_len(net: &IpNet) -> (Family, u8) {
    (Family::of(net.addr()), net.prefix_len())
}
