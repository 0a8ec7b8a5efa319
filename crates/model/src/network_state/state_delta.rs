//! Deltas between two network states of one node, so that the cost of announcing a new task does not grow with the size
//! of the state.
//!
//! Both states must be sorted ([`ClusterNetState::sort`]).

use super::{ClusterNetState, DesiredIngressPort, DesiredService, IngressBackend, RemoteEndpoint, ServiceBackend};
use crate::error::{Error, Result};
use crate::id::NetworkId;
use crate::node_link::{LinkNode, LinkState};
use crate::stored::deserialize_known_items;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The difference between two generations of a node's swarm network state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNetDelta {
    /// Generation of the state that this delta applies to.
    pub applies_to: u64,
    pub results_in: u64,
    /// The part of the new state for which no delta is computed: the networks, this node's addresses and the encryption
    /// keys. It is sent in full if any of it or `link_peers` changed, and is otherwise `None`.
    pub frame: Option<ClusterNetState>,
    pub link_peers: ListDelta<LinkNode>,
    pub node_addresses: ListDelta<IpAddr>,
    pub remotes: BTreeMap<NetworkId, ListDelta<RemoteEndpoint>>,
    pub services: ServiceOrPortListDelta<DesiredService, ServiceBackend>,
    pub ingress: ServiceOrPortListDelta<DesiredIngressPort, IngressBackend>,
}

/// The items removed from and added to a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: DeserializeOwned"))]
pub struct ListDelta<T> {
    #[serde(deserialize_with = "deserialize_known_items")]
    pub gone: Vec<T>,
    #[serde(deserialize_with = "deserialize_known_items")]
    pub new: Vec<T>,
}

/// The changes to a list of services or published ports (`T`), each of which has load balancer backends (`B`). An added
/// or changed item comes with only the changes to its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "T: DeserializeOwned, B: DeserializeOwned"))]
pub struct ServiceOrPortListDelta<T, B> {
    /// The services or published ports that were removed. Their backend lists are left empty.
    #[serde(deserialize_with = "deserialize_known_items")]
    pub gone: Vec<T>,
    #[serde(deserialize_with = "deserialize_known_items")]
    pub changed: Vec<(T, ListDelta<B>)>,
}

/// A service or published port whose connections are load-balanced across backends.
pub trait BalancerFrontend: Clone + PartialEq {
    type Backend: Ord + Clone;

    /// Orders services or ports by the fields that identify them, so that two versions of the same item compare equal.
    /// Their lists are sorted in this order.
    fn cmp_by_identity(&self, other: &Self) -> Ordering;
    fn backends(&self) -> &[Self::Backend];
    fn backends_mut(&mut self) -> &mut Vec<Self::Backend>;
    /// Returns a copy without the backends.
    #[must_use]
    fn without_backends(&self) -> Self;
    fn eq_ignoring_backends(&self, other: &Self) -> bool;
}

impl BalancerFrontend for DesiredService {
    type Backend = ServiceBackend;

    fn cmp_by_identity(&self, other: &Self) -> Ordering {
        (&self.network, &self.id).cmp(&(&other.network, &other.id))
    }

    fn backends(&self) -> &[ServiceBackend] {
        &self.backends
    }

    fn backends_mut(&mut self) -> &mut Vec<ServiceBackend> {
        &mut self.backends
    }

    fn without_backends(&self) -> Self {
        let Self { id, name, aliases, network, vip, vip_ipv6, by_source, resolves_to_own_task, backends: _ } = self;
        Self {
            id: id.clone(),
            name: name.clone(),
            aliases: aliases.clone(),
            network: network.clone(),
            vip: *vip,
            vip_ipv6: *vip_ipv6,
            by_source: *by_source,
            resolves_to_own_task: *resolves_to_own_task,
            backends: Vec::new(),
        }
    }

