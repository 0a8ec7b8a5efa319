//! Traces the path of a service's packets, to help debug packet loss. Pure functions of the desired state, the observed
//! state and the kernel's counters.

use crate::desired_kernel_state::OVERLAY_BRIDGE;
use crate::desired_state::DesiredState;
use crate::kernel::apply_ops::NamespaceFlowsAndCounters;
use crate::kernel_state::host_veth_name;
use crate::kernel_state::{
    DesiredKernelState, ForwardingEntry, MESH_TUNNEL, NamespaceId, OVERLAY_TUNNEL, ObservedKernelState,
};
use crate::namespace_names;
use crate::port_reservations::HostPort;
use crate::routing_mesh::RoutingMesh;
use crate::rules::{anti_spoofing, first_address_in_family, protocol_number};
use crate::{kernel_state_diff, nft::expression::IpFamily};
use skep_model::id::{NetworkId, ServiceId, TaskId};
use skep_model::network_state::{DesiredEndpoint, DesiredIngressPort, DesiredService, IngressBackend, ServiceBackend};
use skep_model::packet_path_trace::{
    BackendPathTrace, IngressPortTrace, LinkCounters, NetworkPathTrace, RouteToBackend, ServicePathTrace,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

const FAMILIES: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

/// The desired state, observed kernel state and counters from which the packet path to a service is traced.
pub struct TraceInputs<'a> {
    pub desired: &'a DesiredState,
    /// The desired kernel state, excluding container namespaces.
    pub wanted: &'a DesiredKernelState,
    pub seen: &'a ObservedKernelState,
    pub traffic: &'a BTreeMap<NamespaceId, NamespaceFlowsAndCounters>,
    pub balancer: &'static str,
    /// Host ports that could not be reserved, with the reason.
    pub taken_ports: &'a BTreeMap<HostPort, String>,
}

/// Looks up a service by ID or name, and returns both.
pub fn find_service(desired: &DesiredState, service: &str) -> Option<(ServiceId, String)> {
    let services = &desired.cluster.services;
    let named = services.iter().find(|known| known.id.as_str() == service || known.name == service);
    let published = || desired.cluster.ingress.iter().find(|port| port.service.as_str() == service);
    let of_port = |port: &DesiredIngressPort| (port.service.clone(), String::new());
    named.map(|known| (known.id.clone(), known.name.clone())).or_else(|| published().map(of_port))
}

/// Builds the trace of a service across all its networks and published ports.
pub fn trace_service(facts: &TraceInputs<'_>, id: &ServiceId, name: String) -> ServicePathTrace {
    let cluster = &facts.desired.cluster;
    let networks = cluster.services.iter().filter(|service| service.id == *id);
    let ports = cluster.ingress.iter().filter(|port| port.service == *id);
    ServicePathTrace {
        id: id.clone(),
        name,
        balancer: facts.balancer.to_owned(),
        networks: networks.map(|service| trace_network(facts, service)).collect(),
        ports: ports.map(|port| trace_ingress_port(facts, port)).collect(),
    }
}

fn trace_network(facts: &TraceInputs<'_>, service: &DesiredService) -> NetworkPathTrace {
    let netns = NamespaceId::Overlay(service.network.clone());
    let name = facts.desired.network(&service.network).map(|network| network.name.clone()).unwrap_or_default();
    let seen = facts.seen.namespaces.get(&netns);
    let mut problems = describe_namespace_drift(facts, &netns);
    problems.extend(backend_problems(facts, &service.network, service.backends.iter().map(|backend| &backend.task)));
    NetworkPathTrace {
        network: service.network.clone(),
        name,
        namespace: namespace_names::balancer_namespace_name(service.network.as_str()),
        vip: service.vip,
        balancer_address: facts.desired.cluster.load_balancer_addresses.get(&service.network).map(ipnet::IpNet::addr),
        links: counters_by_link(facts, &netns, &[OVERLAY_BRIDGE, OVERLAY_TUNNEL]),
        forged_frames: seen
            .and_then(|seen| seen.guard.as_ref())
            .map(anti_spoofing::dropped_frame_count)
            .unwrap_or_default(),
        backends: service.backends.iter().map(|backend| trace_backend(facts, &netns, service, backend)).collect(),
        problems,
    }
}

