//! Traces the path of a service's packets, to help debug packet loss. Pure functions of the desired state, the observed
//! state and the kernel's counters.

use crate::desired::DesiredState;
use crate::kernel::apply::NamespaceTraffic;
use crate::mesh::Mesh;
use crate::namespace_names;
use crate::plan::port_name;
use crate::plan::{Forwarding, MESH_TUNNEL, NamespaceId, OVERLAY_TUNNEL, ObservedState, WantedState};
use crate::ports::HostPort;
use crate::rules::{anti_spoofing, first_address_in_family, protocol_number};
use crate::wanted::OVERLAY_BRIDGE;
use crate::{diff, nft::expression::Family};
use skep_model::id::ServiceId;
use skep_model::net_trace::{BackendTrace, LinkCounters, NetworkTrace, PortTrace, ServiceTrace, Way};
use skep_model::netstate::{Backend, DesiredEndpoint, DesiredIngress, DesiredService, IngressBackend, NetworkKind};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// The inputs of a service trace.
pub struct TraceInputs<'a> {
    pub desired: &'a DesiredState,
    /// The target state, excluding container namespaces.
    pub wanted: &'a WantedState,
    pub seen: &'a ObservedState,
    pub traffic: &'a BTreeMap<NamespaceId, NamespaceTraffic>,
    pub balancer: &'static str,
    /// Host ports that could not be reserved, with the reason.
    pub taken_ports: &'a BTreeMap<HostPort, String>,
}

/// Looks up a service by ID or name, and returns both.
pub fn find_service(desired: &DesiredState, service: &str) -> Option<(ServiceId, String)> {
    let services = &desired.cluster.services;
    let named = services.iter().find(|known| known.id.as_str() == service || known.name == service);
    let published = || desired.cluster.ingress.iter().find(|port| port.service.as_str() == service);
    let of_port = |port: &DesiredIngress| (port.service.clone(), String::new());
    named.map(|known| (known.id.clone(), known.name.clone())).or_else(|| published().map(of_port))
}

/// Builds the trace of a service across all its networks and published ports.
pub fn trace(facts: &TraceInputs<'_>, id: &ServiceId, name: String) -> ServiceTrace {
    let cluster = &facts.desired.cluster;
    let networks = cluster.services.iter().filter(|service| service.id == *id);
    let ports = cluster.ingress.iter().filter(|port| port.service == *id);
    ServiceTrace {
        id: id.clone(),
        name,
        balancer: facts.balancer.to_owned(),
        networks: networks.map(|service| trace_network(facts, service)).collect(),
        ports: ports.map(|port| published(facts, port)).collect(),
    }
}

fn trace_network(facts: &TraceInputs<'_>, service: &DesiredService) -> NetworkTrace {
    let netns = NamespaceId::Overlay(service.network.clone());
    let name = facts.desired.network(&service.network).map(|network| network.name.clone()).unwrap_or_default();
    let seen = facts.seen.namespaces.get(&netns);
    NetworkTrace {
        network: service.network.clone(),
        name,
        namespace: namespace_names::balancer_namespace_name(service.network.as_str()),
        vip: service.vip,
        balancer_address: facts.desired.cluster.load_balancer_addresses.get(&service.network).map(ipnet::IpNet::addr),
        links: counters_by_link(facts, &netns, &[OVERLAY_BRIDGE, OVERLAY_TUNNEL]),
        forged_frames: seen.and_then(|seen| seen.guard.as_ref()).map(anti_spoofing::dropped).unwrap_or_default(),
        backends: service.backends.iter().map(|backend| trace_backend(facts, &netns, service, backend)).collect(),
        problems: namespace_problems(facts, &netns),
    }
}

fn trace_backend(
    facts: &TraceInputs<'_>,
    netns: &NamespaceId,
    service: &DesiredService,
    backend: &Backend,
) -> BackendTrace {
    let matches_task_image = |original_destination: SocketAddr, reply_source: SocketAddr| {
        reply_source.ip() == backend.address && service.vips().any(|vip| vip == original_destination.ip())
    };
    BackendTrace {
        task: backend.task.clone(),
        name: backend.name.clone(),
        target: SocketAddr::new(backend.address, 0),
        draining: backend.weight == 0,
        way: overlay_path(facts, netns, service, backend.address),
        connections: count_connections(facts, netns, None, matches_task_image),
    }
}

fn overlay_path(facts: &TraceInputs<'_>, netns: &NamespaceId, service: &DesiredService, address: IpAddr) -> Way {
    let has_it = |endpoint: &&DesiredEndpoint| {
        endpoint.network == service.network && endpoint.addresses.iter().any(|net| net.addr() == address)
    };
    if let Some(endpoint) = facts.desired.local.endpoints.iter().find(has_it) {
        return local_path(facts, netns, endpoint);
    }
    // Use the kernel's entries, because a missing or wrong entry is what the trace should reveal.
    let entries = || facts.seen.namespaces.get(netns).into_iter().flat_map(|seen| &seen.forwarding);
    let station = entries().find_map(|entry| match entry {
        Forwarding::Neighbour { address: known, mac, .. } if *known == address => Some(*mac),
        _ => None,
    });
    let node = entries().find_map(|entry| match entry {
        Forwarding::Tunnel { mac, node, .. } if Some(*mac) == station => Some(*node),
        _ => None,
    });
    node.map_or(Way::Nowhere, |node| Way::Tunnel { node })
}

