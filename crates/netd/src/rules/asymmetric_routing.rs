//! Masquerade rules that prevent asymmetric routing for published ports.
//!
//! If a client's address lies in the subnet of another network that the container is attached to, the container would
//! send its replies into that network. Masquerading makes such connections appear to come from this host, so the
//! replies return the same way.

use super::ipvs_fwmarks;
use crate::nft::expression::{CT_STATUS_DNAT, IpFamily, Rule, ip_to_bytes};
use crate::nft::table::{Set, SetDataType, SetElementValue, SetKind, Table};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Pairs of a client subnet and a container address behind a published port, where the container would send its replies
/// to that subnet through a different interface.
pub type AsymmetricRoutes = BTreeSet<(IpNet, IpAddr)>;

/// Returns the rules that masquerade the connections in `asymmetric_routes`, whose replies the container would
/// otherwise send through the wrong interface. Adds the nftables sets that the rules use to `table`. The number of
/// rules depends only on the number of distinct prefix lengths, not on the number of containers.
pub(super) fn add_masquerade_sets(
    asymmetric_routes: &AsymmetricRoutes,
    bridges: &str,
    is_marked: bool,
    table: &mut Table,
) -> Vec<Rule> {
    let lengths: BTreeSet<(IpFamily, u8)> =
        asymmetric_routes.iter().map(|(net, _)| family_and_prefix_len(net)).collect();
    let mut rules = Vec::new();
    for (family, prefix) in lengths {
        let alike = || asymmetric_routes.iter().filter(|(net, _)| family_and_prefix_len(net) == (family, prefix));
        let Some(mask) = alike().next().map(|(net, _)| ip_to_bytes(net.netmask())) else { continue };
        let address = SetDataType::ip_address(family);
        let mut set = Set::new(address.concat(address), SetKind::Set);
        set.elements.extend(
            alike().map(|(net, to)| ([ip_to_bytes(net.network()), ip_to_bytes(*to)].concat(), SetElementValue::None)),
        );
        let name = format!("answered_elsewhere{}_{prefix}", if family == IpFamily::V4 { 4 } else { 6 });
        let rule = |rule: Rule| {
            let rule = rule.load_oif_name(0).in_set(bridges).family_is(family);
            let key = rule
                .load_source_ip_into(family, 0)
                .bitwise_and(&mask)
                .load_destination_address(family, family.address_len_in_words());
            key.in_set(&name).masquerade()
        };
        rules.push(rule(Rule::new().ct_status_any(CT_STATUS_DNAT)));
        rules.extend(is_marked.then(|| rule(ipvs_fwmarks::match_ipvs_connections(Rule::new()))));
        table.sets.insert(name, set);
    }
    rules
}

fn family_and_prefix_len(net: &IpNet) -> (IpFamily, u8) {
    (IpFamily::from_address(net.addr()), net.prefix_len())
}