    fn eq_ignoring_backends(&self, other: &Self) -> bool {
        let Self { id, name, aliases, network, vip, vip_ipv6, by_source, resolves_to_own_task, backends: _ } = self;
        (id, name, aliases, network) == (&other.id, &other.name, &other.aliases, &other.network)
            && (vip, vip_ipv6, by_source) == (&other.vip, &other.vip_ipv6, &other.by_source)
            && *resolves_to_own_task == other.resolves_to_own_task
    }
}

impl BalancerFrontend for DesiredIngressPort {
    type Backend = IngressBackend;

    fn cmp_by_identity(&self, other: &Self) -> Ordering {
        (self.published_port, self.protocol).cmp(&(other.published_port, other.protocol))
    }

    fn backends(&self) -> &[IngressBackend] {
        &self.backends
    }

    fn backends_mut(&mut self) -> &mut Vec<IngressBackend> {
        &mut self.backends
    }

    fn without_backends(&self) -> Self {
        let Self { service, published_port, target_port, protocol, by_source, is_loopback, backends: _ } = self;
        Self {
            service: service.clone(),
            published_port: *published_port,
            target_port: *target_port,
            protocol: *protocol,
            by_source: *by_source,
            is_loopback: *is_loopback,
            backends: Vec::new(),
        }
    }

    fn eq_ignoring_backends(&self, other: &Self) -> bool {
        let Self { service, published_port, target_port, protocol, by_source, is_loopback, backends: _ } = self;
        (service, published_port, is_loopback) == (&other.service, &other.published_port, &other.is_loopback)
            && (target_port, protocol, by_source) == (&other.target_port, &other.protocol, &other.by_source)
    }
}

/// Finds the item with the same identity as `one` in a sorted list.
pub fn find_frontend_by_identity<'a, T: BalancerFrontend>(list: &'a [T], one: &T) -> Option<&'a T> {
    list.binary_search_by(|member| member.cmp_by_identity(one)).ok().and_then(|at| list.get(at))
}

impl<T> Default for ListDelta<T> {
    fn default() -> Self {
        Self { gone: Vec::new(), new: Vec::new() }
    }
}

impl<T, B> Default for ServiceOrPortListDelta<T, B> {
    fn default() -> Self {
        Self { gone: Vec::new(), changed: Vec::new() }
    }
}

impl<T: Ord + Clone> ListDelta<T> {
    fn between<'a>(before: impl IntoIterator<Item = &'a T>, after: impl IntoIterator<Item = &'a T>) -> Self
    where
        T: 'a,
    {
        let mut change = Self::default();
        let mut before = before.into_iter().peekable();
        for member in after {
            while let Some(gone) = before.next_if(|other| *other < member) {
                change.gone.push(gone.clone());
            }
            if before.next_if(|other| *other == member).is_none() {
                change.new.push(member.clone());
            }
        }
        change.gone.extend(before.cloned());
        change
    }

    pub fn is_empty(&self) -> bool {
        self.gone.is_empty() && self.new.is_empty()
    }

    fn apply(&self, list: &mut Vec<T>) {
        for gone in &self.gone {
            if let Ok(at) = list.binary_search(gone) {
                list.remove(at);
            }
        }
        for new in &self.new {
            if let Err(at) = list.binary_search(new) {
                list.insert(at, new.clone());
            }
        }
    }
}

impl<T: BalancerFrontend> ServiceOrPortListDelta<T, T::Backend> {
    fn between(before: &[T], after: &[T]) -> Self {
        let mut change = Self::default();
        let mut before = before.iter().peekable();
        for member in after {
            while let Some(gone) = before.next_if(|other| other.cmp_by_identity(member) == Ordering::Less) {
                change.gone.push(gone.without_backends());
            }
            let known = before.next_if(|other| other.cmp_by_identity(member) == Ordering::Equal);
            let backends = ListDelta::between(known.map_or(&[][..], T::backends), member.backends());
            if !backends.is_empty() || !known.is_some_and(|known| known.eq_ignoring_backends(member)) {
                change.changed.push((member.without_backends(), backends));
            }
        }
        change.gone.extend(before.map(T::without_backends));
        change
    }

