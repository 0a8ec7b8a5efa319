//! skep extension that compares the desired network state with the kernel's, on this node or on all nodes.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use crate::json::node::tunnel_problem_json;
use crate::node_forwarding;
use crate::version::API_VERSION;
use axum::extract::State;
use futures_util::StreamExt;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_manager::ControlApi;
use skep_model::network_state::peer_health::PeerProblem;
use skep_model::node::Node;
use skep_model::tunnel_problem::{TunnelEndpointNode, explain_peer_problem};
use skep_model::{Error, Result};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const PATH: &str = "/skep/networks/verify";

/// Timeout for each node's response.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of nodes queried concurrently.
const CONCURRENT_NODES_MAX: usize = 16;
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// Reports where the kernel's network configuration differs from the desired state, on this node or, with `?all=1`, on
/// every node.
pub(crate) async fn verify_network_state(state: State<ApiBackend>, query: QueryParams) -> HandlerResult {
    if !query.get_bool("all") {
        return verify_local_network_state(state).await;
    }
    let control = state.0.swarm.manager_handle()?;
    let mut responses = get_json_from_all_nodes(&control, PATH).await;
    let nodes = control.nodes();
    // Workers know other nodes only by address, so their problems are explained again here.
    for response in &mut responses {
        // A node without problems, or of an older version, sends none.
        let Ok(problems) = Vec::<PeerProblem>::deserialize(&response["FailedProbes"]) else { continue };
        let Some(node) = nodes.iter().find(|node| response["ID"] == node.id.as_str()) else { continue };
        response["TunnelProblems"] = explain_peer_problems(&problems, &TunnelEndpointNode::from_node(node), &nodes);
    }
    ok_json(&json!({ "Nodes": responses }))
}

/// Sends a GET request for `path` to every node. Returns the responses, each with its node's ID and hostname, in the
/// order in which the manager lists the nodes.
pub(super) async fn get_json_from_all_nodes(control: &ControlApi, path: &str) -> Vec<Value> {
    let asked = control.nodes().into_iter().map(|node| {
        let control = control.clone();
        async move {
            let queried = tokio::time::timeout(NODE_TIMEOUT, get_json_from_node(&control, &node, path)).await;
            let late = || Err(Error::unavailable("it did not respond in time"));
            let mut facts =
                queried.unwrap_or_else(|_| late()).unwrap_or_else(|error| json!({ "Error": error.message }));
            facts["ID"] = json!(node.id);
            facts["Hostname"] = json!(node.description.hostname);
            facts
        }
    });
    futures_util::stream::iter(asked).buffered(CONCURRENT_NODES_MAX).collect().await
}

/// Reports where this node's kernel network configuration differs from the desired state.
pub(crate) async fn verify_local_network_state(State(backend): State<ApiBackend>) -> HandlerResult {
    let lines = backend.network.verify_kernel_state().await?;
    let status = backend.network.netd_status().await?;
    let findings = status.host_findings.iter().map(|finding| {
        json!({
            "Subject": finding.subject, "Level": finding.severity, "Found": finding.found,
            "Cost": finding.cost, "Remedy": finding.remedy,
        })
    });
    let findings: Vec<Value> = findings.collect();
    let problems = &status.peers.problems;
    let nodes = backend.swarm.manager_handle().map_or_else(|_not_a_manager| Vec::new(), |control| control.nodes());
    let own_id = backend.swarm.status().node_id;
    let own = match nodes.iter().find(|node| node.id.as_str() == own_id.as_str()) {
        Some(node) => TunnelEndpointNode::from_node(node),
        None => TunnelEndpointNode::from_name(&backend.system.borrow().hostname),
    };
    ok_json(&json!({
        "Balancer": status.balancer,
        "Generation": status.cluster_generation,
        "Repairs": status.repairs,
        "Failing": status.failing,
        "Counters": {
            "DNSQueries": status.counters.dns_queries,
            "DNSMalformed": status.counters.dns_malformed,
            "DNSDropped": status.counters.dns_dropped,
            "ForgedFrames": status.counters.forged_frames,
            "ForeignTunnelPackets": status.counters.foreign_tunnel_packets,
        },
        "Differences": lines,
        "HostFindings": findings,
        "FailedProbes": (!problems.is_empty()).then_some(problems),
        "TunnelProblems": explain_peer_problems(problems, &own, &nodes),
    }))
}

fn explain_peer_problems(problems: &[PeerProblem], own: &TunnelEndpointNode<'_>, nodes: &[Arc<Node>]) -> Value {
    let explain = |problem: &PeerProblem| {
        let peer = TunnelEndpointNode::from_address(problem.peer, nodes.iter().map(|node| &**node));
        json!(tunnel_problem_json(&explain_peer_problem(problem, own, &peer)))
    };
    problems.iter().map(explain).collect()
}

async fn get_json_from_node(control: &ControlApi, node: &Node, path: &str) -> Result<Value> {
    let response = node_forwarding::http_get_from_node(control, &node.id, &format!("/v{API_VERSION}{path}")).await?;
    let status = response.status();
    let malformed = || Error::internal("its response is malformed");
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(|_| malformed())?;
    let parsed: Value = serde_json::from_slice(&body.to_bytes()).map_err(|_| malformed())?;
    match (status, &parsed) {
        (StatusCode::OK, Value::Object(_)) => Ok(parsed),
        (StatusCode::OK, _) => Err(malformed()),
        _ => Err(Error::internal(parsed["message"].as_str().unwrap_or("it rejected the request").to_owned())),
    }
}
