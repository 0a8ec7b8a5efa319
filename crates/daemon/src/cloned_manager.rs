//! Keeps a server that was made from a manager's snapshot from acting as that manager while the original runs.

use crate::advertise_address::list_interfaces;
use futures_util::future::join_all;
use skep_identity::Identity;
use skep_identity::node_connection::connect_to_node;
use skep_model::{Error, Result};
use std::net::SocketAddr;
use std::time::Duration;

/// Delays the start of a manager whose address has changed, or which cannot reach itself through its NAT.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Fails if this node responds at one of `addresses`, which it advertises or has advertised. The manager must not be
/// listening yet.
pub(crate) async fn require_no_original(identity: &Identity, addresses: &[String]) -> Result<()> {
    let interfaces = list_interfaces();
    let is_elsewhere = |address: &SocketAddr| interfaces.iter().all(|own| !own.addresses.contains(&address.ip()));
    let addresses = addresses.iter().filter_map(|address| address.parse().ok()).filter(is_elsewhere);
    let probes = addresses.map(|address| async move {
        let node = identity.node_id();
        let connected = tokio::time::timeout(TIMEOUT, Box::pin(connect_to_node(identity, &node, address))).await;
        matches!(connected, Ok(Ok(_))).then_some(address)
    });
    match join_all(probes).await.into_iter().flatten().next() {
        None => Ok(()),
        Some(original) => Err(Error::unavailable(format!(
            "this machine is a copy of the manager at {original}: run skep swarm leave --force here and join again, \
             or to replace that manager, switch it off and restart skep here"
        ))),
    }
}
