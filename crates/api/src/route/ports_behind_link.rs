//! Finds the TCP ports of other nodes that this manager reaches only through the link, before that is turned off.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use axum::extract::State;
use futures_util::StreamExt;
use skep_api_types::network::PortBehindLink;
use skep_model::lease::LEASE_PORT;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpStream;

pub(crate) const PATH: &str = "/skep/networks/ports-behind-link";
/// The hop between proxies, and leases. Transfers go through the leader if their port is closed.
const PORTS: [u16; 2] = [443, LEASE_PORT];
/// Long enough for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_CHECKS_MAX: usize = 256;

pub(crate) async fn list(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut checks = Vec::new();
    for node in control.nodes().iter().filter(|node| node.id != *control.node_id()) {
        let Some((own, inner)) = node.status.address.parse().ok().zip(control.link_address(&node.id)) else { continue };
        let behind_link = |port| PortBehindLink { hostname: node.description.hostname.clone(), port };
        checks.extend(PORTS.map(|port| check(own, inner, behind_link(port))));
    }
    let found: Vec<_> = futures_util::stream::iter(checks).buffered(CONCURRENT_CHECKS_MAX).collect().await;
    ok_json(&Vec::from_iter(found.into_iter().flatten()))
}

/// A port on which nothing listens is not in use, and so needs no path.
async fn check(own: IpAddr, inner: IpAddr, port: PortBehindLink) -> Option<PortBehindLink> {
    (is_open(inner, port.port).await && !is_open(own, port.port).await).then_some(port)
}

async fn is_open(address: IpAddr, port: u16) -> bool {
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await, Ok(Ok(_)))
}
