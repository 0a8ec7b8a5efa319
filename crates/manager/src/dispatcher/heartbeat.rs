//! Tracks node liveness: expires missed heartbeats, and resets node states after a leader change.

use super::session_registry::SessionRegistry;
use crate::raft::{RaftNode, commit_as_leader};
use skep_cluster::edit::set_node_state;
use skep_cluster::store_command::WRITES_PER_COMMAND_MAX;
use skep_model::Error;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The heartbeat period to use until the swarm's settings are in the store.
const PERIOD_DEFAULT: Duration = Duration::from_secs(5);
/// Number of heartbeat periods after a leader failover at which the new leader marks unresponsive managers as down. It
/// matches the two to three periods that it normally takes to detect a dead node.
const SILENT_MANAGER_PERIODS: f64 = 2.25;
/// An election counts as a failover if the previous leader was heard from within this time before it. After a failover,
/// the new leader marks unresponsive managers as down early. After a longer outage it does not, because they could
/// still be starting up.
const FAILOVER_MAX: Duration = Duration::from_secs(10);
/// How often the leader checks whether it was paused itself, for example by swapping or by a frozen virtual machine.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A check that is late by less than this is no pause.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const DOWN_MESSAGE: &str = "heartbeat failure";
pub(super) const LEFT_MESSAGE: &str = skep_cluster::node_status::NODE_LEFT_MESSAGE;

enum HeartbeatLoopEvent {
    Leadership(bool),
    Expired,
    SilentManagersDue,
    PauseCheckDue,
    Stop,
}

/// Returns the heartbeat period that the swarm is configured with.
pub(super) fn configured_heartbeat_period(replicator: &RaftNode) -> Duration {
    replicator.store().snapshot().cluster().map_or(PERIOD_DEFAULT, |cluster| cluster.spec.heartbeat_period)
}

/// Tracks node heartbeats and records the resulting node states, until `stop` is cancelled or Raft fails.
pub(crate) async fn run_heartbeat_monitor(
    replicator: &RaftNode,
    sessions: &SessionRegistry,
    stop: &CancellationToken,
) -> Result<(), Error> {
    let mut leads = false;
    let mut failover_at = None;
    let mut check_due = Instant::now();
    loop {
        let event = tokio::select! {
            () = stop.cancelled() => HeartbeatLoopEvent::Stop,
            change = replicator.wait_for_leadership_change(leads) => HeartbeatLoopEvent::Leadership(change?),
            () = sessions.wait_for_next_expiry() => HeartbeatLoopEvent::Expired,
            () = wait_for_silent_manager_deadline(replicator, failover_at) => HeartbeatLoopEvent::SilentManagersDue,
            () = tokio::time::sleep_until(check_due), if leads => HeartbeatLoopEvent::PauseCheckDue,
        };
        let pause = check_due.elapsed();
        check_due = Instant::now() + PAUSE_CHECK_INTERVAL;
        if leads && pause >= PAUSE_MIN && !stop.is_cancelled() {
            // A paused leader receives no heartbeats, so the pause is not the nodes' silence. They get as long again to
            // reconnect, because they have given up their sessions meanwhile.
            let delay = pause * 2;
            tracing::info!(?pause, "this manager was paused; the nodes get more time for their heartbeats");
            sessions.postpone_deadlines(delay, configured_heartbeat_period(replicator), Instant::now());
            failover_at = failover_at.map(|at: Instant| (at + delay).min(Instant::now()));
            // The event is raised again if it is still due.
            continue;
        }
        match event {
            HeartbeatLoopEvent::Stop => {
                sessions.clear();
                return Ok(());
            }
            HeartbeatLoopEvent::Leadership(now_leads) => {
                leads = now_leads;
                failover_at = (leads && replicator.heard_leader_within(FAILOVER_MAX)).then(Instant::now);
                if !leads {
                    sessions.clear();
                } else {
                    mark_nodes_unknown(replicator, sessions).await;
                }
            }
            HeartbeatLoopEvent::SilentManagersDue => {
                failover_at = None;
                mark_silent_managers_down(replicator, sessions).await;
            }
            HeartbeatLoopEvent::Expired => {
                let period = configured_heartbeat_period(replicator);
                let expired = sessions.remove_expired(period, Instant::now());
                if leads {
                    // The machine that runs this code is up, however slow its agent is.
                    let (own, expired) = expired.into_iter().partition(|node| *node == replicator.node_id());
                    sessions.set_reconnect_deadline(own, period, Instant::now());
                    mark_nodes_down(replicator, sessions, expired, DOWN_MESSAGE).await;
                }
            }
            HeartbeatLoopEvent::PauseCheckDue => {}
        }
    }
}

