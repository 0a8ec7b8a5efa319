//! Sends the leader's new address to workers that are not connected to it, because they may know no other manager. The
//! notices are repeated, since a worker that was off when the address changed may return days later.

use crate::advertise_address::DEFAULT_PORT;
use crate::manager_supervisor::LocalManagerStatus;
use crate::swarm_settings::SwarmSettings;
use futures_util::{StreamExt, stream};
use skep_identity::{Identity, address_announcement};
use skep_manager::ControlApi;
use skep_model::node::{NodeState, Role};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Initial delay between attempts to tell disconnected worker nodes the leader's new address. It is short because they
/// must reconnect before their tasks are rescheduled.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// Controls the back-off between attempts to tell worker nodes the leader's new address. The next delay is the time
/// since the first attempt divided by this number, clamped to the range from `PAUSE_MIN` to `PAUSE_MAX`.
const PAUSE_DIVISOR: u32 = 30;
const CONCURRENT_CALLS_MAX: usize = 128;

/// Keeps sending this manager's new address to disconnected workers until the agent and manager stop. Returns
/// immediately if the address never changed.
pub(super) async fn send_address_to_disconnected_workers(
    settings: SwarmSettings,
    identity: Identity,
    manager: watch::Receiver<LocalManagerStatus>,
) {
    let (Some(previous), Ok(present)) = (settings.moved_from, settings.advertise_addr.parse()) else { return };
    // A clone of a manager's disk also looks like a moved manager, and must not take over the original's workers.
    if identity.connect_to_manager(&previous).await.is_ok() {
        tracing::info!(
            address = previous,
            "a manager responds at this node's previous address; workers are not redirected"
        );
        return;
    }
    let begin = Instant::now();
    let identity = &identity;
    while manager.has_changed().is_ok() {
        let workers = manager.borrow().control.as_ref().map(disconnected_worker_addresses).unwrap_or_default();
        let notify = |worker| async move {
            if let Err(error) = address_announcement::announce_manager_address(identity, worker, present).await {
                tracing::debug!(%worker, %error, "cannot notify a worker of this manager's new address");
            }
        };
        stream::iter(workers).for_each_concurrent(CONCURRENT_CALLS_MAX, notify).await;
        tokio::time::sleep((begin.elapsed() / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Returns the last known addresses of the worker nodes whose agents are not connected. Empty unless this manager is
/// the leader.
fn disconnected_worker_addresses(control: &ControlApi) -> Vec<SocketAddr> {
    if control.leader_id().as_ref() != Some(control.node_id()) {
        return Vec::new();
    }
    let nodes = control.nodes();
    let missing = nodes.iter().filter(|node| node.role == Role::Worker && node.status.state != NodeState::Ready);
    missing.filter_map(|node| Some(SocketAddr::new(node.status.address.parse().ok()?, DEFAULT_PORT))).collect()
}
