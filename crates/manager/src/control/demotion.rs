//! Orders a demotion after the promotions in progress, so that replacing a manager never leaves fewer voters than the
//! operator expects.

use super::ControlApi;
use crate::node_name::node_name_by_id;
use crate::raft::manager_status::refresh_manager_status;
use skep_cluster::Store;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeSpec, NodeState, Role};
use skep_model::{Error, Result};
use std::time::Duration;

/// How long a demotion waits for promoted nodes to receive the log and become voters.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a demotion waits for the leader to remove the node from Raft.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

impl ControlApi {
    /// Waits, for a limited time, until the nodes that are being promoted have become Raft voters, if the demotion of
    /// the manager `leaving` depends on that.
    pub(super) async fn wait_for_pending_promotions(&self, leaving: &NodeId) {
        // Another manager may have just acknowledged a promotion.
        self.catch_up_for_read().await;
        let promoted =
            self.wait_until_condition_or_leaderless(|store| require_no_pending_promotion(store, leaving).is_ok());
        // After a timeout, the demotion is refused with the reason.
        let _ = tokio::time::timeout(PROMOTION_TIMEOUT, promoted).await;
        refresh_manager_status(&self.replicator).await;
    }

    /// Waits until the demoted node `id` has left Raft, after which it is safe to switch that node off. If this manager
    /// demoted itself, it takes the loss of contact with the leader as the sign that it was removed.
    pub(super) async fn wait_until_out_of_raft(&self, id: &NodeId) -> Result<()> {
        let removed = self.wait_until_condition_or_leaderless(|store| {
            store.node(id.as_str()).is_none_or(|node| !is_voter(node) || node.spec.role == Role::Manager)
        });
        tokio::time::timeout(REMOVAL_TIMEOUT, removed).await.map_err(|_| {
            let name = node_name_by_id(&self.store_snapshot(), id);
            Error::unavailable(format!(
                "node {name} is demoted, but votes until the other managers have a quorum without it: keep it \
                 running, and start or demote the unreachable managers"
            ))
        })
    }

    async fn wait_until_condition_or_leaderless(&self, condition: impl Fn(&Store) -> bool) {
        let mut version = self.watch_store_version();
        while !condition(&self.store_snapshot()) {
            tokio::select! {
                // This cannot fail, because the store holds the sender.
                _ = version.changed() => {}
                () = self.replicator.wait_until_leader_is_lost() => return,
            }
        }
    }
}

pub(super) fn is_demotion(node: &Node, spec: &NodeSpec) -> bool {
    node.spec.role == Role::Manager && spec.role == Role::Worker
}

/// Rejects demoting the manager `leaving` while a newly promoted node has yet to become a Raft voter. Promoted nodes
/// that are down are ignored. The check passes if `leaving` is unreachable or not a voter, since it then adds nothing
/// to the quorum.
pub(super) fn require_no_pending_promotion(store: &Store, leaving: &NodeId) -> Result<()> {
    let status = store.node(leaving.as_str()).and_then(|node| node.manager_status.as_ref());
    if status.is_none_or(|status| status.learner || !status.reachable) {
        return Ok(());
    }
    let is_joining =
        |node: &Node| node.spec.role == Role::Manager && !is_voter(node) && node.status.state != NodeState::Down;
    let Some(joining) = store.nodes().find(|node| is_joining(node)) else { return Ok(()) };
    let leaving = node_name_by_id(store, leaving);
    let joining = node_name_by_id(store, &joining.id);
    Err(Error::unavailable(format!(
        "node {leaving} cannot be demoted while the new manager {joining} does not count for the quorum: wait until \
         node ls shows {joining} as Reachable, or demote it first"
    )))
}

fn is_voter(node: &Node) -> bool {
    node.manager_status.as_ref().is_some_and(|status| !status.learner)
}