fn trace_backend(
    facts: &TraceInputs<'_>,
    netns: &NamespaceId,
    service: &DesiredService,
    backend: &ServiceBackend,
) -> BackendPathTrace {
    let matches_flow = |original_destination: SocketAddr, reply_source: SocketAddr| {
        reply_source.ip() == backend.address && service.vips().any(|vip| vip == original_destination.ip())
    };
    BackendPathTrace {
        task: backend.task.clone(),
        name: backend.name.clone(),
        target: SocketAddr::new(backend.address, 0),
        draining: backend.weight == 0,
        way: route_to_overlay_backend(facts, netns, service, backend.address),
        connections: count_connections(facts, netns, None, matches_flow),
    }
}

fn route_to_overlay_backend(
    facts: &TraceInputs<'_>,
    netns: &NamespaceId,
    service: &DesiredService,
    address: IpAddr,
) -> RouteToBackend {
    let has_it = |endpoint: &&DesiredEndpoint| {
        endpoint.network == service.network && endpoint.addresses.iter().any(|net| net.addr() == address)
    };
    if let Some(endpoint) = facts.desired.local.endpoints.iter().find(has_it) {
        return route_to_local_backend(facts, netns, endpoint);
    }
    // Use the kernel's entries, because a missing or wrong entry is what the trace should reveal.
    let entries = || facts.seen.namespaces.get(netns).into_iter().flat_map(|seen| &seen.forwarding);
    let backend_mac = entries().find_map(|entry| match entry {
        ForwardingEntry::Neighbour { address: known, mac, .. } if *known == address => Some(*mac),
        _ => None,
    });
    let node = entries().find_map(|entry| match entry {
        ForwardingEntry::Tunnel { mac, node, .. } if Some(*mac) == backend_mac => Some(*node),
        _ => None,
    });
    // Users know a node by its own address, not by the one inside the link.
    let known = facts.desired.tunnels.keys().find(|known| Some(facts.desired.tunnel_destination(**known)) == node);
    known.copied().or(node).map_or(RouteToBackend::Nowhere, |node| RouteToBackend::Tunnel { node })
}

/// Describes the path to a container on this node for a service trace: the host end of its veth pair, with that
/// interface's traffic counters.
fn route_to_local_backend(facts: &TraceInputs<'_>, netns: &NamespaceId, endpoint: &DesiredEndpoint) -> RouteToBackend {
    let link = host_veth_name(endpoint);
    let is_there = facts.seen.namespaces.get(netns).is_some_and(|seen| seen.links.contains_key(&link));
    if !is_there {
        return RouteToBackend::Nowhere;
    }
    let counters = link_counters(facts, netns, &link);
    RouteToBackend::Here { link, counters }
}

fn trace_ingress_port(facts: &TraceInputs<'_>, port: &DesiredIngressPort) -> IngressPortTrace {
    IngressPortTrace {
        published_port: port.published_port,
        target_port: port.target_port,
        protocol: port.protocol,
        links: counters_by_link(facts, &NamespaceId::Host, &[MESH_TUNNEL]),
        backends: port.backends.iter().map(|backend| trace_ingress_backend(facts, port, backend)).collect(),
        problems: ingress_port_problems(facts, port),
    }
}

/// Lists the problems that affect a published port: differences from the desired state in the host's namespace, and any
/// conflict with another program that bound the port first.
fn ingress_port_problems(facts: &TraceInputs<'_>, port: &DesiredIngressPort) -> Vec<String> {
    let mut problems = describe_namespace_drift(facts, &NamespaceId::Host);
    let is_it = |taken: &HostPort| taken.protocol == port.protocol && taken.address.port() == port.published_port;
    problems.extend(facts.taken_ports.iter().filter(|(taken, _)| is_it(taken)).map(|(_, why)| why.clone()));
    if let Some(mesh) = RoutingMesh::from_desired_state(facts.desired) {
        problems.extend(backend_problems(facts, &mesh.network.id, port.backends.iter().map(IngressBackend::task)));
    }
    problems
}