    pub fn is_empty(&self) -> bool {
        self.gone.is_empty() && self.changed.is_empty()
    }

    /// Iterates over all removed, added and changed items.
    pub fn changed_frontends(&self) -> impl Iterator<Item = &T> {
        self.gone.iter().chain(self.changed.iter().map(|(head, _)| head))
    }

    fn apply(&self, list: &mut Vec<T>) {
        for gone in &self.gone {
            if let Ok(at) = list.binary_search_by(|member| member.cmp_by_identity(gone)) {
                list.remove(at);
            }
        }
        for (head, backends) in &self.changed {
            let mut changed = head.without_backends();
            match list.binary_search_by(|member| member.cmp_by_identity(head)) {
                Ok(at) => {
                    std::mem::swap(changed.backends_mut(), list[at].backends_mut());
                    backends.apply(changed.backends_mut());
                    list[at] = changed;
                }
                Err(at) => {
                    backends.apply(changed.backends_mut());
                    list.insert(at, changed);
                }
            }
        }
    }
}

impl ClusterNetDelta {
    /// Computes the difference of two sorted states.
    pub fn between(before: &ClusterNetState, after: &ClusterNetState) -> Self {
        let ids: BTreeSet<&NetworkId> = before.remotes.keys().chain(after.remotes.keys()).collect();
        let remotes = ids.into_iter().filter_map(|id| {
            let change =
                ListDelta::between(before.remote_endpoints_on_network(id), after.remote_endpoints_on_network(id));
            (!change.is_empty()).then(|| (id.clone(), change))
        });
        Self {
            applies_to: before.generation,
            results_in: after.generation,
            frame: (!before.eq_ignoring_delta_encoded_fields(after))
                .then(|| after.clone_without_delta_encoded_fields()),
            link_peers: ListDelta::between(before.link_peers(), after.link_peers()),
            node_addresses: ListDelta::between(&before.node_addresses, &after.node_addresses),
            remotes: remotes.collect(),
            services: ServiceOrPortListDelta::between(&before.services, &after.services),
            ingress: ServiceOrPortListDelta::between(&before.ingress, &after.ingress),
        }
    }

    /// Returns the link that results from applying this delta to `before`.
    pub fn link_after(&self, before: &ClusterNetState) -> Option<Arc<LinkState>> {
        let Some(frame) = &self.frame else { return before.link.clone() };
        let mut link = LinkState { peers: before.link_peers().to_vec(), ..frame.link.as_deref()?.clone() };
        self.link_peers.apply(&mut link.peers);
        Some(Arc::new(link))
    }
}

impl ClusterNetState {
    /// Sorts the lists, as required for computing deltas. The order has no other meaning.
    pub fn sort(&mut self) {
        self.remotes.retain(|_, remotes| !remotes.is_empty());
        self.remotes.values_mut().for_each(|remotes| remotes.sort_unstable());
        self.services.sort_unstable_by(BalancerFrontend::cmp_by_identity);
        self.services.iter_mut().for_each(|service| service.backends.sort_unstable());
        self.ingress.sort_unstable_by(BalancerFrontend::cmp_by_identity);
        self.ingress.iter_mut().for_each(|port| port.backends.sort_unstable());
    }

    /// Lists a network's endpoints on other nodes.
    pub fn remote_endpoints_on_network(&self, network: &NetworkId) -> &[RemoteEndpoint] {
        self.remotes.get(network).map(Vec::as_slice).unwrap_or_default()
    }