/// Waits until [`SILENT_MANAGER_PERIODS`] have passed since `failover_at`, or forever if that is `None`.
async fn wait_for_silent_manager_deadline(replicator: &RaftNode, failover_at: Option<Instant>) {
    let Some(failover_at) = failover_at else { return std::future::pending().await };
    // An operator may lengthen the period meanwhile.
    let deadline = || failover_at + configured_heartbeat_period(replicator).mul_f64(SILENT_MANAGER_PERIODS);
    while Instant::now() < deadline() {
        tokio::time::sleep_until(deadline()).await;
    }
}

/// After a failover, marks as down the manager nodes that have neither opened an agent session nor responded to Raft
/// messages, such as the failed leader. Worker nodes get more time, because they must first find the new leader,
/// whereas the leader contacts the managers itself.
async fn mark_silent_managers_down(replicator: &RaftNode, sessions: &SessionRegistry) {
    if !replicator.is_leader() {
        return;
    }
    let mut responding = replicator.members_responding_within(configured_heartbeat_period(replicator) * 2);
    responding.extend(replicator.members_reachable_from_leader());
    let mut silent = Vec::new();
    for (id, member) in replicator.members().voters {
        if !responding.contains(&id) && sessions.stop_waiting_if_never_connected(&member.node_id) {
            silent.push(member.node_id);
        }
    }
    mark_nodes_down(replicator, sessions, silent, DOWN_MESSAGE).await;
}

/// Marks nodes as down that have lost their heartbeat deadline. A node whose state could not be written gets a new
/// deadline, because it would otherwise keep its state for as long as this manager is the leader.
pub(super) async fn mark_nodes_down(
    replicator: &RaftNode,
    sessions: &SessionRegistry,
    mut nodes: Vec<NodeId>,
    message: &str,
) {
    set_state_of_sessionless_nodes(replicator, sessions, &nodes, NodeState::Down, message).await;
    let store = replicator.store().snapshot();
    nodes.retain(|node| store.node(node.as_str()).is_some_and(|node| node.status.state != NodeState::Down));
    sessions.set_reconnect_deadline(nodes, configured_heartbeat_period(replicator), Instant::now());
}

/// After a leader change, marks all nodes that are not down as unknown until they open a session.
async fn mark_nodes_unknown(replicator: &RaftNode, sessions: &SessionRegistry) {
    let store = replicator.store().snapshot();
    let alive = store.nodes().filter(|node| node.status.state != NodeState::Down);
    let missing = sessions.set_reconnect_deadline(
        alive.map(|node| node.id.clone()).collect(),
        configured_heartbeat_period(replicator),
        Instant::now(),
    );
    set_state_of_sessionless_nodes(replicator, sessions, &missing, NodeState::Unknown, "").await;
}

/// Sets those of `nodes` that have no agent session to `state`, such as DOWN.
///
/// Afterwards, sets a node back to READY if it reconnected while the write was in flight. Its reconnection did not do
/// that, because the node was still stored as READY at that moment.
pub(super) async fn set_state_of_sessionless_nodes(
    replicator: &RaftNode,
    sessions: &SessionRegistry,
    nodes: &[NodeId],
    state: NodeState,
    message: &str,
) {
    // A node that is down has no deadline, so any other state would last forever.
    let applies = |node: &NodeId, present| present != NodeState::Down && !sessions.has_open_session(node);
    write_node_states(replicator, sessions, nodes, state, message, applies).await;
    mark_connected_nodes_ready(replicator, sessions, nodes).await;
}

/// Marks nodes that have a session as READY. This is repeated at every heartbeat, because an earlier write that marks a
/// node as down or unknown can still be committed after the node has reconnected, even if that write returned an error.
pub(super) async fn mark_connected_nodes_ready(replicator: &RaftNode, sessions: &SessionRegistry, nodes: &[NodeId]) {
    let is_wrong = |node: &NodeId, present| present != NodeState::Ready && sessions.has_open_session(node);
    write_node_states(replicator, sessions, nodes, NodeState::Ready, "", is_wrong).await;
}