/// Returns a message for each of the backend `tasks` that this node's load balancer avoids, because the task has ended
/// or its node does not answer probes on `network`.
fn backend_problems<'a>(
    facts: &TraceInputs<'_>,
    network: &NetworkId,
    tasks: impl Iterator<Item = &'a TaskId>,
) -> BTreeSet<String> {
    let health = &facts.desired.health;
    let mut problems = BTreeSet::new();
    for task in tasks {
        if health.has_ended(task) {
            problems.insert(format!("task {task} has ended and gets no connections"));
        } else if health.is_unreachable(network, task) {
            problems.insert(format!("the node of task {task} does not respond, so new connections prefer other tasks"));
        }
    }
    problems
}

fn trace_ingress_backend(
    facts: &TraceInputs<'_>,
    port: &DesiredIngressPort,
    backend: &IngressBackend,
) -> BackendPathTrace {
    let (task, draining, found) = match backend {
        IngressBackend::Local { task, container, draining, target_port } => {
            let endpoint = facts.desired.gateway_bridge_endpoint(container);
            let found = endpoint.map(|endpoint| {
                let addresses =
                    FAMILIES.into_iter().filter_map(|family| first_address_in_family(&endpoint.addresses, family));
                let target_port = target_port.unwrap_or(port.target_port);
                let targets = addresses.map(|address| SocketAddr::new(address, target_port)).collect();
                (targets, route_to_local_backend(facts, &NamespaceId::Host, endpoint))
            });
            (task, *draining, found)
        }
        IngressBackend::Remote { task, node_address, .. } => {
            let hop = RoutingMesh::from_desired_state(facts.desired).and_then(|mesh| {
                let node = mesh.peer_tunnel_endpoint(*node_address)?;
                let hops = FAMILIES.into_iter().filter_map(|family| mesh.peer_mesh_address(*node_address, family));
                let targets = hops.map(|hop| SocketAddr::new(hop, port.published_port)).collect();
                Some((targets, RouteToBackend::Tunnel { node }))
            });
            (task, false, hop)
        }
    };
    let (targets, way): (Vec<SocketAddr>, RouteToBackend) = found.unwrap_or((Vec::new(), RouteToBackend::Nowhere));
    let nowhere = SocketAddr::new(std::net::Ipv4Addr::UNSPECIFIED.into(), port.target_port);
    let target = targets.first().copied().unwrap_or(nowhere);
    let matches_flow = |original_destination: SocketAddr, reply_source: SocketAddr| {
        targets.contains(&reply_source) && original_destination.port() == port.published_port
    };
    let connections = count_connections(facts, &NamespaceId::Host, Some(protocol_number(port.protocol)), matches_flow);
    BackendPathTrace { task: task.clone(), name: task_name(facts, task), target, draining, way, connections }
}

/// Returns a task's name, such as `web.1.<task id>`, by looking it up among the load balancer backends of all networks.
fn task_name(facts: &TraceInputs<'_>, task: &TaskId) -> String {
    let mut backends = facts.desired.cluster.services.iter().flat_map(|service| &service.backends);
    backends.find(|backend| backend.task == *task).map(|backend| backend.name.clone()).unwrap_or_default()
}

fn count_connections(
    facts: &TraceInputs<'_>,
    netns: &NamespaceId,
    protocol: Option<u8>,
    matches_flow: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> u64 {
    let flows = facts.traffic.get(netns).map_or(&[][..], |traffic| &traffic.flows);
    let of_protocol = flows.iter().filter(|flow| protocol.is_none_or(|protocol| protocol == flow.protocol));
    of_protocol.filter(|flow| matches_flow(flow.original_destination, flow.reply_source)).count() as u64
}

fn link_counters(facts: &TraceInputs<'_>, netns: &NamespaceId, link: &str) -> LinkCounters {
    facts.traffic.get(netns).and_then(|traffic| traffic.links.get(link)).copied().unwrap_or_default()
}

fn counters_by_link(facts: &TraceInputs<'_>, netns: &NamespaceId, names: &[&str]) -> BTreeMap<String, LinkCounters> {
    let seen = facts.seen.namespaces.get(netns);
    let there = names.iter().filter(|name| seen.is_some_and(|seen| seen.links.contains_key(**name)));
    there.map(|name| ((*name).to_owned(), link_counters(facts, netns, name))).collect()
}

fn describe_namespace_drift(facts: &TraceInputs<'_>, netns: &NamespaceId) -> Vec<String> {
    let ops = kernel_state_diff::diff_against_observed(facts.wanted, facts.seen);
    ops.iter().filter(|op| op.netns() == Some(netns)).map(ToString::to_string).collect()
}
