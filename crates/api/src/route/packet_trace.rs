//! skep extension that traces the path of a service's packets on this node or on all nodes.

use super::node_queries::get_json_from_all_nodes;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use axum::extract::State;
use serde_json::{Value, json};
use skep_model::packet_path_trace::{
    BackendPathTrace, IngressPortTrace, LinkCounters, NetworkPathTrace, RouteToBackend, ServicePathTrace,
};
use skep_model::{Error, Result};
use std::collections::BTreeMap;

pub(crate) const PATH: &str = "/skep/networks/trace";

/// Reports the network path that packets to the service `?service=NAME` take on this node, or on every node with
/// `&all=1`.
pub(crate) async fn trace_service(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let named = require_service_param(&query)?;
    // A worker has no cluster store, so netd resolves the name among its own networks.
    let (id, name) = match backend.swarm.manager_handle() {
        Ok(control) => {
            let service = control.service(named)?;
            (service.id.0.clone(), service.spec.name.clone())
        }
        Err(error) if query.get_bool("all") => return Err(error.into()),
        Err(_) => (named.to_owned(), named.to_owned()),
    };
    if query.get_bool("all") {
        let nodes = get_json_from_all_nodes(&backend.swarm.manager_handle()?, &format!("{PATH}?service={id}")).await;
        return ok_json(&json!({ "ID": id, "Name": name, "Nodes": nodes }));
    }
    let traced = backend.network.trace_service(&id).await?;
    if traced.id.as_str().is_empty() && backend.swarm.manager_handle().is_err() {
        return Err(Error::not_found(format!("service {named} is not known on this node")).into());
    }
    let mut body = service_trace_json(&traced);
    body["ID"] = json!(if traced.id.as_str().is_empty() { id.as_str() } else { traced.id.as_str() });
    body["Name"] = json!(name);
    ok_json(&body)
}

/// Reports the network path that a service's packets take on this node. The result is empty if the node does not know
/// the service.
pub(crate) async fn trace_service_on_this_node(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    ok_json(&service_trace_json(&backend.network.trace_service(require_service_param(&query)?).await?))
}

fn require_service_param(query: &QueryParams) -> Result<&str> {
    match query.get("service") {
        "" => Err(Error::invalid("a service is needed")),
        service => Ok(service),
    }
}

fn service_trace_json(trace: &ServicePathTrace) -> Value {
    json!({
        "Balancer": trace.balancer,
        "Networks": trace.networks.iter().map(network_trace_json).collect::<Vec<_>>(),
        "Ports": trace.ports.iter().map(port_trace_json).collect::<Vec<_>>(),
    })
}

fn network_trace_json(trace: &NetworkPathTrace) -> Value {
    json!({
        "ID": trace.network,
        "Name": trace.name,
        "Namespace": trace.namespace,
        "VirtualIP": trace.vip,
        "BalancerIP": trace.balancer_address,
        "Links": counters_by_interface_json(&trace.links),
        "ForgedFrames": trace.forged_frames,
        "Tasks": trace.backends.iter().map(backend_trace_json).collect::<Vec<_>>(),
        "Problems": trace.problems,
    })
}

fn port_trace_json(trace: &IngressPortTrace) -> Value {
    json!({
        "PublishedPort": trace.published_port,
        "TargetPort": trace.target_port,
        "Protocol": trace.protocol.as_str(),
        "Links": counters_by_interface_json(&trace.links),
        "Tasks": trace.backends.iter().map(backend_trace_json).collect::<Vec<_>>(),
        "Problems": trace.problems,
    })
}

fn backend_trace_json(trace: &BackendPathTrace) -> Value {
    let way = match &trace.way {
        RouteToBackend::Here { link, counters } => {
            json!({ "Kind": "here", "Link": link, "Counters": interface_counters_json(counters) })
        }
        RouteToBackend::Tunnel { node } => json!({ "Kind": "tunnel", "Node": node }),
        RouteToBackend::Nowhere => json!({ "Kind": "nowhere" }),
    };
    // Port 0 means that the client's destination port is kept.
    let target = match trace.target.port() {
        0 => trace.target.ip().to_string(),
        _ => trace.target.to_string(),
    };
    json!({
        "ID": trace.task,
        "Name": trace.name,
        "Target": target,
        "Draining": trace.draining,
        "Way": way,
        "Connections": trace.connections,
    })
}

fn counters_by_interface_json(links: &BTreeMap<String, LinkCounters>) -> Value {
    links
        .iter()
        .map(|(name, counters)| (name.clone(), interface_counters_json(counters)))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

fn interface_counters_json(counters: &LinkCounters) -> Value {
    json!({
        "ReceivedPackets": counters.received_packets,
        "SentPackets": counters.sent_packets,
        "ReceivedBytes": counters.received_bytes,
        "SentBytes": counters.sent_bytes,
        "DroppedPackets": counters.dropped_packets,
    })
}
