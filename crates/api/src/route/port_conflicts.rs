//! skep extension that asks the nodes which ports of the routing mesh they have left to another program.

use super::node_queries::get_json_from_node;
use super::port_holders::{PROXY_PORTS, find_holders};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use axum::extract::State;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use skep_api_types::ports::{PortConflict, PortConflicts};
use skep_manager::{ControlApi, service_https_routes};
use skep_model::feature_level::FeatureLevel;
use skep_model::network::PortAndProtocol;
use skep_model::node::{Node, NodeState};
use skep_model::service::{PublishMode, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const NODE_PATH: &str = "/skep/ports/taken";

const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_NODES_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
struct TakenPorts {
    /// Such as `22/tcp`.
    ports: BTreeSet<String>,
    /// The process on each port, where it is known.
    holders: BTreeMap<String, String>,
}

/// With `?routes=1`, the proxy's ports count as ports of the services with routes.
pub(crate) async fn list_conflicts(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    ok_json(&find_conflicts(&control, &control.services(), query.get_bool("routes")).await)
}

pub(crate) async fn list_local_taken_ports(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let mut status = backend.network.netd_status().await?;
    if query.get_bool("routes") {
        status.taken_ports.extend(find_holders(PROXY_PORTS.into()).await.into_keys());
    }
    let ports = status.taken_ports.iter().map(ToString::to_string).collect();
    let holders = find_holders(status.taken_ports).await.into_iter().map(|(port, name)| (port.to_string(), name));
    ok_json(&TakenPorts { ports, holders: holders.collect() })
}

/// Finds the taken ports of `services`. A port in host mode is not among them, because its task fails instead.
pub(super) async fn find_conflicts(
    control: &ControlApi,
    services: &[Arc<Service>],
    with_routes: bool,
) -> PortConflicts {
    let has_routes = |service: &Arc<Service>| !service_https_routes(service).is_empty();
    let with_routes = with_routes && services.iter().any(has_routes);
    let mut found = PortConflicts::default();
    for service in services {
        let in_mesh = service.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress);
        let published = in_mesh.map(|port| PortAndProtocol { port: port.published_port, protocol: port.protocol });
        let of_proxy = PROXY_PORTS.into_iter().filter(|_| with_routes && has_routes(service));
        let conflict = |port: PortAndProtocol, is_for_routes: bool| PortConflict {
            service: service.spec.name.clone(),
            port: port.to_string(),
            nodes: Vec::new(),
            is_for_routes,
        };
        found.conflicts.extend(published.map(|port| conflict(port, false)));
        found.conflicts.extend(of_proxy.map(|port| conflict(port, true)));
    }
    if found.conflicts.is_empty() {
        return found;
    }
    let mut nodes = control.nodes();
    nodes.retain(|node| {
        node.status.state == NodeState::Ready && node.feature_level() >= Some(FeatureLevel::LOOPBACK_PORTS)
    });
    nodes.sort_by_key(|node| node.description.hostname.clone());
    let routed: BTreeSet<_> =
        services.iter().filter(|service| has_routes(service)).map(|service| &service.id).collect();
    let needs_proxy = |node: &Node| {
        control.is_ingress_node(node)
            || control.tasks_of_node(&node.id).iter().any(|task| task.is_active() && routed.contains(&task.service_id))
    };
    let questions: Vec<_> =
        nodes.iter().map(|node| ask_node(control, node, with_routes && needs_proxy(node))).collect();
    let responses: Vec<_> = futures_util::stream::iter(questions).buffered(CONCURRENT_NODES_MAX).collect().await;
    for (node, response) in nodes.iter().zip(responses) {
        let Some(taken) = response else {
            found.silent_nodes.push(node.description.hostname.clone());
            continue;
        };
        for conflict in found.conflicts.iter_mut().filter(|conflict| taken.ports.contains(&conflict.port)) {
            let holder = taken.holders.get(&conflict.port).map(|name| format!(" ({name})")).unwrap_or_default();
            conflict.nodes.push(format!("{}{holder}", node.description.hostname));
        }
    }
    found.conflicts.retain(|conflict| !conflict.nodes.is_empty());
    found
}

async fn ask_node(control: &ControlApi, node: &Node, with_routes: bool) -> Option<TakenPorts> {
    let path = format!("{NODE_PATH}?routes={with_routes}");
    let response = get_json_from_node(control, node, &path, NODE_TIMEOUT).await;
    let response = response.inspect_err(|error| tracing::debug!(node = %node.id, %error, "cannot ask for taken ports"));
    TakenPorts::deserialize(response.ok()?).ok()
}
