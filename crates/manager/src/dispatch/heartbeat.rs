//! Tracks node liveness: expires missed heartbeats, and resets node states after a leader change.

use super::sessions::Sessions;
use crate::raft::{Replicator, edit};
use skep_cluster::command::WRITES_PER_COMMAND_MAX;
use skep_cluster::edit::node_state;
use skep_model::Error;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The heartbeat period to use until the swarm's settings are in the store.
const PERIOD_DEFAULT: Duration = Duration::from_secs(5);

enum Event {
    Leadership(bool),
    Expired,
    Stop,
}

/// Returns the heartbeat period that the swarm is configured with.
pub(super) fn period(replicator: &Replicator) -> Duration {
    replicator.store().snapshot().cluster().map_or(PERIOD_DEFAULT, |cluster| cluster.spec.heartbeat_period)
}

/// Tracks node heartbeats and records the resulting node states, until `stop` is cancelled or Raft fails.
pub(crate) async fn run(replicator: &Replicator, sessions: &Sessions, stop: &CancellationToken) -> Result<(), Error> {
    let mut leads = false;
    loop {
        let event = tokio::select! {
            () = stop.cancelled() => Event::Stop,
            change = replicator.leadership_change(leads) => Event::Leadership(change?),
            () = sessions.next_expiry() => Event::Expired,
        };
        match event {
            Event::Stop => {
                sessions.clear();
                return Ok(());
            }
            Event::Leadership(now_leads) => {
                leads = now_leads;
                if !leads {
                    sessions.clear();
                } else {
                    mark_nodes_unknown(replicator, sessions).await;
                }
            }
            Event::Expired => {
                let expired = sessions.expire(period(replicator), Instant::now());
                if leads {
                    record_absent_nodes(replicator, sessions, &expired, NodeState::Down, "heartbeat failure").await;
                }
            }
        }
    }
}

/// After a leader change, marks all nodes that are not down as unknown until they open a session.
async fn mark_nodes_unknown(replicator: &Replicator, sessions: &Sessions) {
    let store = replicator.store().snapshot();
    let alive = store.nodes().filter(|node| node.status.state != NodeState::Down);
    let missing = sessions.expect(alive.map(|node| node.id.clone()).collect(), period(replicator), Instant::now());
    record_absent_nodes(replicator, sessions, &missing, NodeState::Unknown, "").await;
}

/// Sets those of `nodes` that have no session to `state`, such as DOWN.
///
/// Checks for sessions again after the write. A node that reconnected during the write was still stored as READY then,
/// so opening its session changed nothing, and it would otherwise stay in `state`.
pub(super) async fn record_absent_nodes(
    replicator: &Replicator,
    sessions: &Sessions,
    nodes: &[NodeId],
    state: NodeState,
    message: &str,
) {
    write_node_states(replicator, sessions, nodes, state, message, |node, _| !sessions.is_open(node)).await;
    mark_connected_ready(replicator, sessions, nodes).await;
}

/// Marks nodes that have a session as READY. This is repeated at every heartbeat, because an earlier write that marks a
/// node as absent may be applied after the node is back, even if that write returned an error.
pub(super) async fn mark_connected_ready(replicator: &Replicator, sessions: &Sessions, nodes: &[NodeId]) {
    let is_wrong = |node: &NodeId, present| present != NodeState::Ready && sessions.is_open(node);
    write_node_states(replicator, sessions, nodes, NodeState::Ready, "", is_wrong).await;
}

async fn write_node_states(
    replicator: &Replicator,
    sessions: &Sessions,
    nodes: &[NodeId],
    state: NodeState,
    message: &str,
    applies: impl Fn(&NodeId, NodeState) -> bool,
) {
    for chunk in nodes.chunks(WRITES_PER_COMMAND_MAX) {
        let recorded = edit(replicator, |store, _, _| {
            let mut writes = Vec::new();
            for node in chunk {
                // A node that was removed meanwhile has no state to record.
                if store.node(node.as_str()).is_some_and(|present| applies(node, present.status.state)) {
                    writes.extend(node_state(store, node, state, message)?);
                }
            }
            Ok(((), writes))
        });
        if let Err(error) = recorded.await
            && sessions.troubles.failed(&error, std::time::Instant::now()).is_some()
        {
            tracing::warn!(%error, ?state, "cannot record the state of nodes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SwarmInit;
    use crate::manager::Manager;
    use crate::partition_tests::{admitted, config};
    use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
    use skep_proto::dispatcher::{HeartbeatRequest, SessionRequest};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_absence_that_is_recorded_late_ends_with_the_next_heartbeat() {
        let dir = tempfile::tempdir().unwrap();
        let manager = Manager::bootstrap(config(dir.path()), SwarmInit::default()).await.unwrap();
        let node = NodeId::from("late");
        let identity = admitted(&manager, node.as_str()).await;
        let state = || manager.replicator().store().snapshot().node(node.as_str()).unwrap().status.state;
        let mut client = DispatcherClient::new(identity.connect(manager.advertise_addr()).await.unwrap());
        let description = skep_proto::codec::encode(&skep_model::node::NodeDescription::default());
        let request = SessionRequest { description, ..SessionRequest::default() };
        let mut session = client.session(request).await.unwrap().into_inner();
        let session_id = session.message().await.unwrap().unwrap().session_id;
        assert_eq!(state(), NodeState::Ready);

        // The write was reported as failed, yet was committed after the node had come back.
        let nodes = std::slice::from_ref(&node);
        write_node_states(manager.replicator(), &Sessions::default(), nodes, NodeState::Disconnected, "", |_, _| true)
            .await;
        assert_eq!(state(), NodeState::Disconnected);
        client.heartbeat(HeartbeatRequest { session_id }).await.unwrap();
        assert_eq!(state(), NodeState::Ready);
        manager.shutdown().await;
    }
}
