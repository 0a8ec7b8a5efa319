//! Computes the difference between the desired and observed kernel state, as operations in dependency order: removals,
//! namespaces, links, addresses, sysctls, routes, rules. Does no IO.

use crate::encryption;
use crate::ingress_port::is_mesh;
use crate::ipvs::table as ipvs;
use crate::nft::table::{self, Change, TableFamily};
use crate::plan::{
    DefaultRoute, Forwarding, Link, LinkKind, NamespaceId, ObservedLink, ObservedNamespace, ObservedState, PolicyRule,
    TableRoute, Tunnel, WantedNamespace, WantedState,
};
use ipnet::IpNet;
use skep_model::id::NetworkId;
use std::collections::BTreeSet;
use std::fmt;

/// One operation on the kernel's network state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    CreateNamespace(NetworkId),
    RemoveNamespace(NetworkId),
    DeleteLink {
        place: NamespaceId,
        name: String,
    },
    CreateLink {
        place: NamespaceId,
        name: String,
        link: Link,
    },
    UpdateLink {
        place: NamespaceId,
        name: String,
        link: Link,
    },
    AddAddress {
        place: NamespaceId,
        link: String,
        address: IpNet,
    },
    RemoveAddress {
        place: NamespaceId,
        link: String,
        address: IpNet,
    },
    SetSysctl {
        place: NamespaceId,
        key: String,
        value: String,
        optional: bool,
    },
    SetDefaultRoute {
        place: NamespaceId,
        route: DefaultRoute,
    },
    AddForwarding {
        place: NamespaceId,
        entry: Forwarding,
    },
    RemoveForwarding {
        place: NamespaceId,
        entry: Forwarding,
    },
    AddPolicyRule {
        place: NamespaceId,
        rule: PolicyRule,
    },
    RemovePolicyRule {
        place: NamespaceId,
        rule: PolicyRule,
    },
    SetTableRoute {
        place: NamespaceId,
        route: TableRoute,
    },
    RemoveTableRoute {
        place: NamespaceId,
        route: TableRoute,
    },
    /// Adds the route to ::1 on a link. The route is removed along with the link.
    SetLoopbackRoute {
        place: NamespaceId,
        link: String,
    },
    Rules {
        place: NamespaceId,
        family: TableFamily,
        changes: Vec<Change>,
    },
    Balance {
        place: NamespaceId,
        changes: Vec<ipvs::Change>,
    },
    /// Changes the host's IPsec state.
    Encrypt(Vec<encryption::Change>),
}

impl Op {
    /// Returns the network namespace that the operation changes.
    pub fn place(&self) -> Option<&NamespaceId> {
        match self {
            Self::CreateNamespace(_) | Self::RemoveNamespace(_) => None,
            Self::Encrypt(_) => Some(&NamespaceId::Host),
            Self::DeleteLink { place, .. }
            | Self::CreateLink { place, .. }
            | Self::UpdateLink { place, .. }
            | Self::AddAddress { place, .. }
            | Self::RemoveAddress { place, .. }
            | Self::SetSysctl { place, .. }
            | Self::SetDefaultRoute { place, .. }
            | Self::AddForwarding { place, .. }
            | Self::RemoveForwarding { place, .. }
            | Self::AddPolicyRule { place, .. }
            | Self::RemovePolicyRule { place, .. }
            | Self::SetTableRoute { place, .. }
            | Self::RemoveTableRoute { place, .. }
            | Self::SetLoopbackRoute { place, .. }
            | Self::Rules { place, .. }
            | Self::Balance { place, .. } => Some(place),
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateNamespace(network) => write!(f, "overlay {network}: namespace is missing"),
            Self::RemoveNamespace(network) => write!(f, "overlay {network}: namespace is not wanted"),
            Self::DeleteLink { place, name } => write!(f, "{place}: link {name} is not wanted"),
            Self::CreateLink { place, name, .. } => write!(f, "{place}: link {name} is missing"),
            Self::UpdateLink { place, name, .. } => write!(f, "{place}: link {name} differs"),
            Self::AddAddress { place, link, address } => write!(f, "{place}: address {address} of {link} is missing"),
            Self::RemoveAddress { place, link, address } => {
                write!(f, "{place}: address {address} of {link} is not wanted")
            }
            Self::SetSysctl { place, key, value, .. } => write!(f, "{place}: sysctl {key} is not {value}"),
            Self::SetDefaultRoute { place, route } => {
                write!(f, "{place}: default route by {} over {} is missing", route.gateway, route.interface)
            }
            Self::AddForwarding { place, entry } => write!(f, "{place}: forwarding of {entry} is missing"),
            Self::RemoveForwarding { place, entry } => write!(f, "{place}: forwarding of {entry} is not wanted"),
            Self::AddPolicyRule { place, rule } => write!(f, "{place}: routing rule {rule} is missing"),
            Self::RemovePolicyRule { place, rule } => write!(f, "{place}: routing rule {rule} is not wanted"),
            Self::SetTableRoute { place, route } => {
                write!(f, "{place}: route by {} of table {} is missing", route.gateway, route.table)
            }
            Self::RemoveTableRoute { place, route } => {
                write!(f, "{place}: route by {} of table {} is not wanted", route.gateway, route.table)
            }
            Self::SetLoopbackRoute { place, link } => write!(f, "{place}: route to ::1 of {link} is missing"),
            Self::Rules { place, family, changes } => {
                let what = if *family == TableFamily::Inet { "packet rules" } else { "rules for frames" };
                write!(f, "{place}: {what} differ in {} points", changes.len())
            }
            Self::Encrypt(changes) => {
                let first = changes.first().map(ToString::to_string).unwrap_or_default();
                write!(f, "host: encryption differs in {} points: {first}", changes.len())
            }
            Self::Balance { place, changes } => {
                let first = changes.first().map(ToString::to_string).unwrap_or_default();
                write!(f, "{place}: balancing differs in {} points: {first}", changes.len())
            }
        }
    }
}