    /// Applies a delta to the state that it was computed from.
    ///
    /// # Errors
    /// The delta is for another generation. The state is left unchanged.
    pub fn apply_delta(&mut self, change: &ClusterNetDelta) -> Result<()> {
        if change.applies_to != self.generation || change.results_in < self.generation {
            let present = self.generation;
            let meant = change.applies_to;
            return Err(Error::conflict(format!(
                "a change of network state {meant} does not fit the present {present}"
            )));
        }
        if let Some(frame) = &change.frame {
            let link = change.link_after(self);
            let lists = std::mem::replace(self, Self { link, ..frame.clone() });
            self.node_addresses = lists.node_addresses;
            self.remotes = lists.remotes;
            self.services = lists.services;
            self.ingress = lists.ingress;
        }
        self.generation = change.results_in;
        for gone in &change.node_addresses.gone {
            self.node_addresses.remove(gone);
        }
        self.node_addresses.extend(change.node_addresses.new.iter().copied());
        for (network, change) in &change.remotes {
            let remotes = self.remotes.entry(network.clone()).or_default();
            change.apply(remotes);
            if remotes.is_empty() {
                self.remotes.remove(network);
            }
        }
        change.services.apply(&mut self.services);
        change.ingress.apply(&mut self.ingress);
        Ok(())
    }

    fn link_peers(&self) -> &[LinkNode] {
        self.link.as_ref().map_or(&[], |link| &link.peers)
    }

    /// Returns a copy without the services, ingress ports, remote endpoints, node addresses and the link's peers, whose
    /// changes are sent as deltas.
    fn clone_without_delta_encoded_fields(&self) -> Self {
        Self {
            generation: self.generation,
            data_path_address: self.data_path_address,
            networks: self.networks.clone(),
            load_balancer_addresses: self.load_balancer_addresses.clone(),
            load_balancer_addresses_ipv6: self.load_balancer_addresses_ipv6.clone(),
            keys: self.keys.clone(),
            leader_knows_link: self.leader_knows_link,
            link: self.link.as_deref().map(|link| Arc::new(LinkState { peers: Vec::new(), ..link.clone() })),
            ..Self::default()
        }
    }