async fn write_node_states(
    replicator: &RaftNode,
    sessions: &SessionRegistry,
    nodes: &[NodeId],
    state: NodeState,
    message: &str,
    applies: impl Fn(&NodeId, NodeState) -> bool,
) {
    for chunk in nodes.chunks(WRITES_PER_COMMAND_MAX) {
        let recorded = commit_as_leader(replicator, |store, _, _| {
            let mut writes = Vec::new();
            for node in chunk {
                // A node that was removed meanwhile has no state to record.
                if store.node(node.as_str()).is_some_and(|present| applies(node, present.status.state)) {
                    writes.extend(set_node_state(store, node, state, message)?);
                }
            }
            Ok(((), writes))
        });
        // A stopping manager waits for its sessions to close, but may never learn that this write was committed.
        if let Some(Err(error)) = replicator.stop_token().run_until_cancelled(recorded).await
            // The next leader determines the states anew.
            && replicator.is_leader()
            && sessions.troubles.record_failure(&error, std::time::Instant::now()).is_some()
        {
            tracing::warn!(%error, ?state, "cannot record the state of nodes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SwarmInitOptions;
    use crate::manager::Manager;
    use crate::partition_tests::{admitted, config, eventually, three};
    use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
    use skep_proto::dispatcher::{HeartbeatRequest, SessionRequest};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_absence_that_is_recorded_late_ends_with_the_next_heartbeat() {
        let dir = tempfile::tempdir().unwrap();
        let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
        let node = NodeId::from("late");
        let identity = admitted(&manager, node.as_str()).await;
        let state = || manager.replicator().store().snapshot().node(node.as_str()).unwrap().status.state;
        let mut client = DispatcherClient::new(identity.connect_to_manager(manager.advertise_addr()).await.unwrap());
        let description = skep_proto::codec::encode(&skep_model::node::NodeDescription::default());
        let request = SessionRequest { description, ..SessionRequest::default() };
        let mut session = client.session(request).await.unwrap().into_inner();
        let session_id = session.message().await.unwrap().unwrap().session_id;
        assert_eq!(state(), NodeState::Ready);

        // The write was reported as failed, yet was committed after the node had come back.
        let nodes = std::slice::from_ref(&node);
        write_node_states(
            manager.replicator(),
            &SessionRegistry::default(),
            nodes,
            NodeState::Disconnected,
            "",
            |_, _| true,
        )
        .await;
        assert_eq!(state(), NodeState::Disconnected);
        client.heartbeat(HeartbeatRequest { session_id }).await.unwrap();
        assert_eq!(state(), NodeState::Ready);
        manager.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stopping_manager_does_not_wait_to_record_a_closed_session() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        let replicator = first.replicator().clone();
        replicator.simulate_partition(true);
        let sessions = SessionRegistry::default();
        let nodes = [replicator.node_id()];
        let mut recording =
            Box::pin(set_state_of_sessionless_nodes(&replicator, &sessions, &nodes, NodeState::Disconnected, ""));
        assert!(futures_util::poll!(&mut recording).is_pending());
        replicator.stop_token().cancel();
        assert!(futures_util::poll!(&mut recording).is_ready());
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_deposed_leader_marks_no_node_down() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        admitted(&first, "healthy").await;
        let deposed = first.replicator();
        let sessions = SessionRegistry::default();
        deposed.simulate_partition(true);
        let heal = async {
            eventually("another manager leads", || others.iter().any(|other| other.replicator().is_leader())).await;
            deposed.simulate_partition(false);
        };
        tokio::join!(mark_nodes_down(deposed, &sessions, vec!["healthy".into()], DOWN_MESSAGE), heal);
        others[0].control_api().verify_leader_can_commit().await.unwrap();
        assert_ne!(others[0].control_api().node("healthy").unwrap().status.state, NodeState::Down);
        assert!(sessions.stop_waiting_if_never_connected(&"healthy".into()), "the node has a new deadline");
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lost_leader_is_down_while_other_nodes_may_still_reconnect() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        admitted(&first, "outside-raft").await;
        first.replicator().simulate_partition(true);
        let state = |node: &str| others[0].control_api().node(node).unwrap().status.state;
        eventually("the lost leader is down", || state(first.identity().node_id().as_str()) == NodeState::Down).await;
        assert_eq!(["second", "third", "outside-raft"].map(state), [NodeState::Unknown; 3]);
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }
}
