//! Extracts the part of the desired state that a change affects, for incremental updates.
//!
//! The kernel state for one service, port or remote endpoint is independent of the others, so diffing this part before
//! and after the change gives the same result as diffing the whole state.
//!
//! The whole kernel state is compared only periodically, and after outside changes.

use crate::desired_state::DesiredState;
use crate::load_balancer::LoadBalancer;
use skep_model::id::{ContainerId, NetworkId};
use skep_model::network_state::state_delta::{
    BalancerFrontend, ClusterNetDelta, ListDelta, ServiceOrPortListDelta, find_frontend_by_identity,
};
use skep_model::network_state::{
    ClusterNetState, DesiredEndpoint, DesiredNetwork, IngressBackend, LocalNetState, NetworkKind, PeerEncryptionKeys,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Whether a delta can be applied without reconciling the whole network state. A full reconciliation is needed if the
/// delta changes networks or this node's own addresses, which affect everything. It is also needed if the delta adds or
/// removes a published port, because netd holds a socket for each.
pub fn can_apply_incrementally(desired: &DesiredState, change: &ClusterNetDelta, balancer: &dyn LoadBalancer) -> bool {
    let ingress = &desired.cluster.ingress;
    let keeps_ports = change.ingress.gone.is_empty()
        && change.ingress.changed.iter().all(|(port, _)| {
            find_frontend_by_identity(ingress, port).is_some_and(|known| known.eq_ignoring_backends(port))
        });
    // Every IPVS service lists every node of the mesh.
    let balances_mesh = balancer.routing_mesh_ipvs_services(&[], &[], &[]).is_some();
    let mesh = desired.cluster.networks.iter().find(|network| is_routing_mesh_network(network));
    let keeps_mesh = mesh.is_none_or(|mesh| !change.remotes.contains_key(&mesh.id));
    change.frame.is_none() && keeps_ports && (keeps_mesh || !balances_mesh)
}

fn is_routing_mesh_network(network: &DesiredNetwork) -> bool {
    matches!(network.kind, NetworkKind::Mesh { .. })
}

/// Returns the part of the current desired state that `change` affects.
pub fn state_affected_by_delta(desired: &DesiredState, change: &ClusterNetDelta) -> DesiredState {
    let all = &desired.cluster;
    let services = frontends_affected_by_delta(&change.services, &all.services);
    let ingress = frontends_affected_by_delta(&change.ingress, &all.ingress);
    let ids: BTreeSet<&NetworkId> =
        change.remotes.keys().chain(change.services.changed_frontends().map(|service| &service.network)).collect();
    let networks = all.networks.iter().filter(|network| is_routing_mesh_network(network) || ids.contains(&network.id));
    let mut remotes: BTreeMap<NetworkId, _> = change
        .remotes
        .iter()
        .map(|(id, change)| {
            (
                id.clone(),
                filter_added_and_removed_items(change, |member| {
                    all.remote_endpoints_on_network(id).binary_search(member).is_ok()
                }),
            )
        })
        .collect();
    // Include the backends from both before and after the change each time, so that other state that refers to them is
    // kept.
    let listed = change.ingress.changed.iter().flat_map(|(_, backends)| backends.gone.iter().chain(&backends.new));
    let behind_ports: Vec<&IngressBackend> = ingress.iter().flat_map(|port| &port.backends).chain(listed).collect();
    if let Some(mesh) = all.networks.iter().find(|network| is_routing_mesh_network(network)) {
        let nodes: BTreeSet<IpAddr> = behind_ports.iter().copied().filter_map(remote_backend_address).collect();
        let is_changed_node = |address: Option<&IpAddr>| address.is_some_and(|address| nodes.contains(address));
        let known = all
            .remote_endpoints_on_network(&mesh.id)
            .iter()
            .filter(|remote| is_changed_node(remote.addresses.first()))
            .cloned();
        let on_mesh = remotes.entry(mesh.id.clone()).or_default();
        on_mesh.extend(known);
        on_mesh.sort_unstable();
        on_mesh.dedup();
    }
    let mut containers: BTreeSet<&ContainerId> =
        behind_ports.iter().copied().filter_map(local_backend_container).collect();
    let is_behind = |attachment: &&DesiredEndpoint| {
        attachment.service.as_ref().is_some_and(|id| ingress.iter().any(|port| port.service == *id))
    };
    containers.extend(desired.local.endpoints.iter().filter(is_behind).map(|attachment| &attachment.container));
    DesiredState {
        local: local_state_for_containers(desired, &containers),
        cluster: ClusterNetState {
            generation: all.generation,
            data_path_address: all.data_path_address,
            networks: networks.cloned().collect(),
            remotes,
            load_balancer_addresses: all.load_balancer_addresses.clone(),
            load_balancer_addresses_ipv6: all.load_balancer_addresses_ipv6.clone(),
            node_addresses: filter_added_and_removed_items(&change.node_addresses, |member| {
                all.node_addresses.contains(member)
            })
            .into_iter()
            .collect(),
            services,
            ingress,
            keys: PeerEncryptionKeys::new(),
            link: all.link.clone(),
            leader_knows_link: all.leader_knows_link,
        },
        link_paths: desired.link_paths.clone(),
        tunnels: affected_tunnel_peers(desired, change),
        ipv6_relay_ports: desired.ipv6_relay_ports.clone(),
        health: desired.health.clone(),
        ..DesiredState::default()
    }
}

fn affected_tunnel_peers(desired: &DesiredState, change: &ClusterNetDelta) -> BTreeMap<IpAddr, usize> {
    let remotes = change.remotes.values().flat_map(|change| change.gone.iter().chain(&change.new));
    let tunnels = remotes.filter_map(|remote| desired.tunnels.get_key_value(&remote.tunnel));
    tunnels.map(|(end, endpoints)| (*end, *endpoints)).collect()
}

fn frontends_affected_by_delta<T: BalancerFrontend>(
    change: &ServiceOrPortListDelta<T, T::Backend>,
    all: &[T],
) -> Vec<T> {
    change.changed_frontends().filter_map(|head| find_frontend_by_identity(all, head)).cloned().collect()
}

fn filter_added_and_removed_items<T: Clone>(change: &ListDelta<T>, is_there: impl Fn(&T) -> bool) -> Vec<T> {
    change.gone.iter().chain(&change.new).filter(|member| is_there(member)).cloned().collect()
}

fn remote_backend_address(backend: &IngressBackend) -> Option<IpAddr> {
    match backend {
        IngressBackend::Remote { node_address, .. } => Some(*node_address),
        IngressBackend::Local { .. } => None,
    }
}

fn local_backend_container(backend: &IngressBackend) -> Option<&ContainerId> {
    match backend {
        IngressBackend::Local { container, .. } => Some(container),
        IngressBackend::Remote { .. } => None,
    }
}

/// Returns a copy of the local network state with only the bridge endpoints of `containers`. Those are the endpoints to
/// which published ports are forwarded.
fn local_state_for_containers(desired: &DesiredState, containers: &BTreeSet<&ContainerId>) -> LocalNetState {
    if containers.is_empty() {
        return LocalNetState::default();
    }
    let bridges = desired.local.networks.clone();
    let is_there = |id: &NetworkId| bridges.iter().any(|network| network.id == *id);
    let attachments = desired.local.endpoints.iter();
    let attachments = attachments
        .filter(|attachment| containers.contains(&attachment.container) && is_there(&attachment.network))
        .cloned()
        .collect();
    LocalNetState { networks: bridges, endpoints: attachments, ..LocalNetState::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired_kernel_state::{HostNetworkProperties, compute_kernel_state};
    use crate::kernel_state::{DesiredKernelState, NamespaceId};
    use crate::kernel_state_diff;
    use crate::load_balancer::ipvs::IpvsBalancer;
    use crate::load_balancer::nftables::NftablesBalancer;
    use skep_model::id::{EndpointId, TaskId};
    use skep_model::network::{Protocol, mac_from_ip};
    use skep_model::network_state::{DesiredIngressPort, DesiredService, RemoteEndpoint, ServiceBackend, Subnet};
    use std::path::PathBuf;

    const NODES: u8 = 4;
    const TASKS: u8 = 12;

    fn on(network: u8, last: u8) -> IpAddr {
        IpAddr::from([10, 0, network, last])
    }

    fn network(number: u8) -> DesiredNetwork {
        let (kind, net) = match number {
            0 => (NetworkKind::Mesh { vni: 4096, vxlan_port: 4789 }, "10.0.0.0/24"),
            _ => (NetworkKind::Overlay { vni: 4097, vxlan_port: 4789 }, "10.0.1.0/24"),
        };
        DesiredNetwork {
            id: NetworkId(format!("n{number}")),
            name: format!("n{number}"),
            kind,
            subnets: vec![Subnet { net: net.parse().unwrap(), gateway: None }],
            internal: false,
            mtu: 0,
            dns: true,
            encrypted: false,
            exits: Vec::new(),
        }
    }

    /// The first node's state: three services with a port each, and a task for each number that is
    /// set in `tasks`, spread over nodes and services.
    fn state(generation: u64, tasks: u16) -> ClusterNetState {
        let node = |task: u8| task % NODES;
        let present: Vec<u8> = (0..TASKS).filter(|task| tasks & (1 << task) != 0).collect();
        let remote = |address: IpAddr, node: u8| RemoteEndpoint {
            addresses: vec![address],
            mac: mac_from_ip(address),
            tunnel: IpAddr::from([10, 99, 0, node]),
            responds_to_probes: false,
        };
        let id = |task: u8| TaskId(format!("t{task}"));
        let ingress_backend = |task: u8| match node(task) {
            0 => IngressBackend::Local {
                task: id(task),
                container: ContainerId(format!("c{task}")),
                draining: false,
                target_port: (task == 8).then_some(81),
            },
            node => IngressBackend::Remote { task: id(task), node_address: on(0, 100 + node), ipv6: task % 5 == 2 },
        };
        let backend = |task: u8| ServiceBackend {
            task: id(task),
            address: on(1, task + 10),
            name: String::new(),
            aliases: Vec::new(),
            weight: 1,
        };
        let of = |service: u8| present.iter().copied().filter(move |task| task % 3 == service);
        let mut state = ClusterNetState {
            generation,
            data_path_address: Some(IpAddr::from([10, 99, 0, 0])),
            networks: vec![network(0), network(1)],
            load_balancer_addresses: (0..2)
                .map(|number| (network(number).id, format!("{}/24", on(number, 100)).parse().unwrap()))
                .collect(),
            ..ClusterNetState::default()
        };
        let others = present.iter().filter(|task| node(**task) != 0);
        let on_overlay = others.map(|task| remote(on(1, *task + 10), node(*task))).collect();
        let nodes: BTreeSet<u8> = present.iter().map(|task| node(*task)).filter(|node| *node != 0).collect();
        state.remotes = [(network(1).id, on_overlay)].into();
        state.remotes.insert(network(0).id, nodes.iter().map(|node| remote(on(0, 100 + node), *node)).collect());
        state.node_addresses = nodes.iter().map(|node| IpAddr::from([10, 99, 0, *node])).collect();
        for service in 0..3 {
            state.services.push(DesiredService {
                id: format!("s{service}").as_str().into(),
                name: format!("s{service}"),
                aliases: Vec::new(),
                network: network(1).id,
                vip: Some(on(1, 200 + service)),
                vip_ipv6: None,
                by_source: service == 2,
                resolves_to_own_task: false,
                backends: of(service).map(backend).collect(),
            });
            state.ingress.push(DesiredIngressPort {
                service: format!("s{service}").as_str().into(),
                published_port: 8000 + u16::from(service),
                target_port: 80,
                protocol: Protocol::Tcp,
                by_source: service == 2,
                is_loopback: false,
                backends: of(service).map(ingress_backend).collect(),
            });
        }
        state.sort();
        state
    }

    /// Returns a local state in which every task of this node already has its endpoints.
    fn local() -> LocalNetState {
        let mut bridge = network(2);
        bridge.kind = NetworkKind::Bridge { bridge: "br".into(), inter_container: false, masquerade: true };
        let attachment = |task: u8| DesiredEndpoint {
            id: EndpointId(format!("e{task}")),
            container: ContainerId(format!("c{task}")),
            network: bridge.id.clone(),
            netns: PathBuf::from("/nowhere"),
            netns_start_ticks: 0,
            interface: "eth1".into(),
            addresses: vec![format!("172.18.0.{}/16", task + 2).parse().unwrap()],
            mac: [2, 0, 0, 0, 0, task],
            default_route: false,
            dns_names: Vec::new(),
            ports: Vec::new(),
            service: Some(format!("s{}", task % 3).as_str().into()),
            sysctls: BTreeMap::new(),
        };
        let endpoints = (0..TASKS).step_by(usize::from(NODES)).map(attachment).collect();
        LocalNetState { networks: vec![bridge.clone()], endpoints, ..LocalNetState::default() }
    }

    fn ops(before: &DesiredKernelState, after: &DesiredKernelState) -> Vec<String> {
        let networks = |wanted: &DesiredKernelState| {
            let mut wanted = wanted.clone();
            wanted.namespaces.retain(|netns, _| !matches!(netns, NamespaceId::Container(_)));
            wanted
        };
        let mut ops: Vec<String> = kernel_state_diff::diff_desired_states(&networks(before), &networks(after))
            .iter()
            .map(|op| format!("{op:?}"))
            .collect();
        ops.sort();
        ops
    }

    /// Checks for many pairs of states that the incremental diff equals the full diff.
    #[test]
    fn the_difference_of_a_part_is_that_of_the_whole() {
        for balancer in [&NftablesBalancer as &dyn LoadBalancer, &IpvsBalancer] {
            let host_properties = HostNetworkProperties {
                balancer,
                bridges_are_filtered: false,
                underlay: None,
                source: None,
                has_ipv6: true,
                encrypts: false,
                foreign_ports: &BTreeSet::new(),
                foreign_tunnels: &BTreeMap::new(),
                docker_bridges: &BTreeSet::new(),
                foreign_rule_priorities: &BTreeSet::new(),
                prepares_downgrade: false,
                has_custom_half_closed_timeout: false,
            };
            let mut tasks = 0x0421_u16;
            let mut apart = 0;
            for round in 0..60_u64 {
                // Walks through neighbouring states; each step adds or removes up to three tasks.
                let next = tasks ^ (1 << (round * 5 % 12)) ^ (1 << (round * 7 % 12)) ^ (1 << (round / 12 % 12));
                let next = next & 0x0fff;
                let mut desired = DesiredState { local: local(), ..DesiredState::default() };
                desired.set_cluster_state(state(round, tasks)).unwrap();
                let change = ClusterNetDelta::between(&desired.cluster, &state(round + 1, next));
                let whole = compute_kernel_state(&desired, &host_properties);
                let part = compute_kernel_state(&state_affected_by_delta(&desired, &change), &host_properties);
                let is_incremental = can_apply_incrementally(&desired, &change, balancer);
                desired.apply_cluster_delta(&change).unwrap();
                if is_incremental {
                    let whole_after = compute_kernel_state(&desired, &host_properties);
                    let part_after =
                        compute_kernel_state(&state_affected_by_delta(&desired, &change), &host_properties);
                    assert!(part_after.impossible.is_empty(), "{:?}", part_after.impossible);
                    assert_eq!(ops(&part, &part_after), ops(&whole, &whole_after), "{tasks:#b} to {next:#b}");
                    assert_eq!(&part.backends - &part_after.backends, &whole.backends - &whole_after.backends);
                    assert_eq!(
                        &part_after.udp_destinations - &part.udp_destinations,
                        &whole_after.udp_destinations - &whole.udp_destinations
                    );
                    apart += 1;
                }
                tasks = next;
            }
            assert!(apart > 0, "{}: {apart}", balancer.name());
        }
    }
}
