//! skep extension that compares the desired network state with the kernel's, on this node or on all nodes.

use super::node_queries::get_json_from_all_nodes;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use crate::json::node::tunnel_problem_json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_api_types::network::LinkPeer;
use skep_engine::network::host_routes;
use skep_model::network_state::peer_health::PeerProblem;
use skep_model::node::Node;
use skep_model::node_link::{LinkPath, PairStatus};
use skep_model::tunnel_problem::{TunnelEndpointNode, explain_peer_problem};
use std::sync::Arc;

pub(crate) const PATH: &str = "/skep/networks/verify";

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
    let proxy = backend.network.proxy_failure().map(|reason| {
        json!({
            "Subject": "HTTPS proxy", "Level": "problem", "Found": format!("it is not running: {reason}"),
            "Cost": "this node serves no HTTPS route, and other nodes cannot reach its tasks by one",
            "Remedy": "stop the program that listens on port 80 or 443, which ss -ltnp shows",
        })
    });
    let findings: Vec<Value> = findings.chain(proxy).chain(find_hidden_routes(&backend)).collect();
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
        "Link": {
            "Encryption": status.link.encryption,
            "Implementation": status.link.implementation,
            "Peers": status.link.pairs.iter().map(link_peer_json).collect::<Vec<_>>(),
        },
        "FailedProbes": (!problems.is_empty()).then_some(problems),
        "TunnelProblems": explain_peer_problems(problems, &own, &nodes),
    }))
}

fn link_peer_json(pair: &PairStatus) -> LinkPeer {
    let path = match pair.path {
        LinkPath::Plain => "plain",
        LinkPath::Direct if pair.round_trip_us.is_some() => "direct",
        LinkPath::Relayed(_) if pair.round_trip_us.is_some() => "relayed",
        LinkPath::Connecting | LinkPath::Direct | LinkPath::Relayed(_) => "none",
    };
    LinkPeer {
        hostname: pair.name.clone(),
        path: path.to_owned(),
        via: pair.via.clone(),
        encrypted: pair.path != LinkPath::Plain,
        failed: pair.has_failed,
        plain_responds: pair.plain_responds,
        round_trip_microseconds: pair.round_trip_us,
        mtu: pair.mtu,
    }
}

/// Finds the overlays on this node that hide a network to which the host has a route.
fn find_hidden_routes(backend: &ApiBackend) -> Vec<Value> {
    // Wider routes stand in for the default route, as those of a VPN do.
    let routes: Vec<_> = host_routes().into_iter().filter(|route| route.prefix_len() >= 8).collect();
    let mut findings = Vec::new();
    for network in backend.engine.network_list() {
        if network.spec.driver != "overlay" || network.spec.ingress {
            continue;
        }
        for subnet in network.spec.ipam.iter().filter_map(|config| config.subnet) {
            if let Some(route) = routes.iter().find(|route| route.contains(&subnet) || subnet.contains(*route)) {
                findings.push(json!({
                    "Subject": format!("network {}", network.spec.name), "Level": "warning",
                    "Found": format!("its subnet {subnet} overlaps this host's route to {route}"),
                    "Cost": "its containers cannot reach the machines in both ranges",
                    "Remedy": "if they must, create the network again with another --subnet",
                }));
            }
        }
    }
    findings
}

fn explain_peer_problems(problems: &[PeerProblem], own: &TunnelEndpointNode<'_>, nodes: &[Arc<Node>]) -> Value {
    let explain = |problem: &PeerProblem| {
        let peer = TunnelEndpointNode::from_address(problem.peer, nodes.iter().map(|node| &**node));
        json!(tunnel_problem_json(&explain_peer_problem(problem, own, &peer)))
    };
    problems.iter().map(explain).collect()
}