    fn eq_ignoring_delta_encoded_fields(&self, other: &Self) -> bool {
        self.data_path_address == other.data_path_address
            && self.networks == other.networks
            && self.load_balancer_addresses == other.load_balancer_addresses
            && self.load_balancer_addresses_ipv6 == other.load_balancer_addresses_ipv6
            && self.keys == other.keys
            && self.link == other.link
            && self.leader_knows_link == other.leader_knows_link
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{ContainerId, TaskId};
    use crate::node_link::InnerAddresses;

    /// Services `a`, `b`... each with these backends, and a port for each.
    fn state(generation: u64, services: &[(&str, &[u8])]) -> ClusterNetState {
        let network = NetworkId("n".into());
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        let mut state = ClusterNetState { generation, ..ClusterNetState::default() };
        for ((id, backends), port) in services.iter().zip(8000..) {
            let task = |last: &u8| TaskId(format!("{id}{last}"));
            let backend = |last: &u8| ServiceBackend {
                task: task(last),
                address: address(*last),
                name: String::new(),
                aliases: Vec::new(),
                weight: 1,
            };
            let local = |last: &u8| IngressBackend::Local {
                task: task(last),
                container: ContainerId::default(),
                draining: false,
                target_port: None,
            };
            let remote = |last: &u8| RemoteEndpoint {
                addresses: vec![address(*last)],
                mac: [2, 66, 10, 0, 0, *last],
                tunnel: address(200),
                responds_to_probes: false,
            };
            state.services.push(DesiredService {
                id: (*id).into(),
                name: (*id).into(),
                aliases: Vec::new(),
                network: network.clone(),
                vip: None,
                vip_ipv6: None,
                by_source: false,
                resolves_to_own_task: false,
                backends: backends.iter().map(backend).collect(),
            });
            state.ingress.push(DesiredIngressPort {
                service: (*id).into(),
                published_port: port,
                target_port: 80,
                protocol: crate::network::Protocol::Tcp,
                by_source: false,
                is_loopback: false,
                backends: backends.iter().map(local).collect(),
            });
            state.remotes.entry(network.clone()).or_default().extend(backends.iter().map(remote));
            state.node_addresses.extend(backends.iter().map(|last| address(*last)));
        }
        state.sort();
        state
    }

    fn check(before: &ClusterNetState, after: &ClusterNetState, expect_changed: usize) {
        let change = ClusterNetDelta::between(before, after);
        assert_eq!(change.services.changed_frontends().count(), expect_changed);
        let mut changed = before.clone();
        changed.apply_delta(&change).unwrap();
        assert_eq!(changed, *after);
    }

    #[test]
    fn a_difference_leads_from_any_state_to_any_other() {
        let states: [&[(&str, &[u8])]; 6] = [
            &[],
            &[("a", &[1, 2])],
            &[("a", &[2, 3]), ("b", &[4])],
            &[("b", &[4]), ("c", &[])],
            &[("c", &[9, 8, 7])],
            &[("a", &[1, 2]), ("b", &[4])],
        ];
        for before in states {
            for after in states {
                let before = state(1, before);
                let after = state(2, after);
                let change = ClusterNetDelta::between(&before, &after);
                let mut changed = before.clone();
                changed.apply_delta(&change).unwrap();
                assert_eq!(changed, after);
            }
        }
    }

    #[test]
    fn only_what_changed_is_in_it() {
        let before = state(1, &[("a", &[1, 2]), ("b", &[3])]);
        check(&before, &state(2, &[("a", &[1, 2]), ("b", &[3])]), 0);
        check(&before, &state(2, &[("a", &[1, 5]), ("b", &[3])]), 1);
        let mut renamed = state(2, &[("a", &[1, 2]), ("b", &[3])]);
        renamed.services[1].name = "other".into();
        check(&before, &renamed, 1);
        let mut moved = state(2, &[("a", &[1, 2]), ("b", &[3])]);
        moved.data_path_address = Some(IpAddr::from([10, 1, 1, 1]));
        check(&before, &moved, 0);
        assert!(ClusterNetDelta::between(&before, &moved).frame.is_some());
    }

    #[test]
    fn a_difference_for_another_state_changes_nothing() {
        let one = state(1, &[]);
        let two = state(2, &[("a", &[1])]);
        let three = state(3, &[("a", &[2])]);
        let mut changed = one.clone();
        assert!(changed.apply_delta(&ClusterNetDelta::between(&two, &three)).is_err());
        assert_eq!(changed, one);
    }

    fn linked_state(peers: &[u8], down: u8) -> ClusterNetState {
        let node = |number: &u8| LinkNode {
            tunnel: [10, 0, 0, *number].into(),
            name: format!("node{number}"),
            number: (*number).into(),
            key: [*number; 32],
            relay_block: None,
            endpoints: Vec::new(),
            is_down: *number == down,
        };
        let link = LinkState {
            is_required: false,
            inner: InnerAddresses::Ipv4,
            vxlan_port: 4789,
            key_rotation: String::new(),
            checks_plain: false,
            keeps_key_in_memory: false,
            own: node(&1),
            peers: peers.iter().map(node).collect(),
            plain_nodes: BTreeMap::new(),
        };
        ClusterNetState { link: Some(Arc::new(link)), ..ClusterNetState::default() }
    }

    #[test]
    fn only_the_changed_peers_of_the_link_are_sent() {
        let states = [linked_state(&[2, 9, 10], 0), linked_state(&[2, 9, 10], 9), linked_state(&[3], 0), state(0, &[])];
        for before in &states {
            states.iter().for_each(|after| check(before, after, 0));
        }
        let change = ClusterNetDelta::between(&states[0], &states[1]);
        assert_eq!((change.link_peers.new.len(), change.frame.unwrap().link_peers().len()), (1, 0));
    }
}
