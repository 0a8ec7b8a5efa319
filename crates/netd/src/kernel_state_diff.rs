//! Computes the difference between the desired and observed kernel state, as operations in dependency order: removals,
//! namespaces, links, addresses, sysctls, routes, rules. Does no IO.

use crate::ingress_port::is_routing_mesh_service;
use crate::ipsec;
use crate::ipvs::table as ipvs;
use crate::kernel_state::{
    DefaultRoute, DesiredKernelState, DesiredNamespace, ForwardingEntry, LinkConfig, LinkKind, NamespaceId,
    ObservedKernelState, ObservedLink, ObservedNamespace, PolicyRoutingRule, PolicyTableRoute,
};
use crate::nft::table::{self, NftChange, TableFamily};
use crate::wireguard::LINK_DEVICE;
use ipnet::IpNet;
use skep_model::id::NetworkId;
use skep_model::network_state::bridge_names::{DEFAULT_BRIDGE, DEFAULT_BRIDGE_BESIDE_DOCKER};
use std::collections::BTreeSet;
use std::fmt;

/// One operation on the kernel's network state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KernelOp {
    CreateNamespace(NetworkId),
    RemoveNamespace(NetworkId),
    DeleteLink {
        netns: NamespaceId,
        name: String,
    },
    CreateLink {
        netns: NamespaceId,
        name: String,
        link: LinkConfig,
    },
    UpdateLink {
        netns: NamespaceId,
        name: String,
        link: LinkConfig,
    },
    AddAddress {
        netns: NamespaceId,
        link: String,
        address: IpNet,
    },
    RemoveAddress {
        netns: NamespaceId,
        link: String,
        address: IpNet,
    },
    SetSysctl {
        netns: NamespaceId,
        key: String,
        value: String,
        optional: bool,
    },
    SetDefaultRoute {
        netns: NamespaceId,
        route: DefaultRoute,
    },
    AddForwarding {
        netns: NamespaceId,
        entry: ForwardingEntry,
    },
    RemoveForwarding {
        netns: NamespaceId,
        entry: ForwardingEntry,
    },
    AddPolicyRule {
        netns: NamespaceId,
        rule: PolicyRoutingRule,
    },
    RemovePolicyRule {
        netns: NamespaceId,
        rule: PolicyRoutingRule,
    },
    SetTableRoute {
        netns: NamespaceId,
        route: PolicyTableRoute,
    },
    RemoveTableRoute {
        netns: NamespaceId,
        route: PolicyTableRoute,
    },
    /// Adds the route to ::1 on a link. The route is removed along with the link.
    SetLoopbackRoute {
        netns: NamespaceId,
        link: String,
    },
    /// Adds a route with an MTU, or removes it.
    SetRouteMtu {
        netns: NamespaceId,
        link: String,
        destination: IpNet,
        mtu: Option<u32>,
    },
    Rules {
        netns: NamespaceId,
        family: TableFamily,
        changes: Vec<NftChange>,
    },
    Balance {
        netns: NamespaceId,
        changes: Vec<ipvs::IpvsChange>,
    },
    /// Changes the host's IPsec state.
    Encrypt(Vec<ipsec::IpsecChange>),
}

impl KernelOp {
    /// Returns the network namespace that the operation changes.
    pub fn netns(&self) -> Option<&NamespaceId> {
        match self {
            Self::CreateNamespace(_) | Self::RemoveNamespace(_) => None,
            Self::Encrypt(_) => Some(&NamespaceId::Host),
            Self::DeleteLink { netns, .. }
            | Self::CreateLink { netns, .. }
            | Self::UpdateLink { netns, .. }
            | Self::AddAddress { netns, .. }
            | Self::RemoveAddress { netns, .. }
            | Self::SetSysctl { netns, .. }
            | Self::SetDefaultRoute { netns, .. }
            | Self::AddForwarding { netns, .. }
            | Self::RemoveForwarding { netns, .. }
            | Self::AddPolicyRule { netns, .. }
            | Self::RemovePolicyRule { netns, .. }
            | Self::SetTableRoute { netns, .. }
            | Self::RemoveTableRoute { netns, .. }
            | Self::SetLoopbackRoute { netns, .. }
            | Self::SetRouteMtu { netns, .. }
            | Self::Rules { netns, .. }
            | Self::Balance { netns, .. } => Some(netns),
        }
    }
}