/// Returns the operations that turn `seen` into `wanted`. Container namespaces that no longer exist are skipped, since
/// their links are gone too.
pub fn difference(wanted: &WantedState, seen: &ObservedState) -> Vec<Op> {
    let mut ops = Vec::new();
    push_removal_ops(wanted, seen, &mut ops);
    let missing = ObservedNamespace::default();
    for (place, want) in &wanted.places {
        match (place, seen.places.get(place)) {
            (_, Some(have)) => diff_namespace(place, want, have, seen, &mut ops),
            (NamespaceId::Container(_), None) => {}
            (NamespaceId::Overlay(network), None) => {
                ops.push(Op::CreateNamespace(network.clone()));
                diff_namespace(place, want, &missing, seen, &mut ops);
            }
            (NamespaceId::Host, None) => diff_namespace(place, want, &missing, seen, &mut ops),
        }
    }
    ops
}

/// Returns the ops that lead from `before` to `after`, without observing the kernel.
pub fn change(before: &WantedState, after: &WantedState) -> Vec<Op> {
    let places = before.places.iter().map(|(place, want)| (place.clone(), ObservedNamespace::of(want)));
    difference(after, &ObservedState { places: places.collect(), unreadable: Vec::new() })
}

/// Returns the operations that connect containers: veth ports for missing interfaces, and everything inside the
/// containers. The namespaces on the ports' side need not have been observed.
pub fn container_connect_ops(wanted: &WantedState, seen: &ObservedState) -> Vec<Op> {
    let mut ops = Vec::new();
    for (place, want) in &wanted.places {
        if let (NamespaceId::Container(_), Some(have)) = (place, seen.places.get(place)) {
            diff_namespace(place, want, have, seen, &mut ops);
            continue;
        }
        for (name, link) in &want.links {
            let LinkKind::Port(port) = &link.kind else { continue };
            let container = seen.places.get(&NamespaceId::Container(port.namespace.clone()));
            if container.is_some_and(|container| !container.links.contains_key(&port.interface)) {
                ops.push(Op::CreateLink { place: place.clone(), name: name.clone(), link: link.clone() });
            }
        }
    }
    ops
}