/// Describes the path to a container on this node for a service trace: the host end of its veth pair, with that
/// interface's traffic counters.
fn local_path(facts: &TraceInputs<'_>, netns: &NamespaceId, endpoint: &DesiredEndpoint) -> Way {
    let link = port_name(endpoint);
    let is_there = facts.seen.namespaces.get(netns).is_some_and(|seen| seen.links.contains_key(&link));
    if !is_there {
        return Way::Nowhere;
    }
    let counters = link_counters(facts, netns, &link);
    Way::Here { link, counters }
}

fn published(facts: &TraceInputs<'_>, port: &DesiredIngress) -> PortTrace {
    PortTrace {
        published_port: port.published_port,
        target_port: port.target_port,
        protocol: port.protocol,
        links: counters_by_link(facts, &NamespaceId::Host, &[MESH_TUNNEL]),
        backends: port.backends.iter().map(|backend| ingress_backend_trace(facts, port, backend)).collect(),
        problems: port_problems(facts, port),
    }
}

/// Returns the host namespace's problems, plus any conflict with another program that bound the port first.
fn port_problems(facts: &TraceInputs<'_>, port: &DesiredIngress) -> Vec<String> {
    let mut problems = namespace_problems(facts, &NamespaceId::Host);
    let is_it = |taken: &HostPort| taken.protocol == port.protocol && taken.address.port() == port.published_port;
    problems.extend(facts.taken_ports.iter().filter(|(taken, _)| is_it(taken)).map(|(_, why)| why.clone()));
    problems
}

fn ingress_backend_trace(facts: &TraceInputs<'_>, port: &DesiredIngress, backend: &IngressBackend) -> BackendTrace {
    let (task, draining, found) = match backend {
        IngressBackend::Local { task, container, draining, target_port } => {
            let on_bridge = |endpoint: &&DesiredEndpoint| {
                let network = facts.desired.network(&endpoint.network);
                endpoint.container == *container
                    && network.is_some_and(|network| matches!(network.kind, NetworkKind::Bridge { .. }))
            };
            let endpoint = facts.desired.local.endpoints.iter().find(on_bridge);
            let found = endpoint.map(|endpoint| {
                let addresses =
                    FAMILIES.into_iter().filter_map(|family| first_address_in_family(&endpoint.addresses, family));
                let target_port = target_port.unwrap_or(port.target_port);
                let targets = addresses.map(|address| SocketAddr::new(address, target_port)).collect();
                (targets, local_path(facts, &NamespaceId::Host, endpoint))
            });
            (task, *draining, found)
        }
        IngressBackend::Remote { task, node_address, .. } => {
            let hop = Mesh::of(facts.desired).and_then(|mesh| {
                let node = mesh.node_of(*node_address)?;
                let hops = FAMILIES.into_iter().filter_map(|family| mesh.hop_of(*node_address, family));
                let targets = hops.map(|hop| SocketAddr::new(hop, port.published_port)).collect();
                Some((targets, Way::Tunnel { node }))
            });
            (task, false, hop)
        }
    };
    let (targets, way): (Vec<SocketAddr>, Way) = found.unwrap_or((Vec::new(), Way::Nowhere));
    let nowhere = SocketAddr::new(std::net::Ipv4Addr::UNSPECIFIED.into(), port.target_port);
    let target = targets.first().copied().unwrap_or(nowhere);
    let matches_task_image = |original_destination: SocketAddr, reply_source: SocketAddr| {
        targets.contains(&reply_source) && original_destination.port() == port.published_port
    };
    let connections =
        count_connections(facts, &NamespaceId::Host, Some(protocol_number(port.protocol)), matches_task_image);
    BackendTrace { task: task.clone(), name: task_name(facts, task), target, draining, way, connections }
}

/// Returns a task's name from any network that it is a backend on.
fn task_name(facts: &TraceInputs<'_>, task: &skep_model::id::TaskId) -> String {
    let mut backends = facts.desired.cluster.services.iter().flat_map(|service| &service.backends);
    backends.find(|backend| backend.task == *task).map(|backend| backend.name.clone()).unwrap_or_default()
}

fn count_connections(
    facts: &TraceInputs<'_>,
    netns: &NamespaceId,
    protocol: Option<u8>,
    matches_task_image: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> u64 {
    let flows = facts.traffic.get(netns).map_or(&[][..], |traffic| &traffic.flows);
    let of_protocol = flows.iter().filter(|flow| protocol.is_none_or(|protocol| protocol == flow.protocol));
    of_protocol.filter(|flow| matches_task_image(flow.original_destination, flow.reply_source)).count() as u64
}

fn link_counters(facts: &TraceInputs<'_>, netns: &NamespaceId, link: &str) -> LinkCounters {
    facts.traffic.get(netns).and_then(|traffic| traffic.links.get(link)).copied().unwrap_or_default()
}

fn counters_by_link(facts: &TraceInputs<'_>, netns: &NamespaceId, names: &[&str]) -> BTreeMap<String, LinkCounters> {
    let seen = facts.seen.namespaces.get(netns);
    let there = names.iter().filter(|name| seen.is_some_and(|seen| seen.links.contains_key(**name)));
    there.map(|name| ((*name).to_owned(), link_counters(facts, netns, name))).collect()
}

fn namespace_problems(facts: &TraceInputs<'_>, netns: &NamespaceId) -> Vec<String> {
    let ops = diff::difference(facts.wanted, facts.seen);
    ops.iter().filter(|op| op.netns() == Some(netns)).map(ToString::to_string).collect()
}