impl fmt::Display for KernelOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateNamespace(network) => write!(f, "overlay {network}: namespace is missing"),
            Self::RemoveNamespace(network) => write!(f, "overlay {network}: namespace is not wanted"),
            Self::DeleteLink { netns, name } => write!(f, "{netns}: link {name} is not wanted"),
            Self::CreateLink { netns, name, .. } => write!(f, "{netns}: link {name} is missing"),
            Self::UpdateLink { netns, name, .. } => write!(f, "{netns}: link {name} differs"),
            Self::AddAddress { netns, link, address } => write!(f, "{netns}: address {address} of {link} is missing"),
            Self::RemoveAddress { netns, link, address } => {
                write!(f, "{netns}: address {address} of {link} is not wanted")
            }
            Self::SetSysctl { netns, key, value, .. } => write!(f, "{netns}: sysctl {key} is not {value}"),
            Self::SetDefaultRoute { netns, route } => {
                write!(f, "{netns}: default route by {} over {} is missing", route.gateway, route.interface)
            }
            Self::AddForwarding { netns, entry } => write!(f, "{netns}: forwarding of {entry} is missing"),
            Self::RemoveForwarding { netns, entry } => write!(f, "{netns}: forwarding of {entry} is not wanted"),
            Self::AddPolicyRule { netns, rule } => write!(f, "{netns}: routing rule {rule} is missing"),
            Self::RemovePolicyRule { netns, rule } => write!(f, "{netns}: routing rule {rule} is not wanted"),
            Self::SetTableRoute { netns, route } => {
                write!(f, "{netns}: route by {} of table {} is missing", route.gateway, route.table)
            }
            Self::RemoveTableRoute { netns, route } => {
                write!(f, "{netns}: route by {} of table {} is not wanted", route.gateway, route.table)
            }
            Self::SetLoopbackRoute { netns, link } => write!(f, "{netns}: route to ::1 of {link} is missing"),
            Self::SetRouteMtu { netns, destination, .. } => write!(f, "{netns}: MTU towards {destination} differs"),
            Self::Rules { netns, family, changes } => {
                let what = if *family == TableFamily::Inet { "packet rules" } else { "rules for frames" };
                write!(f, "{netns}: {what} differ in {} points", changes.len())
            }
            Self::Encrypt(changes) => {
                let first = changes.first().map(ToString::to_string).unwrap_or_default();
                write!(f, "host: encryption differs in {} points: {first}", changes.len())
            }
            Self::Balance { netns, changes } => {
                let first = changes.first().map(ToString::to_string).unwrap_or_default();
                write!(f, "{netns}: balancing differs in {} points: {first}", changes.len())
            }
        }
    }
}

/// Returns the operations that turn `seen` into `wanted`. Container namespaces that no longer exist are skipped, since
/// their links are gone too.
pub fn diff_against_observed(wanted: &DesiredKernelState, seen: &ObservedKernelState) -> Vec<KernelOp> {
    let mut ops = Vec::new();
    push_removal_ops(wanted, seen, &mut ops);
    let missing = ObservedNamespace::default();
    for (netns, want) in &wanted.namespaces {
        match (netns, seen.namespaces.get(netns)) {
            (_, Some(have)) => diff_namespace(netns, want, have, seen, &mut ops),
            (NamespaceId::Container(_), None) => {}
            (NamespaceId::Overlay(network), None) => {
                ops.push(KernelOp::CreateNamespace(network.clone()));
                diff_namespace(netns, want, &missing, seen, &mut ops);
            }
            (NamespaceId::Host, None) => diff_namespace(netns, want, &missing, seen, &mut ops),
        }
    }
    ops
}

/// Returns the ops that lead from `before` to `after`, without observing the kernel.
pub fn diff_desired_states(before: &DesiredKernelState, after: &DesiredKernelState) -> Vec<KernelOp> {
    let namespaces =
        before.namespaces.iter().map(|(netns, want)| (netns.clone(), ObservedNamespace::from_desired(want)));
    diff_against_observed(after, &ObservedKernelState { namespaces: namespaces.collect(), unreadable: Vec::new() })
}