fn push_removal_ops(wanted: &WantedState, seen: &ObservedState, ops: &mut Vec<Op>) {
    let nothing = WantedNamespace::default();
    for (place, have) in &seen.places {
        match (place, wanted.places.get(place)) {
            (NamespaceId::Container(_), _) => {}
            (NamespaceId::Overlay(network), None) => ops.push(Op::RemoveNamespace(network.clone())),
            (_, want) => {
                let want = want.unwrap_or(&nothing);
                let extra = have.links.iter().filter(|(name, link)| is_leftover_link(place, name, link, want));
                ops.extend(extra.map(|(name, _)| Op::DeleteLink { place: place.clone(), name: name.clone() }));
                remove_stale_routing(place, want, have, ops);
                if !wanted.places.contains_key(place) {
                    let tables = [(TableFamily::Inet, &have.table), (TableFamily::Bridge, &have.guard)];
                    for (family, _) in tables.into_iter().filter(|(_, table)| table.is_some()) {
                        ops.push(Op::Rules { place: place.clone(), family, changes: vec![Change::DeleteTable] });
                    }
                    diff_ipvs(place, want, have, ops, |_| true);
                    diff_ipsec(want, have, ops);
                }
            }
        }
        let Some(want) = wanted.places.get(place) else { continue };
        for name in broken_links(want, have, seen) {
            ops.push(Op::DeleteLink { place: place.clone(), name });
        }
    }
}

fn remove_stale_routing(place: &NamespaceId, want: &WantedNamespace, have: &ObservedNamespace, ops: &mut Vec<Op>) {
    // The kernel identifies rules by their content, so remove a stale one before adding a new one.
    for rule in have.policy_rules.difference(&want.policy_rules) {
        ops.push(Op::RemovePolicyRule { place: place.clone(), rule: rule.clone() });
    }
    // A route is removed along with its link, and replaced by another in the same table.
    let is_replaced = |route: &TableRoute| {
        let same =
            |other: &&TableRoute| other.table == route.table && other.gateway.is_ipv4() == route.gateway.is_ipv4();
        want.table_routes.iter().any(|other| same(&other)) || !want.links.contains_key(&route.interface)
    };
    for route in have.table_routes.difference(&want.table_routes).filter(|route| !is_replaced(route)) {
        ops.push(Op::RemoveTableRoute { place: place.clone(), route: route.clone() });
    }
}

/// Whether a link is no longer wanted and is netd's to delete: marked as ours, or attached to an overlay's bridge.
fn is_leftover_link(place: &NamespaceId, name: &str, link: &ObservedLink, want: &WantedNamespace) -> bool {
    if want.links.contains_key(name) {
        return false;
    }
    link.is_ours() || (matches!(place, NamespaceId::Overlay(_)) && !link.bridge.is_empty())
}

/// Lists the links that must be recreated: veth ports whose peer interface is missing from the container, and tunnels
/// with wrong settings.
fn broken_links(want: &WantedNamespace, have: &ObservedNamespace, seen: &ObservedState) -> Vec<String> {
    let is_broken = |name: &String, link: &Link| {
        let Some(present) = have.links.get(name) else { return false };
        match &link.kind {
            LinkKind::Port(port) => {
                let container = seen.places.get(&NamespaceId::Container(port.namespace.clone()));
                container.is_some_and(|place| !place.links.contains_key(&port.interface))
            }
            LinkKind::Vxlan(tunnel) => {
                let mac_differs = tunnel.mac.is_some_and(|mac| present.mac != mac);
                mac_differs || present.tunnel != Some(Tunnel { mac: None, encrypted: false, ..tunnel.clone() })
            }
            LinkKind::Bridge { .. } | LinkKind::VethPeer { .. } | LinkKind::Direct { .. } => false,
            LinkKind::Vlan { .. } | LinkKind::Existing => false,
        }
    };
    want.links.iter().filter(|(name, link)| is_broken(name, link)).map(|(name, _)| name.clone()).collect()
}

