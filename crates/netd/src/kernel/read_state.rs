//! Reads the kernel's current network state through netlink dumps.

use crate::ipsec::ObservedIpsec;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::route::ObservedRoute;
use crate::kernel::{fdb_and_neighbours, ip_address, link_dump, link_requests, nft, policy_routing, route, sysctl};
use crate::kernel_state::{DesiredNamespace, ForwardingEntry, LinkKind, ObservedNamespace};
use crate::nft::table::TableFamily;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Reads the current state of one network namespace. Only the sysctls named in `want` are read.
///
/// # Errors
/// A system call failed.
pub fn read_namespace_state(netns: &mut NamespaceHandle, want: &DesiredNamespace) -> io::Result<ObservedNamespace> {
    let links = link_dump::parse_link_dump(&netns.route.dump(&link_requests::dump_links_request())?);
    let names: BTreeMap<u32, &String> = links.iter().map(|(name, link)| (link.index, name)).collect();
    let addresses = ip_address::parse_address_dump(&netns.route.dump(&ip_address::dump_addresses_request())?)
        .into_iter()
        .filter_map(|(index, address)| Some(((*names.get(&index)?).clone(), address)))
        .collect();
    let all_routes = route::parse_route_dump(&netns.route.dump(&route::dump_routes_request())?, &names);
    let routes = all_routes.iter().filter_map(ObservedRoute::as_default_route).collect();
    let table_routes = all_routes.iter().filter_map(ObservedRoute::as_policy_route).collect();
    let loopback_routes = all_routes.iter().filter_map(ObservedRoute::ipv6_loopback_route_interface).collect();
    let rule_dump = netns.route.dump(&policy_routing::dump_rules_request())?;
    let is_tunnel = |name: &str| want.links.get(name).is_some_and(|link| matches!(link.kind, LinkKind::Vxlan(_)));
    let tunnels: BTreeMap<u32, &String> =
        names.iter().filter(|(_, name)| is_tunnel(name)).map(|(index, name)| (*index, *name)).collect();
    let forwarding = read_forwarding_entries(netns, &tunnels)?;
    let keys: Vec<&String> = want.sysctls.keys().chain(want.optional_sysctls.keys()).collect();
    let sysctls = if keys.is_empty() { BTreeMap::new() } else { netns.run_inside_netns(|| Ok(read_sysctls(&keys)))? };
    let table = nft::read_skep_table(&mut netns.netfilter, TableFamily::Inet)?;
    Ok(ObservedNamespace {
        links,
        addresses,
        routes,
        forwarding,
        policy_rules: policy_routing::parse_rule_dump(&rule_dump).into_iter().collect(),
        foreign_rule_priorities: policy_routing::parse_foreign_priorities(&rule_dump),
        table_routes,
        loopback_routes,
        route_mtus: all_routes.iter().filter_map(ObservedRoute::as_mtu_route).collect(),
        sysctls,
        table,
        guard: None,
        balanced: None,
        encryption: ObservedIpsec::default(),
    })
}

fn read_forwarding_entries(
    netns: &mut NamespaceHandle,
    tunnels: &BTreeMap<u32, &String>,
) -> io::Result<BTreeSet<ForwardingEntry>> {
    let mut found = BTreeSet::new();
    if !tunnels.is_empty() {
        for request in [fdb_and_neighbours::dump_fdb_request(), fdb_and_neighbours::dump_neighbours_request()] {
            found.extend(fdb_and_neighbours::parse_static_entries(&netns.route.dump(&request)?, tunnels));
        }
    }
    Ok(found)
}

fn read_sysctls(keys: &[&String]) -> BTreeMap<String, String> {
    keys.iter().filter_map(|key| Some(((*key).clone(), sysctl::read_sysctl(key)?))).collect()
}