/// Returns the operations that connect containers to their networks: creating a veth pair for each missing interface,
/// and configuring the containers' namespaces. The observed state `seen` only has to cover the containers' namespaces,
/// not the namespaces that hold the bridges.
pub fn ops_to_connect_containers(wanted: &DesiredKernelState, seen: &ObservedKernelState) -> Vec<KernelOp> {
    let mut ops = Vec::new();
    for (netns, want) in &wanted.namespaces {
        if let (NamespaceId::Container(_), Some(have)) = (netns, seen.namespaces.get(netns)) {
            diff_namespace(netns, want, have, seen, &mut ops);
            continue;
        }
        for (name, link) in &want.links {
            let LinkKind::Port(port) = &link.kind else { continue };
            let container = seen.namespaces.get(&NamespaceId::Container(port.namespace.clone()));
            if container.is_some_and(|container| !container.links.contains_key(&port.interface)) {
                ops.push(KernelOp::CreateLink { netns: netns.clone(), name: name.clone(), link: link.clone() });
            }
        }
    }
    ops
}

fn push_removal_ops(wanted: &DesiredKernelState, seen: &ObservedKernelState, ops: &mut Vec<KernelOp>) {
    let nothing = DesiredNamespace::default();
    for (netns, have) in &seen.namespaces {
        match (netns, wanted.namespaces.get(netns)) {
            (NamespaceId::Container(_), _) => {}
            (NamespaceId::Overlay(network), None) => ops.push(KernelOp::RemoveNamespace(network.clone())),
            (_, want) => {
                let want = want.unwrap_or(&nothing);
                let extra = have.links.iter().filter(|(name, link)| is_leftover_link(netns, name, link, want));
                ops.extend(extra.map(|(name, _)| KernelOp::DeleteLink { netns: netns.clone(), name: name.clone() }));
                push_stale_routing_removals(netns, want, have, ops);
                if !wanted.namespaces.contains_key(netns) {
                    let tables = [(TableFamily::Inet, &have.table), (TableFamily::Bridge, &have.guard)];
                    for (family, _) in tables.into_iter().filter(|(_, table)| table.is_some()) {
                        ops.push(KernelOp::Rules {
                            netns: netns.clone(),
                            family,
                            changes: vec![NftChange::DeleteTable],
                        });
                    }
                    diff_ipvs(netns, want, have, ops, |_| true);
                    diff_ipsec(want, have, ops);
                }
            }
        }
        let Some(want) = wanted.namespaces.get(netns) else { continue };
        for name in links_to_recreate(want, have, seen) {
            ops.push(KernelOp::DeleteLink { netns: netns.clone(), name });
        }
    }
}

fn push_stale_routing_removals(
    netns: &NamespaceId,
    want: &DesiredNamespace,
    have: &ObservedNamespace,
    ops: &mut Vec<KernelOp>,
) {
    // The kernel identifies rules by their content, so remove a stale one before adding a new one.
    for rule in have.policy_rules.difference(&want.policy_rules) {
        ops.push(KernelOp::RemovePolicyRule { netns: netns.clone(), rule: rule.clone() });
    }
    // A route is removed along with its link, and replaced by another in the same table.
    let is_replaced = |route: &PolicyTableRoute| {
        let same = |other: &&PolicyTableRoute| {
            other.table == route.table && other.gateway.is_ipv4() == route.gateway.is_ipv4()
        };
        want.table_routes.iter().any(|other| same(&other)) || !want.links.contains_key(&route.interface)
    };
    for route in have.table_routes.difference(&want.table_routes).filter(|route| !is_replaced(route)) {
        ops.push(KernelOp::RemoveTableRoute { netns: netns.clone(), route: route.clone() });
    }
}

/// Whether netd should delete a link. The link must be absent from the desired state, and either be marked as created
/// by skep or be attached to an overlay's bridge.
fn is_leftover_link(netns: &NamespaceId, name: &str, link: &ObservedLink, want: &DesiredNamespace) -> bool {
    // Docker adopts the bridge that skep has left to it.
    let is_left_to_docker = name == DEFAULT_BRIDGE && want.links.contains_key(DEFAULT_BRIDGE_BESIDE_DOCKER);
    if want.links.contains_key(name) || is_left_to_docker || (want.has_node_link && name == LINK_DEVICE) {
        return false;
    }
    link.is_created_by_netd() || (matches!(netns, NamespaceId::Overlay(_)) && !link.bridge.is_empty())
}