fn diff_namespace(
    place: &NamespaceId,
    want: &WantedNamespace,
    have: &ObservedNamespace,
    seen: &ObservedState,
    ops: &mut Vec<Op>,
) {
    let broken = broken_links(want, have, seen);
    // Apply the bridge rules first, since a new port may send immediately.
    let changes = table::difference(want.guard.as_ref(), have.guard.as_ref());
    if !changes.is_empty() {
        ops.push(Op::Rules { place: place.clone(), family: TableFamily::Bridge, changes });
    }
    diff_links(place, want, have, seen, &broken, ops);
    diff_addresses(place, want, have, &broken, ops);
    let is_new = have.links.is_empty();
    for (key, value) in want.sysctls.iter().filter(|(key, value)| have.sysctls.get(*key) != Some(value)) {
        ops.push(Op::SetSysctl { place: place.clone(), key: key.clone(), value: value.clone(), optional: false });
    }
    // `net/ipv6/conf/LINK/KEY` exists only once its link does.
    let link_is_new = |key: &str| key.split('/').nth(3).is_some_and(|link| !have.links.contains_key(link));
    let is_due = |key: &String, value: &String| {
        let may_come = is_new || link_is_new(key);
        have.sysctls.get(key).map_or(may_come, |present| present != value)
    };
    let optional = want.optional_sysctls.iter().filter(|(key, value)| is_due(key, value));
    for (key, value) in optional.chain(want.initial_sysctls.iter().filter(|(key, _)| link_is_new(key))) {
        ops.push(Op::SetSysctl { place: place.clone(), key: key.clone(), value: value.clone(), optional: true });
    }
    for route in want.routes.difference(&have.routes) {
        ops.push(Op::SetDefaultRoute { place: place.clone(), route: route.clone() });
    }
    diff_forwarding(place, want, have, &broken, ops);
    let is_new = |link: &str| broken.iter().any(|name| name == link) || !have.links.contains_key(link);
    for route in want.table_routes.iter().filter(|route| is_new(&route.interface) || !have.table_routes.contains(route))
    {
        ops.push(Op::SetTableRoute { place: place.clone(), route: route.clone() });
    }
    for link in want.loopback_routes.iter().filter(|link| is_new(link) || !have.loopback_routes.contains(*link)) {
        ops.push(Op::SetLoopbackRoute { place: place.clone(), link: link.clone() });
    }
    for rule in want.policy_rules.difference(&have.policy_rules) {
        ops.push(Op::AddPolicyRule { place: place.clone(), rule: rule.clone() });
    }
    diff_ipsec(want, have, ops);
    // Marked packets must find their IPVS service, so add services before the marking rules and delete them after.
    diff_ipvs(place, want, have, ops, |change| !matches!(change, ipvs::Change::DeleteService(_)));
    let changes = table::difference(want.table.as_ref(), have.table.as_ref());
    if !changes.is_empty() {
        ops.push(Op::Rules { place: place.clone(), family: TableFamily::Inet, changes });
    }
    diff_ipvs(place, want, have, ops, |change| matches!(change, ipvs::Change::DeleteService(_)));
}

fn diff_ipsec(want: &WantedNamespace, have: &ObservedNamespace, ops: &mut Vec<Op>) {
    let changes = encryption::difference(&want.encryption, &have.encryption);
    if !changes.is_empty() {
        ops.push(Op::Encrypt(changes));
    }
}

/// Returns the ops for IPVS alone.
pub fn ipvs_ops(place: &NamespaceId, want: &WantedNamespace, have: &ObservedNamespace) -> Vec<Op> {
    let mut ops = Vec::new();
    diff_ipvs(place, want, have, &mut ops, |_| true);
    ops
}

/// Adds the IPVS changes selected by `take`. On the host, only skep's own services are removed, since other software
/// may use IPVS too.
fn diff_ipvs(
    place: &NamespaceId,
    want: &WantedNamespace,
    have: &ObservedNamespace,
    ops: &mut Vec<Op>,
    take: impl Fn(&ipvs::Change) -> bool,
) {
    let nothing = ipvs::ObservedIpvs::default();
    let have = have.balanced.as_ref().unwrap_or(&nothing);
    let is_ours = |service: &ipvs::Service| *place != NamespaceId::Host || is_mesh(service);
    let mut changes = ipvs::difference(want.balanced.as_ref(), have, is_ours);
    changes.retain(take);
    if !changes.is_empty() {
        ops.push(Op::Balance { place: place.clone(), changes });
    }
}

