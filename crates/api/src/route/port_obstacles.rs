//! skep extension that finds the firewall rules and processes that keep clients and nodes from the proxy's ports and
//! the published ones.

use super::node_queries::get_json_from_node;
use super::port_holders::{OWN_CONTAINER, PROXY_PORTS, find_holders};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use axum::extract::State;
use futures_util::StreamExt;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use skep_api_types::network::HostFinding;
use skep_manager::{ControlApi, service_https_routes};
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::HTTPS_PORT;
use skep_model::network::PortAndProtocol;
use skep_model::network_state::closed_ports::{ClosedFor, ClosedPort};
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::task::TaskState;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

pub(crate) const NODE_PATH: &str = "/skep/ports/closed";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const NODE_TIMEOUT: Duration = Duration::from_secs(6);
const CONCURRENT_NODES_MAX: usize = 32;
/// How many other nodes each node checks, in each direction.
const PEERS_MAX: usize = 32;
const ROUTES_COST: &str = "HTTPS routes cannot be reached at this node, and their certificates may not be issued";
const RELAY_COST: &str = "requests for a route get 502 when they enter at one node and the task is on the other";

#[derive(Serialize, Deserialize)]
struct NodeReport {
    closed: Vec<ClosedPort>,
    /// The other processes on the proxy's ports.
    holders: BTreeMap<PortAndProtocol, String>,
    /// The nodes to whose port 443 this one cannot connect, with the reason.
    unreachable: BTreeMap<IpAddr, String>,
}

/// Checks the whole swarm on a manager, and this host elsewhere.
pub(crate) async fn list_obstacles(State(backend): State<ApiBackend>) -> HandlerResult {
    if let Ok(control) = backend.swarm.manager_handle()
        && control.require_swarm_has_leader().is_ok()
    {
        return ok_json(&find_obstacles(&control, None).await);
    }
    let report = check_this_node(&backend, &[], &[]).await?;
    let name = backend.system.borrow().hostname.clone();
    ok_json(&report.describe_for_clients(&name, false))
}

/// Checks this node for a manager. `?from=` and `?to=` list the nodes that send it requests, and those that get its.
pub(crate) async fn report_local_obstacles(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let addresses = |name| query.get(name).split(',').flat_map(str::parse).take(PEERS_MAX).collect::<Vec<IpAddr>>();
    ok_json(&check_this_node(&backend, &addresses("from"), &addresses("to")).await?)
}

async fn check_this_node(backend: &ApiBackend, from: &[IpAddr], to: &[IpAddr]) -> Result<NodeReport> {
    let (closed, holders, failures) = tokio::join!(
        tokio::time::timeout(NODE_TIMEOUT, backend.network.find_closed_ports(from)),
        find_holders(PROXY_PORTS.into()),
        join_all(to.iter().copied().map(connection_failure)),
    );
    let closed = closed.map_err(|_| Error::unavailable("the network service does not respond"))??;
    Ok(NodeReport { closed, holders, unreachable: failures.into_iter().flatten().collect() })
}

async fn connection_failure(peer: IpAddr) -> Option<(IpAddr, String)> {
    match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((peer, HTTPS_PORT))).await {
        Ok(connected) => Some((peer, connected.err()?.kind().to_string())),
        Err(_) => Some((peer, "no response".into())),
    }
}

/// Asks the nodes for the obstacles to one service, or to all.
pub(super) async fn find_obstacles(control: &ControlApi, only: Option<&Arc<Service>>) -> Vec<HostFinding> {
    let mut routed = only.map_or_else(|| control.services(), |service| vec![Arc::clone(service)]);
    routed.retain(|service| !service_https_routes(service).is_empty());
    let has_routes = !routed.is_empty();
    if !has_routes && only.is_some_and(|service| service.endpoint.ports.is_empty()) {
        return Vec::new();
    }
    let hops = ProxyHops::new(control, &routed);
    let mut nodes = control.nodes();
    nodes.retain(|node| is_ready(node) && node.feature_level() >= Some(FeatureLevel::PORT_OBSTACLES));
    let questions: Vec<_> = nodes.iter().map(|node| hops.ask(control, node)).collect();
    let reports: Vec<_> = futures_util::stream::iter(questions).buffered(CONCURRENT_NODES_MAX).collect().await;
    let mut found = Vec::new();
    for (node, report) in nodes.iter().zip(reports) {
        let name = &node.description.hostname;
        let mut report = match report {
            Ok(report) => report,
            Err(error) => {
                let text = format!("the ports of {name} cannot be checked: {}", error.message);
                found.push(finding(false, text, "a closed port may go unnoticed", "run skep doctor there"));
                continue;
            }
        };
        found.extend(hops.describe(name, &report));
        let serves_clients = control.is_ingress_node(node) && (has_routes || only.is_none());
        report.closed.retain(|closed| match closed.is_published {
            true => only.is_none_or(|service| publishes(service, closed.port)),
            false => serves_clients,
        });
        if !serves_clients && !hops.receivers.contains(node) {
            report.holders.clear();
        }
        found.extend(report.describe_for_clients(name, has_routes));
    }
    found
}

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

fn publishes(service: &Service, wanted: PortAndProtocol) -> bool {
    service.endpoint.ports.iter().any(|port| port.published_port == wanted.port && port.protocol == wanted.protocol)
}

