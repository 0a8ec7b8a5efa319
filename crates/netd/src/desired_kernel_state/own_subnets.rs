//! Keeps a swarm node's own subnets out of a VPN whose routing table has a default route, such as that of a Tailscale
//! exit node.

use super::HostNetworkProperties;
use super::mesh_tunnel::choose_last_priority;
use crate::desired_state::DesiredState;
use crate::kernel_state::{DesiredKernelState, MAIN_TABLE, NamespaceId, PolicyRoutingRule, PolicyRuleAction};
use crate::nft::expression::IpFamily;
use crate::routing_mesh::own_mesh_addresses;
use ipnet::IpNet;
use skep_model::network_state::NetworkKind;

/// The priority of the kernel's rule for the main table.
const MAIN_RULE_PRIORITY: u32 = 32766;

pub(super) fn add_rules_for_own_subnets(
    desired: &DesiredState,
    has_mesh: bool,
    host_properties: &HostNetworkProperties<'_>,
    wanted: &mut DesiredKernelState,
) {
    let foreign = host_properties.foreign_rule_priorities;
    let link = desired.cluster.link.as_ref();
    if foreign.range(1..MAIN_RULE_PRIORITY).next().is_none() || (!has_mesh && link.is_none()) {
        return;
    }
    let families = host_properties.enabled_ip_families();
    let mut subnets = Vec::from_iter(link.map(|link| link.inner.range()));
    subnets.extend(own_mesh_addresses(0, families).filter(|_| has_mesh));
    let bridges = desired.networks().filter(|network| matches!(network.kind, NetworkKind::Bridge { .. }));
    subnets.extend(bridges.flat_map(|network| &network.subnets).map(|subnet| subnet.net));
    // After the mesh's rules, because a client's address may lie in one of these subnets.
    let priority = choose_last_priority(foreign);
    let rule = |subnet: IpNet| PolicyRoutingRule {
        destination: Some(subnet.trunc()),
        ..PolicyRoutingRule::new(IpFamily::from_address(subnet.addr()), priority, PolicyRuleAction::Table(MAIN_TABLE))
    };
    let rules = subnets.into_iter().map(rule).filter(|rule| families.contains(&rule.family));
    wanted.namespaces.entry(NamespaceId::Host).or_default().policy_rules.extend(rules);
}