/// Adds the operations for static forwarding entries. All static entries on a tunnel are netd's, and a new link has
/// none.
fn diff_forwarding(
    place: &NamespaceId,
    want: &WantedNamespace,
    have: &ObservedNamespace,
    broken: &[String],
    ops: &mut Vec<Op>,
) {
    let is_tunnel = |name: &str| want.links.get(name).is_some_and(|link| matches!(link.kind, LinkKind::Vxlan(_)));
    let is_new = |entry: &Forwarding| broken.iter().any(|name| name == entry.link());
    // An entry with the same key replaces the old one without a gap.
    let places: BTreeSet<_> = want.forwarding.iter().map(Forwarding::place).collect();
    let stale = have.forwarding.difference(&want.forwarding).filter(|entry| !places.contains(&entry.place()));
    for entry in stale.filter(|entry| is_tunnel(entry.link()) && !is_new(entry)) {
        ops.push(Op::RemoveForwarding { place: place.clone(), entry: entry.clone() });
    }
    for entry in want.forwarding.iter().filter(|entry| is_new(entry) || !have.forwarding.contains(entry)) {
        ops.push(Op::AddForwarding { place: place.clone(), entry: entry.clone() });
    }
}

fn diff_addresses(
    place: &NamespaceId,
    want: &WantedNamespace,
    have: &ObservedNamespace,
    broken: &[String],
    ops: &mut Vec<Op>,
) {
    // All addresses on a bridge or tunnel that netd created are netd's. Other links may have foreign addresses.
    let is_ours = |link: &String| {
        want.links.get(link).is_some_and(|wanted| matches!(wanted.kind, LinkKind::Bridge { .. } | LinkKind::Vxlan(_)))
            && have.links.get(link).is_some_and(ObservedLink::is_ours)
    };
    let extra = have.addresses.difference(&want.addresses).filter(|(link, _)| is_ours(link) && !broken.contains(link));
    let mut disturbed = BTreeSet::new();
    for (link, address) in extra {
        // Removing a subnet's primary address also removes its secondary ones.
        if address.prefix_len() < address.max_prefix_len() {
            disturbed.insert(link);
        }
        ops.push(Op::RemoveAddress { place: place.clone(), link: link.clone(), address: *address });
    }
    let is_missing = |(link, address): &&(String, IpNet)| {
        disturbed.contains(link) || broken.contains(link) || !have.addresses.contains(&(link.clone(), *address))
    };
    for (link, address) in want.addresses.iter().filter(is_missing) {
        ops.push(Op::AddAddress { place: place.clone(), link: link.clone(), address: *address });
    }
}

fn diff_links(
    place: &NamespaceId,
    want: &WantedNamespace,
    have: &ObservedNamespace,
    seen: &ObservedState,
    broken: &[String],
    ops: &mut Vec<Op>,
) {
    // Bridges must exist before the links attached to them.
    let rank = |link: &Link| u8::from(!matches!(link.kind, LinkKind::Bridge { .. }));
    let mut ordered: Vec<_> = want.links.iter().collect();
    ordered.sort_by_key(|(_, link)| rank(link));
    for (name, link) in ordered {
        let present = have.links.get(name).filter(|_| !broken.contains(name));
        let op = match (&link.kind, present) {
            (LinkKind::Port(port), None)
                if !seen.places.contains_key(&NamespaceId::Container(port.namespace.clone())) =>
            {
                continue;
            }
            // A container interface is created with its veth port, but is down. Loopback cannot be created.
            (LinkKind::VethPeer { .. }, None) => {
                Op::UpdateLink { place: place.clone(), name: name.clone(), link: link.clone() }
            }
            (LinkKind::Vlan { .. }, Some(present)) if present.up => continue,
            (LinkKind::Existing, None) if !have.links.is_empty() => continue,
            (LinkKind::Existing, None) => {
                Op::UpdateLink { place: place.clone(), name: name.clone(), link: link.clone() }
            }
            (_, None) => Op::CreateLink { place: place.clone(), name: name.clone(), link: link.clone() },
            (_, Some(present)) if link_matches(link, present) => continue,
            (_, Some(_)) => Op::UpdateLink { place: place.clone(), name: name.clone(), link: link.clone() },
        };
        ops.push(op);
    }
}

fn link_matches(link: &Link, present: &ObservedLink) -> bool {
    let mac_fits = match link.kind {
        LinkKind::VethPeer { mac } => present.mac == mac,
        LinkKind::Direct { mode, mac, .. } => !mode.has_own_mac() || present.mac == mac,
        // The MAC address of a pre-existing bridge is not ours to change.
        LinkKind::Bridge { mac } => present.mac == mac || !present.is_ours(),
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
    present.up && mac_fits && port_fits && alias_fits && mtu_fits
}

#[cfg(test)]
#[path = "diff_tests.rs"]
mod tests;
