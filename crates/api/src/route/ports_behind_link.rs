//! Finds the TCP ports that nodes reach only through the link, before that is turned off.

use super::node_queries::get_json_from_all_nodes;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use axum::extract::State;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::json;
use skep_api_types::network::PortBehindLink;
use skep_model::Error;
use skep_model::lease::LEASE_PORT;
use skep_model::node::NodeState;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpStream;

pub(crate) const PATH: &str = "/skep/networks/ports-behind-link";
/// The hop between proxies, and leases. Transfers go through the leader if their port is closed.
const PORTS: [u16; 2] = [443, LEASE_PORT];
/// Long enough for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Each node tries all of these, so a larger swarm gets a sample.
const TARGETS_MAX: usize = 64;

pub(crate) async fn list(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut targets = Vec::new();
    for node in control.nodes() {
        if let Some((own, inner)) = node.status.address.parse::<IpAddr>().ok().zip(control.link_address(&node.id)) {
            targets.push((format!("{own}_{inner}"), node));
        }
    }
    targets.truncate(TARGETS_MAX);
    let query = Vec::from_iter(targets.iter().map(|(addresses, _)| addresses.as_str())).join(",");
    let mut found = BTreeSet::new();
    for response in get_json_from_all_nodes(&control, &format!("{PATH}?targets={query}")).await {
        // A node without the link, as one of an older version, does not depend on it.
        let node = control.node(response["ID"].as_str().unwrap_or_default()).ok();
        let linked =
            node.filter(|node| node.status.state == NodeState::Ready && control.link_address(&node.id).is_some());
        if let Some((node, reason)) = linked.zip(response["Error"].as_str()) {
            let name = &node.description.hostname;
            let message = format!("node {name} cannot check its ports ({reason}): run 'skep doctor' there");
            return Err(Error::unavailable(message).into());
        }
        for (at, port) in Vec::<(usize, u16)>::deserialize(&response["Closed"]).unwrap_or_default() {
            let other = targets.get(at).filter(|(_, node)| response["ID"] != node.id.as_str());
            found.extend(other.map(|(_, node)| (node.description.hostname.clone(), port)));
        }
    }
    ok_json(&Vec::from_iter(found.into_iter().map(|(hostname, port)| PortBehindLink { hostname, port })))
}

/// `?targets=` lists nodes as `OWN-ADDRESS_INNER-ADDRESS`. The response has the position of each with its closed port.
pub(crate) async fn check_from_this_node(query: QueryParams) -> HandlerResult {
    let mut checks = Vec::new();
    for (at, target) in query.get("targets").split(',').take(TARGETS_MAX).enumerate() {
        let addresses = target.split_once('_').and_then(|(own, inner)| own.parse().ok().zip(inner.parse().ok()));
        let Some((own, inner)) = addresses else { continue };
        // A port on which nothing listens is not in use, and so needs no path.
        let check =
            |port| async move { (is_open(inner, port).await && !is_open(own, port).await).then_some((at, port)) };
        checks.extend(PORTS.map(check));
    }
    ok_json(&json!({ "Closed": Vec::from_iter(join_all(checks).await.into_iter().flatten()) }))
}

async fn is_open(address: IpAddr, port: u16) -> bool {
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await, Ok(Ok(_)))
}
