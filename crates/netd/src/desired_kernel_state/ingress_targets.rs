//! Computes the backends that this node load-balances each ingress port across.

use crate::desired_state::DesiredState;
use crate::ingress_port::{ForwardTarget, IngressPort};
use crate::nft::expression::IpFamily;
use crate::port_reservations::ProtocolAndPort;
use crate::routing_mesh::RoutingMesh;
use crate::rules::first_address_in_family;
use skep_model::id::{ContainerId, ServiceId};
use skep_model::network_state::{DesiredIngressPort, IngressBackend};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Computes the backends to which each ingress port forwards connections. `foreign` holds the ports that other programs
/// on this host listen on. Backends that cannot be reached are reported in `impossible`.
pub(super) fn compute_ingress_ports(
    desired: &DesiredState,
    mesh: Option<&RoutingMesh<'_>>,
    foreign: &BTreeSet<ProtocolAndPort>,
    impossible: &mut Vec<String>,
) -> Vec<IngressPort> {
    let tasks = local_containers_by_service(desired);
    let port_here = |port: &DesiredIngressPort| {
        let tasks = tasks.get(&port.service).into_iter().flatten().copied();
        let port = build_ingress_port(desired, mesh, port, tasks, impossible);
        match foreign.contains(&(port.protocol, port.published_port)) {
            true => IngressPort { is_foreign: true, everywhere: Vec::new(), ..port },
            false => port,
        }
    };
    desired.cluster.ingress.iter().map(port_here).collect()
}

/// Returns the local containers of each service, including those that the managers do not yet know are running.
fn local_containers_by_service(desired: &DesiredState) -> BTreeMap<&ServiceId, BTreeSet<&ContainerId>> {
    let mut tasks: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for endpoint in &desired.local.endpoints {
        if let Some(service) = &endpoint.service {
            tasks.entry(service).or_default().insert(&endpoint.container);
        }
    }
    tasks
}

fn build_ingress_port<'a>(
    desired: &DesiredState,
    mesh: Option<&RoutingMesh<'_>>,
    port: &DesiredIngressPort,
    tasks: impl Iterator<Item = &'a ContainerId>,
    impossible: &mut Vec<String>,
) -> IngressPort {
    let mut local = Vec::new();
    let mut draining = Vec::new();
    let mut remote = Vec::new();
    let mut unreachable = Vec::new();
    let published_port = port.published_port;
    for backend in port.backends.iter().filter(|backend| !desired.health.has_ended(backend.task())) {
        match backend {
            IngressBackend::Local { task, container, draining: is_draining, target_port } => {
                let addresses = gateway_bridge_addresses(desired, container);
                // A draining task's container may be gone before its state is updated.
                if addresses.is_empty() && !*is_draining {
                    impossible
                        .push(format!("ingress {published_port}: task {task} has no endpoint on the gateway bridge"));
                }
                let target_port = target_port.unwrap_or(port.target_port);
                let ipv6_port = desired.ipv6_relay_port(container, port).unwrap_or(target_port);
                let port_at = |address: IpAddr| if address.is_ipv4() { target_port } else { ipv6_port };
                let targets = addresses.into_iter().map(|address| ForwardTarget { address, port: port_at(address) });
                if *is_draining { &mut draining } else { &mut local }.extend(targets);
            }
            IngressBackend::Remote { task, node_address, ipv6 } => {
                let families = if *ipv6 { &[IpFamily::V4, IpFamily::V6][..] } else { &[IpFamily::V4] };
                let hops = families.iter().filter_map(|family| mesh?.peer_mesh_address(*node_address, *family));
                let is_unreachable = mesh.is_some_and(|mesh| desired.health.is_unreachable(&mesh.network.id, task));
                let targets = if is_unreachable { &mut unreachable } else { &mut remote };
                let before = targets.len();
                targets.extend(hops.map(|address| ForwardTarget { address, port: published_port }));
                if targets.len() == before {
                    let on = format!("is on a node that this one does not know as {node_address}");
                    impossible.push(format!("ingress {published_port}: task {task} {on}"));
                }
            }
        }
    }
    // The probes may be wrong, so an address family without a reachable target tries the unreachable ones.
    unreachable
        .retain(|target| !local.iter().chain(&remote).any(|other| other.address.is_ipv4() == target.address.is_ipv4()));
    let all_unreachable = !unreachable.is_empty();
    remote.extend(unreachable);
    local.sort_unstable();
    draining.sort_unstable();
    remote.sort_unstable();
    // Other nodes may briefly keep sending to a draining task, or learn that a task is running before this node does.
    let running = tasks.filter(|container| !has_container_ended(desired, port, container));
    let addresses = running.flat_map(|container| gateway_bridge_addresses(desired, container));
    let targets = addresses.map(|address| ForwardTarget { address, port: port.target_port });
    let fresh: Vec<ForwardTarget> =
        targets.filter(|target| !local.contains(target) && !draining.contains(target)).collect();
    let here = [IpFamily::V4, IpFamily::V6].into_iter().flat_map(|family| {
        let of = |targets: &Vec<ForwardTarget>| {
            targets
                .iter()
                .filter(|target| IpFamily::from_address(target.address) == family)
                .copied()
                .collect::<Vec<_>>()
        };
        [&local, &draining, &fresh].into_iter().map(of).find(|targets| !targets.is_empty()).unwrap_or_default()
    });
    let here = here.collect();
    local.extend(remote);
    IngressPort {
        published_port,
        protocol: port.protocol,
        by_source: port.by_source,
        is_loopback: port.is_loopback,
        is_foreign: false,
        everywhere: local,
        all_unreachable,
        here,
        draining,
        fresh,
    }
}

/// Whether the task that runs in the container `id` has ended. The container's endpoints can outlive it, because they
/// are not removed while the skep daemon is down.
fn has_container_ended(desired: &DesiredState, port: &DesiredIngressPort, id: &ContainerId) -> bool {
    let is_container =
        |backend: &&IngressBackend| matches!(backend, IngressBackend::Local { container, .. } if container == id);
    port.backends.iter().find(is_container).is_some_and(|backend| desired.health.has_ended(backend.task()))
}

/// Returns a container's addresses on the gateway bridge, at most one per address family.
fn gateway_bridge_addresses(desired: &DesiredState, container: &ContainerId) -> Vec<IpAddr> {
    let endpoint = desired.gateway_bridge_endpoint(container);
    let of = |family| endpoint.and_then(|endpoint| first_address_in_family(&endpoint.addresses, family));
    [IpFamily::V4, IpFamily::V6].into_iter().filter_map(of).collect()
}
