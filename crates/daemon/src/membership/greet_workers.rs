//! Lets the workers reach a manager that has just started on another machine with the same address, such as a server
//! made from its snapshot.
//!
//! Workers on the same link would send to the previous MAC address for up to a minute. They would be marked as down
//! before they could say that the manager's store is old. Any packet to them begins with an ARP request that corrects it.

use crate::advertise_address::DEFAULT_PORT;
use crate::manager_supervisor::LocalManagerStatus;
use futures_util::{StreamExt, stream};
use skep_model::node::Role;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_CALLS_MAX: usize = 128;

/// Makes one attempt to connect to each worker, if this node starts as the only manager. Nothing is sent.
pub(super) async fn greet_workers(mut manager: watch::Receiver<LocalManagerStatus>) {
    let started = manager.wait_for(|manager| manager.control.is_some() || !manager.wanted);
    let Some(control) = started.await.ok().and_then(|manager| manager.control.clone()) else { return };
    // Until the log has been applied, the store may lack workers. If that takes too long, the known ones are greeted.
    let _freshness = control.catch_up_for_read().await;
    let nodes = control.nodes();
    drop(control);
    if nodes.iter().filter(|node| node.role == Role::Manager).count() > 1 {
        return;
    }
    let workers = nodes.iter().filter(|node| node.role == Role::Worker);
    let addresses: Vec<SocketAddr> =
        workers.filter_map(|node| Some(SocketAddr::new(node.status.address.parse().ok()?, DEFAULT_PORT))).collect();
    let greet = |worker| async move {
        // A worker refuses the connection unless it has been without a session for a while.
        let _refused_or_late = timeout(CONNECT_TIMEOUT, TcpStream::connect(worker)).await;
    };
    stream::iter(addresses).for_each_concurrent(CONCURRENT_CALLS_MAX, greet).await;
}
