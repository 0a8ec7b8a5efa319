//! Notices that the store is older than what the nodes have seen, as after the managers were restored from a snapshot
//! of their disks.

use super::{DispatcherInner, heartbeat};
use crate::raft::commit_as_leader;
use skep_cluster::backups::swarm_plan::pause_backups;
use skep_cluster::volumes::disk_restore::{generation, record_restore, record_unknown_host};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use tokio::sync::Mutex;

/// The first level whose agents report their generation with a session, and whose leaders apply its offset.
pub(super) const LEVEL: FeatureLevel = FeatureLevel(0, 5);
/// Each restore ends all sessions, so a faulty node must not be able to claim one again and again.
const RESTORES_PER_TERM_MAX: u32 = 3;
/// No swarm has been this far ahead, not even after `swarm restore`, which continues at the time in milliseconds.
const LEAD_MAX: u64 = 1 << 48;

#[derive(Default)]
pub(super) struct StoreHistory(Mutex<Option<Term>>);

/// What this manager has noted in its present term as the leader.
struct Term {
    number: u64,
    /// No earlier leader of this log has sent a later generation.
    first_generation: u64,
    /// The earliest generation that each node may have got in this term.
    served_from: BTreeMap<NodeId, u64>,
    restores: u32,
}

/// Compares the last generation that a node has `seen` with the store, and records a restore if the node is ahead.
/// This must succeed before the node is marked as ready, since that lets tasks start on existing volumes.
pub(super) async fn check_generation(inner: &DispatcherInner, node: &NodeId, hostname: &str, seen: u64) -> Result<()> {
    let replicator = &inner.replicator;
    let mut term = inner.history.0.lock().await;
    let term = match &mut *term {
        Some(term) if term.number == replicator.term() => term,
        outdated => outdated.insert(begin_term(inner).await?),
    };
    let present = generation(&replicator.store().snapshot());
    // This term's writes may have made up for the lost ones, so the present generation proves nothing.
    let is_of_this_term = term.served_from.get(node).is_some_and(|from| (*from..=present).contains(&seen));
    if seen > term.first_generation && !is_of_this_term && seen.saturating_sub(present) < LEAD_MAX {
        if term.restores == 0 || (seen > present && term.restores < RESTORES_PER_TERM_MAX) {
            continue_after_restore(inner, term, hostname, seen).await?;
        }
        if replicator.store().snapshot().node(node.as_str()).is_none() {
            commit_as_leader(replicator, |store, _, _| Ok(((), record_unknown_host(store, hostname)))).await?;
        }
    }
    term.served_from.entry(node.clone()).or_insert(present);
    Ok(())
}

async fn begin_term(inner: &DispatcherInner) -> Result<Term> {
    let replicator = &inner.replicator;
    let number = replicator.term();
    replicator.wait_until_commits_applied().await?;
    let store = replicator.store().snapshot();
    if store.managers().count() == 1 {
        // The heartbeat monitor does this too, but perhaps only after this manager's own node has got its tasks.
        let workers = store.nodes().filter(|node| node.manager_status.is_none());
        let workers: Vec<NodeId> = workers.map(|node| node.id.clone()).collect();
        heartbeat::set_state_of_sessionless_nodes(replicator, &inner.sessions, &workers, NodeState::Unknown, "").await;
    }
    // A session can outlast a quick re-election.
    let connected = store.nodes().filter(|node| inner.sessions.has_open_session(&node.id));
    let served_from = connected.map(|node| (node.id.clone(), 0)).collect();
    Ok(Term { number, first_generation: generation(&store), served_from, restores: 0 })
}

async fn continue_after_restore(inner: &DispatcherInner, term: &mut Term, hostname: &str, seen: u64) -> Result<()> {
    let replicator = &inner.replicator;
    // The node may come from a later leader, of which this manager has not heard yet.
    replicator.wait_until_commits_applied().await?;
    if replicator.term() != term.number {
        return Err(Error::unavailable("the leader has changed"));
    }
    let store = replicator.store().snapshot();
    if store.managers().any(|manager| manager.id != replicator.node_id() && manager.feature_level() < Some(LEVEL)) {
        return Err(Error::unavailable(format!(
            "the managers' store is older than what node {hostname} has seen: upgrade all managers to {LEVEL}, or run \
             skep swarm init --force-new-cluster on one"
        )));
    }
    commit_as_leader(replicator, |store, _, _| Ok(((), pause_backups(store)))).await?;
    commit_as_leader(replicator, |store, now, _| Ok(((), record_restore(store, seen, now)))).await?;
    term.restores += 1;
    tracing::warn!(
        node = hostname,
        "the store is older than what a node has seen, as after a restore from a disk snapshot: later changes are \
         lost, backups are paused, and volumes of which there may be a newer copy wait: see skep service why"
    );
    inner.sessions.end_all_streams();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::SwarmInitOptions;
    use crate::manager::Manager;
    use crate::partition_tests::{admitted, config};
    use skep_identity::Identity;
    use skep_model::node::NodeDescription;
    use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
    use skep_proto::dispatcher::{AssignmentsRequest, SessionRequest};

    /// Opens a session as a node that has seen `generation`, and returns the generation of its assignments.
    async fn connect(manager: &Manager, node: &Identity, generation: u64) -> u64 {
        let mut client = DispatcherClient::new(node.connect_to_manager(manager.advertise_addr()).await.unwrap());
        let description = skep_proto::codec::encode(&NodeDescription::default());
        let request = SessionRequest { description, generation, ..SessionRequest::default() };
        let mut session = client.session(request).await.unwrap().into_inner();
        let session_id = session.message().await.unwrap().unwrap().session_id;
        let mut assignments = client
            .assignments(AssignmentsRequest { session_id, asks_for_contents: true, ..Default::default() })
            .await
            .unwrap();
        assignments.get_mut().message().await.unwrap().unwrap().results_in
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_was_ahead_at_the_election_is_noticed_although_the_log_has_caught_up() {
        let dir = tempfile::tempdir().unwrap();
        let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
        let is_restored = || manager.replicator().store().snapshot().cluster().unwrap().disk_restore.is_some();
        let first = admitted(&manager, "first").await;
        let generation = connect(&manager, &first, 0).await;
        let generation = connect(&manager, &first, generation).await;
        assert!(!is_restored(), "a generation of this term is no sign of a restore");

        let second = admitted(&manager, "second").await;
        assert!(connect(&manager, &second, generation).await > generation + 1_000_000);
        assert!(is_restored());
        manager.shutdown().await;
    }
}