/// Lists the links that must be recreated: veth ports whose peer interface is missing from the container, and tunnels
/// with wrong settings.
fn links_to_recreate(want: &DesiredNamespace, have: &ObservedNamespace, seen: &ObservedKernelState) -> Vec<String> {
    let is_broken = |name: &String, link: &LinkConfig| {
        let Some(present) = have.links.get(name) else { return false };
        match &link.kind {
            LinkKind::Port(port) => {
                let container = seen.namespaces.get(&NamespaceId::Container(port.namespace.clone()));
                container.is_some_and(|netns| !netns.links.contains_key(&port.interface))
            }
            LinkKind::Vxlan(tunnel) => {
                let mac_differs = tunnel.mac.is_some_and(|mac| present.mac != mac);
                mac_differs || !present.tunnel.as_ref().is_some_and(|present| present.can_become(tunnel))
            }
            LinkKind::Bridge { .. } | LinkKind::VethPeer { .. } | LinkKind::Direct { .. } => false,
            LinkKind::Vlan { .. } | LinkKind::Existing => false,
        }
    };
    want.links.iter().filter(|(name, link)| is_broken(name, link)).map(|(name, _)| name.clone()).collect()
}

fn diff_namespace(
    netns: &NamespaceId,
    want: &DesiredNamespace,
    have: &ObservedNamespace,
    seen: &ObservedKernelState,
    ops: &mut Vec<KernelOp>,
) {
    let broken = links_to_recreate(want, have, seen);
    // Apply the bridge rules first, since a new port may send immediately.
    let changes = table::diff_nft_table(want.guard.as_ref(), have.guard.as_ref());
    if !changes.is_empty() {
        ops.push(KernelOp::Rules { netns: netns.clone(), family: TableFamily::Bridge, changes });
    }
    diff_links(netns, want, have, seen, &broken, ops);
    diff_addresses(netns, want, have, &broken, ops);
    let is_new = have.links.is_empty();
    for (key, value) in want.sysctls.iter().filter(|(key, value)| have.sysctls.get(*key) != Some(value)) {
        ops.push(KernelOp::SetSysctl { netns: netns.clone(), key: key.clone(), value: value.clone(), optional: false });
    }
    // `net/ipv6/conf/LINK/KEY` exists only once its link does.
    let link_is_new = |key: &str| key.split('/').nth(3).is_some_and(|link| !have.links.contains_key(link));
    let is_due = |key: &String, value: &String| {
        let may_come = is_new || link_is_new(key);
        have.sysctls.get(key).map_or(may_come, |present| present != value)
    };
    let optional = want.optional_sysctls.iter().filter(|(key, value)| is_due(key, value));
    for (key, value) in optional.chain(want.initial_sysctls.iter().filter(|(key, _)| link_is_new(key))) {
        ops.push(KernelOp::SetSysctl { netns: netns.clone(), key: key.clone(), value: value.clone(), optional: true });
    }
    for route in want.routes.difference(&have.routes) {
        ops.push(KernelOp::SetDefaultRoute { netns: netns.clone(), route: route.clone() });
    }
    diff_forwarding_entries(netns, want, have, &broken, ops);
    let is_new = |link: &str| broken.iter().any(|name| name == link) || !have.links.contains_key(link);
    for route in want.table_routes.iter().filter(|route| is_new(&route.interface) || !have.table_routes.contains(route))
    {
        ops.push(KernelOp::SetTableRoute { netns: netns.clone(), route: route.clone() });
    }
    for link in want.loopback_routes.iter().filter(|link| is_new(link) || !have.loopback_routes.contains(*link)) {
        ops.push(KernelOp::SetLoopbackRoute { netns: netns.clone(), link: link.clone() });
    }
    let limited: BTreeSet<_> = want.route_mtus.keys().chain(have.route_mtus.keys()).collect();
    for key @ (link, destination) in limited.into_iter().filter(|(link, _)| want.links.contains_key(link)) {
        let mtu = want.route_mtus.get(key).copied();
        if mtu != have.route_mtus.get(key).copied() {
            ops.push(KernelOp::SetRouteMtu {
                netns: netns.clone(),
                link: link.clone(),
                destination: *destination,
                mtu,
            });
        }
    }
    for rule in want.policy_rules.difference(&have.policy_rules) {
        ops.push(KernelOp::AddPolicyRule { netns: netns.clone(), rule: rule.clone() });
    }
    diff_ipsec(want, have, ops);
    // Marked packets must find their IPVS service, so add services before the marking rules and delete them after.
    diff_ipvs(netns, want, have, ops, |change| !matches!(change, ipvs::IpvsChange::DeleteService(_)));
    let changes = table::diff_nft_table(want.table.as_ref(), have.table.as_ref());
    if !changes.is_empty() {
        ops.push(KernelOp::Rules { netns: netns.clone(), family: TableFamily::Inet, changes });
    }
    diff_ipvs(netns, want, have, ops, |change| matches!(change, ipvs::IpvsChange::DeleteService(_)));
}

