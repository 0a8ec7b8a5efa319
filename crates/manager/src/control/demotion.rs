//! Guards the quorum during a demotion. The demotion waits for promotions in progress, is refused if too few of the
//! remaining managers respond, and returns once the node no longer votes.

use super::ControlApi;
use crate::node_name::node_name_by_id;
use crate::raft::manager_status::refresh_manager_status;
use futures_util::stream::{FuturesUnordered, StreamExt};
use skep_cluster::{Store, edit};
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeSpec, NodeState, Role};
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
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

    /// Connects to the voters that remain without `leaving`, and fails unless a majority of them responds. A manager
    /// that died in the last seconds is still recorded as reachable, and a demotion that counted on it would take
    /// effect only when it returns.
    pub(super) async fn require_remaining_voters_respond(&self, leaving: &NodeId) -> Result<()> {
        let store = self.store_snapshot();
        let Some(leaving) = store.node(leaving.as_str()).filter(|node| is_voter(node)) else { return Ok(()) };
        let voters: Vec<_> = edit::remaining_voters(&store, leaving).collect();
        let mut checks = FuturesUnordered::new();
        for node in &voters {
            let Some(status) = node.manager_status.as_ref().filter(|status| status.reachable) else { continue };
            checks.push(async move {
                let responds =
                    node.id == *self.node_id() || self.replicator.is_manager_reachable(&status.address).await;
                (&node.id, responds)
            });
        }
        // The recorded statuses are enough to refuse the demotion.
        if !edit::has_quorum(voters.len(), checks.len()) {
            return Ok(());
        }
        let mut responding = 0;
        let mut silent = Vec::new();
        while let Some((id, responds)) = checks.next().await {
            if !responds {
                silent.push(node_name_by_id(&store, id));
                continue;
            }
            responding += 1;
            if edit::has_quorum(voters.len(), responding) {
                // If this manager remains, it has just shown that it can be elected.
                let remains = leaving.id != *self.node_id();
                return if remains { Ok(()) } else { self.require_electable_voter(&voters).await };
            }
        }
        Err(Error::unavailable(format!(
            "{}: there is no response from {}. Start or demote the unreachable managers first",
            edit::LOSS_OF_QUORUM,
            silent.join(", ")
        )))
    }

    /// Fails unless one of `voters` can connect to a majority of them.
    async fn require_electable_voter(&self, voters: &[&Arc<Node>]) -> Result<()> {
        let statuses = voters.iter().filter_map(|node| node.manager_status.as_ref());
        let ids: BTreeSet<u64> = statuses.filter(|status| status.reachable).map(|status| status.raft_id).collect();
        let mut checks: FuturesUnordered<_> =
            ids.iter().map(|asked| self.replicator.voters_reached_by(*asked, &ids)).collect();
        while let Some(reached) = checks.next().await {
            match reached {
                Ok(reached) if edit::has_quorum(voters.len(), reached.len()) => return Ok(()),
                Ok(_) => {}
                Err(status) => tracing::debug!(%status, "a manager does not say which others it reaches"),
            }
        }
        let store = self.store_snapshot();
        let names: Vec<String> = voters.iter().map(|node| node_name_by_id(&store, &node.id)).collect();
        Err(Error::unavailable(format!(
            "{}: the remaining managers ({}) cannot reach each other. Open 2377/tcp between them first",
            edit::LOSS_OF_QUORUM,
            names.join(", ")
        )))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_tests::three;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_demotion_does_not_count_on_a_manager_that_has_just_died() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, mut others) = three(&dirs).await;
        let control = first.control_api();
        others.pop().unwrap().shutdown().await;
        let second = control.node("second").unwrap();
        let spec = NodeSpec { role: Role::Worker, ..second.spec.clone() };
        let refused = control.update_node("second", second.meta.version, spec).await.unwrap_err();
        assert!(refused.message.contains(edit::LOSS_OF_QUORUM), "{refused}");
        assert_eq!(control.node("second").unwrap().spec.role, Role::Manager);
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }
}