/// The nodes whose proxies pass requests on, and those that run the tasks.
struct ProxyHops {
    senders: Vec<Arc<Node>>,
    receivers: Vec<Arc<Node>>,
}

impl ProxyHops {
    fn new(control: &ControlApi, routed: &[Arc<Service>]) -> Self {
        let tasks = routed.iter().flat_map(|service| control.tasks_of_service(&service.id));
        let running = tasks.filter(|task| task.is_active() && task.status.state == TaskState::Running);
        let with_tasks: BTreeSet<_> = running.map(|task| task.node_id.clone()).collect();
        let mut senders = control.nodes();
        let mut receivers = senders.clone();
        senders.retain(|node| is_ready(node) && control.is_ingress_node(node));
        receivers.retain(|node| is_ready(node) && with_tasks.contains(&node.id));
        // A proxy uses the link where the port is closed.
        let is_linked = |node: &Arc<Node>| control.link_address(&node.id).is_some();
        if senders.iter().all(is_linked) {
            receivers.retain(|node| !is_linked(node) || !node.current_tunnel_problems().is_empty());
        }
        Self { senders, receivers }
    }

    async fn ask(&self, control: &ControlApi, node: &Node) -> Result<NodeReport> {
        let from = list_peers(control, node, &self.receivers, &self.senders);
        let to = list_peers(control, node, &self.senders, &self.receivers);
        let response =
            get_json_from_node(control, node, &format!("{NODE_PATH}?from={from}&to={to}"), NODE_TIMEOUT).await?;
        NodeReport::deserialize(response).map_err(|_| Error::internal("its response is malformed"))
    }

    fn describe(&self, name: &str, report: &NodeReport) -> Vec<HostFinding> {
        let mut found = Vec::new();
        let mut peers_by_rule = BTreeMap::<_, Vec<String>>::new();
        for closed in &report.closed {
            if let ClosedFor::Node(peer) = closed.closed_for {
                peers_by_rule.entry((&closed.rule, &closed.remedy)).or_default().push(self.name_of(peer));
            }
        }
        for ((rule, remedy), peers) in peers_by_rule {
            let text = format!("port {HTTPS_PORT}/tcp of {name} is closed for {} by {rule}", peers.join(", "));
            found.push(finding(true, text, RELAY_COST, remedy));
        }
        for (peer, reason) in &report.unreachable {
            let text = format!("{name} cannot connect to port {HTTPS_PORT}/tcp of {}: {reason}", self.name_of(*peer));
            let remedy = "check that its proxy runs, and open the port in its firewall, the provider's and any NAT; with \
                          encryption, 2377/udp is enough";
            found.push(finding(true, text, RELAY_COST, remedy));
        }
        found
    }

    fn name_of(&self, address: IpAddr) -> String {
        let address = address.to_string();
        let node = self.senders.iter().chain(&self.receivers).find(|node| node.data_path_address == address);
        node.map_or(address, |node| node.description.hostname.clone())
    }
}

/// Lists the addresses of the other side, if `node` is on `own_side`. A pair whose link works needs no open port.
fn list_peers(control: &ControlApi, node: &Node, own_side: &[Arc<Node>], other_side: &[Arc<Node>]) -> String {
    if own_side.iter().all(|own| own.id != node.id) {
        return String::new();
    }
    let reaches = |from: &Node, to: &Node| {
        control.link_address(&from.id).is_some()
            && from.current_tunnel_problems().iter().all(|problem| problem.peer_address != to.data_path_address)
    };
    let needs_port = |other: &&Arc<Node>| other.id != node.id && !(reaches(node, other) && reaches(other, node));
    let others = other_side.iter().filter(needs_port).take(PEERS_MAX);
    others.map(|other| other.data_path_address.as_str()).collect::<Vec<_>>().join(",")
}

impl NodeReport {
    /// What may be intended, or matters only once there are routes, is a warning.
    fn describe_for_clients(&self, name: &str, has_routes: bool) -> Vec<HostFinding> {
        let mut found = Vec::new();
        for ClosedPort { port, is_published, closed_for, rule, remedy } in &self.closed {
            let clients = match closed_for {
                ClosedFor::AllClients => "clients",
                ClosedFor::UnlistedClients => "all but some addresses",
                ClosedFor::Ipv6Clients => "IPv6 clients",
                ClosedFor::Node(_) => continue,
            };
            let is_problem = has_routes && !is_published && *closed_for == ClosedFor::AllClients;
            let cost = if *is_published { "those clients do not reach the published port" } else { ROUTES_COST };
            let text = format!("port {port} of {name} is closed for {clients} by {rule}");
            found.push(finding(is_problem, text, cost, remedy));
        }
        for (port, holder) in self.holders.iter().filter(|(_, holder)| has_routes || *holder != OWN_CONTAINER) {
            let text = format!("port {port} of {name} is in use by {holder}");
            found.push(finding(
                has_routes,
                text,
                ROUTES_COST,
                "to serve routes there, stop it or give it another port; skep service rebalance moves tasks away",
            ));
        }
        found
    }
}

fn finding(is_problem: bool, found: String, cost: &str, remedy: &str) -> HostFinding {
    let level = if is_problem { "problem" } else { "warning" };
    HostFinding { subject: "closed port".into(), level: level.into(), found, cost: cost.into(), remedy: remedy.into() }
}