fn diff_ipsec(want: &DesiredNamespace, have: &ObservedNamespace, ops: &mut Vec<KernelOp>) {
    let changes = ipsec::diff_ipsec_state(&want.encryption, &have.encryption);
    if !changes.is_empty() {
        ops.push(KernelOp::Encrypt(changes));
    }
}

/// Returns the operations that bring a namespace's IPVS table to the desired state, and no others.
pub fn ops_to_reconcile_ipvs(netns: &NamespaceId, want: &DesiredNamespace, have: &ObservedNamespace) -> Vec<KernelOp> {
    let mut ops = Vec::new();
    diff_ipvs(netns, want, have, &mut ops, |_| true);
    ops
}

/// Compares a namespace's desired and observed IPVS tables, and appends to `ops` the changes for which the predicate
/// `take` returns true. On the host, only skep's own services are removed, since other software may use IPVS too.
fn diff_ipvs(
    netns: &NamespaceId,
    want: &DesiredNamespace,
    have: &ObservedNamespace,
    ops: &mut Vec<KernelOp>,
    take: impl Fn(&ipvs::IpvsChange) -> bool,
) {
    let nothing = ipvs::ObservedIpvs::default();
    let have = have.balanced.as_ref().unwrap_or(&nothing);
    let is_ours = |service: &ipvs::IpvsServiceId| *netns != NamespaceId::Host || is_routing_mesh_service(service);
    let mut changes = ipvs::diff_ipvs_table(want.balanced.as_ref(), have, want.half_closed_timeout_s(), is_ours);
    changes.retain(take);
    if !changes.is_empty() {
        ops.push(KernelOp::Balance { netns: netns.clone(), changes });
    }
}

/// Adds the operations that reconcile static forwarding entries. Assumes that netd owns all static entries on a tunnel,
/// and that a link about to be created has none.
fn diff_forwarding_entries(
    netns: &NamespaceId,
    want: &DesiredNamespace,
    have: &ObservedNamespace,
    broken: &[String],
    ops: &mut Vec<KernelOp>,
) {
    let is_tunnel = |name: &str| want.links.get(name).is_some_and(|link| matches!(link.kind, LinkKind::Vxlan(_)));
    let is_new = |entry: &ForwardingEntry| broken.iter().any(|name| name == entry.link_name());
    // An entry with the same key replaces the old one without a gap.
    let keys: BTreeSet<_> = want.forwarding.iter().map(ForwardingEntry::unique_key).collect();
    let stale = have.forwarding.difference(&want.forwarding).filter(|entry| !keys.contains(&entry.unique_key()));
    for entry in stale.filter(|entry| is_tunnel(entry.link_name()) && !is_new(entry)) {
        ops.push(KernelOp::RemoveForwarding { netns: netns.clone(), entry: entry.clone() });
    }
    for entry in want.forwarding.iter().filter(|entry| is_new(entry) || !have.forwarding.contains(entry)) {
        ops.push(KernelOp::AddForwarding { netns: netns.clone(), entry: entry.clone() });
    }
}

