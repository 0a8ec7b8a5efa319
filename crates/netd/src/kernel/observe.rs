//! Reads the kernel's current network state through netlink dumps.

use crate::encryption::ObservedEncryption;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::route::ObservedRoute;
use crate::kernel::{address, link, link_dump, neighbour, nft, policy, route, sysctl};
use crate::nft::table::TableFamily;
use crate::plan::{Forwarding, LinkKind, ObservedNamespace, WantedNamespace};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Reads the current state of one network namespace. Only the sysctls named in `want` are read.
///
/// # Errors
/// A system call failed.
pub fn read_namespace(netns: &mut NamespaceHandle, want: &WantedNamespace) -> io::Result<ObservedNamespace> {
    let links = link_dump::read(&netns.route.dump(&link::dump())?);
    let names: BTreeMap<u32, &String> = links.iter().map(|(name, link)| (link.index, name)).collect();
    let addresses = address::read(&netns.route.dump(&address::dump())?)
        .into_iter()
        .filter_map(|(index, address)| Some(((*names.get(&index)?).clone(), address)))
        .collect();
    let all_routes = route::read(&netns.route.dump(&route::dump())?, &names);
    let routes = all_routes.iter().filter_map(ObservedRoute::as_default).collect();
    let table_routes = all_routes.iter().filter_map(ObservedRoute::as_table_route).collect();
    let loopback_routes = all_routes.iter().filter_map(ObservedRoute::loopback_interface).collect();
    let policy_rules = policy::read_rules(&netns.route.dump(&policy::dump_rules())?).into_iter().collect();
    let is_tunnel = |name: &str| want.links.get(name).is_some_and(|link| matches!(link.kind, LinkKind::Vxlan(_)));
    let tunnels: BTreeMap<u32, &String> =
        names.iter().filter(|(_, name)| is_tunnel(name)).map(|(index, name)| (*index, *name)).collect();
    let forwarding = read_forwarding(netns, &tunnels)?;
    let keys: Vec<&String> = want.sysctls.keys().chain(want.optional_sysctls.keys()).collect();
    let sysctls = if keys.is_empty() { BTreeMap::new() } else { netns.run(|| Ok(read_sysctls(&keys)))? };
    let table = nft::read_table(&mut netns.netfilter, TableFamily::Inet)?;
    Ok(ObservedNamespace {
        links,
        addresses,
        routes,
        forwarding,
        policy_rules,
        table_routes,
        loopback_routes,
        sysctls,
        table,
        guard: None,
        balanced: None,
        encryption: ObservedEncryption::default(),
    })
}

fn read_forwarding(netns: &mut NamespaceHandle, tunnels: &BTreeMap<u32, &String>) -> io::Result<BTreeSet<Forwarding>> {
    let mut found = BTreeSet::new();
    if !tunnels.is_empty() {
        for request in [neighbour::dump_bridges(), neighbour::dump_neighbours()] {
            found.extend(neighbour::read(&netns.route.dump(&request)?, tunnels));
        }
    }
    Ok(found)
}

fn read_sysctls(keys: &[&String]) -> BTreeMap<String, String> {
    keys.iter().filter_map(|key| Some(((*key).clone(), sysctl::read(key)?))).collect()
}