fn diff_addresses(
    netns: &NamespaceId,
    want: &DesiredNamespace,
    have: &ObservedNamespace,
    broken: &[String],
    ops: &mut Vec<KernelOp>,
) {
    // All addresses on a bridge or tunnel that netd created are netd's. Other links may have foreign addresses.
    let is_ours = |link: &String| {
        want.links.get(link).is_some_and(|wanted| matches!(wanted.kind, LinkKind::Bridge { .. } | LinkKind::Vxlan(_)))
            && have.links.get(link).is_some_and(ObservedLink::is_created_by_netd)
    };
    let extra = have.addresses.difference(&want.addresses).filter(|(link, _)| is_ours(link) && !broken.contains(link));
    let mut disturbed = BTreeSet::new();
    for (link, address) in extra {
        // Removing a subnet's primary address also removes its secondary ones.
        if address.prefix_len() < address.max_prefix_len() {
            disturbed.insert(link);
        }
        ops.push(KernelOp::RemoveAddress { netns: netns.clone(), link: link.clone(), address: *address });
    }
    let is_missing = |(link, address): &&(String, IpNet)| {
        disturbed.contains(link) || broken.contains(link) || !have.addresses.contains(&(link.clone(), *address))
    };
    for (link, address) in want.addresses.iter().filter(is_missing) {
        ops.push(KernelOp::AddAddress { netns: netns.clone(), link: link.clone(), address: *address });
    }
}

fn diff_links(
    netns: &NamespaceId,
    want: &DesiredNamespace,
    have: &ObservedNamespace,
    seen: &ObservedKernelState,
    broken: &[String],
    ops: &mut Vec<KernelOp>,
) {
    // Bridges must exist before the links attached to them.
    let rank = |link: &LinkConfig| u8::from(!matches!(link.kind, LinkKind::Bridge { .. }));
    let mut ordered: Vec<_> = want.links.iter().collect();
    ordered.sort_by_key(|(_, link)| rank(link));
    for (name, link) in ordered {
        let present = have.links.get(name).filter(|_| !broken.contains(name));
        let op = match (&link.kind, present) {
            (LinkKind::Port(port), None)
                if !seen.namespaces.contains_key(&NamespaceId::Container(port.namespace.clone())) =>
            {
                continue;
            }
            // A container interface is created with its veth port, but is down. Loopback cannot be created.
            (LinkKind::VethPeer { .. }, None) => {
                KernelOp::UpdateLink { netns: netns.clone(), name: name.clone(), link: link.clone() }
            }
            (LinkKind::Vlan { .. }, Some(present)) if present.up => continue,
            (LinkKind::Existing, None) if !have.links.is_empty() => continue,
            (LinkKind::Existing, None) => {
                KernelOp::UpdateLink { netns: netns.clone(), name: name.clone(), link: link.clone() }
            }
            (_, None) => KernelOp::CreateLink { netns: netns.clone(), name: name.clone(), link: link.clone() },
            (_, Some(present)) if link_matches_desired(link, present) => continue,
            (_, Some(_)) => KernelOp::UpdateLink { netns: netns.clone(), name: name.clone(), link: link.clone() },
        };
        ops.push(op);
    }
}

fn link_matches_desired(link: &LinkConfig, present: &ObservedLink) -> bool {
    let mac_fits = match link.kind {
        LinkKind::VethPeer { mac } => present.mac == mac,
        LinkKind::Direct { mode, mac, .. } => !mode.has_own_mac() || present.mac == mac,
        // The MAC address of a pre-existing bridge is not ours to change.
        LinkKind::Bridge { mac } => present.mac == mac || !present.is_created_by_netd(),
        _ => true,
    };
    let port_fits = link.port.as_ref().is_none_or(|port| {
        present.bridge == port.bridge
            && present.hairpin == port.hairpin
            && present.isolated == port.isolated
            && present.learning == port.learning
    });
    // A pre-existing bridge is used but never marked as ours.
    let alias_fits = matches!(link.kind, LinkKind::Bridge { .. }) || present.alias == link.alias;
    let mtu_fits = link.mtu == 0 || present.mtu == link.mtu;
    let source_fits = match (&link.kind, &present.tunnel) {
        (LinkKind::Vxlan(wanted), Some(present)) => wanted.local == present.local,
        _ => true,
    };
    present.up && source_fits && mac_fits && port_fits && alias_fits && mtu_fits
}

#[cfg(test)]
#[path = "kernel_state_diff_tests.rs"]
mod tests;
