//! This manager's live view of the other managers. It is needed because their status in the store may be outdated: the
//! leader that wrote it may be gone.

use super::ControlApi;
use crate::raft::{LeadershipState, NO_LEADER, RaftStatusSummary, ReadFreshness};
use futures_util::future::{BoxFuture, join_all};
use sha2::{Digest, Sha256};
use skep_model::id::NodeId;
use skep_model::node::{ManagerStatus, Node};
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// This manager's current view of Raft: which member is the leader, and which members are reachable. A follower has no
/// reachability data here if it relies on what the leader has written to the store.
pub(super) struct LiveRaftStatus {
    leader: Option<NodeId>,
    reachable: Option<BTreeSet<u64>>,
    /// The Raft ids of the voters in this manager's log. A new voter counts for the quorum as soon as it is in the log,
    /// and if it is lost then, no leader is left to record its vote in the store.
    voters: BTreeSet<u64>,
}

impl LiveRaftStatus {
    /// Returns the node with its manager status updated from this view.
    pub(super) fn update_manager_status(&self, node: &Arc<Node>) -> Arc<Node> {
        let Some(stored) = &node.manager_status else { return node.clone() };
        let leader = self.leader.as_ref() == Some(&node.id);
        let responds = self.reachable.as_ref().map_or(stored.reachable, |seen| seen.contains(&stored.raft_id));
        let learner = stored.learner && (self.leader.is_some() || !self.voters.contains(&stored.raft_id));
        let status = ManagerStatus { leader, learner, reachable: leader || (responds && !learner), ..stored.clone() };
        if status == *stored {
            return node.clone();
        }
        Arc::new(Node { manager_status: Some(status), ..Node::clone(node) })
    }
}

/// Whether the nodes are known to have no IP family in common.
fn share_no_ip_family(one: &Node, other: &Node) -> bool {
    let families = |node: &Node| BTreeSet::from_iter(node.description.addresses.iter().map(IpAddr::is_ipv4));
    let (one, other) = (families(one), families(other));
    !one.is_empty() && !other.is_empty() && one.is_disjoint(&other)
}

impl ControlApi {
    /// Names the pairs of a node and a manager that share no IP family. The node is cut off while that manager leads.
    pub fn find_ip_family_mismatches(&self) -> Vec<[String; 2]> {
        let nodes = self.nodes();
        let mut pairs = Vec::new();
        for manager in nodes.iter().filter(|node| node.manager_status.is_some()) {
            let cut_off = nodes.iter().filter(|node| share_no_ip_family(node, manager));
            pairs.extend(cut_off.map(|node| [node, manager].map(|node| node.description.hostname.clone())));
        }
        pairs
    }

    /// Names the pairs of voters that respond to this manager, but of which the first cannot connect to the second.
    pub async fn find_separated_managers(&self) -> Vec<[String; 2]> {
        let mut names = BTreeMap::new();
        for node in self.nodes() {
            let status = node.manager_status.as_ref().filter(|status| status.reachable && !status.learner);
            names.extend(status.map(|status| (status.raft_id, node.description.hostname.clone())));
        }
        // The leader is in contact with each of the others.
        if names.len() < 3 {
            return Vec::new();
        }
        let voters = &BTreeSet::from_iter(names.keys().copied());
        let checks = voters.clone().into_iter().map(|asked| async move {
            let reached = self.replicator.voters_reached_by(asked, voters).await;
            let log =
                |status: &tonic::Status| tracing::debug!(%status, "a manager does not say which others it reaches");
            Some((asked, reached.inspect_err(log).ok()?))
        });
        let reached: BTreeMap<_, _> = join_all(checks).await.into_iter().flatten().collect();
        let mut separated = Vec::new();
        for (one, others) in &reached {
            let missed = reached.keys().filter(|other| !others.contains(other));
            separated.extend(missed.map(|other| [names[one].clone(), names[other].clone()]));
        }
        separated
    }

    /// Id of the leader, if there is one.
    pub fn leader_id(&self) -> Option<NodeId> {
        self.replicator.leader().map(|leader| leader.node_id)
    }

    /// Returns a future that resolves once the leader has changed since this call.
    pub fn next_leader_change(&self) -> BoxFuture<'_, ()> {
        let mut leadership = self.replicator.watch_leadership();
        Box::pin(async move {
            // This cannot fail, because `self` holds the sender.
            let _ = leadership.changed().await;
        })
    }

    /// Checks that the swarm has a leader. Without one, reads may be stale and writes are rejected.
    ///
    /// # Errors
    /// There is no leader. The message is Docker's.
    pub fn require_swarm_has_leader(&self) -> Result<()> {
        match *self.replicator.watch_leadership().borrow() {
            LeadershipState::Us | LeadershipState::Other(_) => Ok(()),
            LeadershipState::NoLeader { .. } => Err(Error::unavailable(NO_LEADER)),
        }
    }

    /// Waits until this manager's store has every write that any manager has acknowledged so far. Gives up promptly
    /// without a leader, and after a few seconds if this manager cannot catch up.
    pub fn catch_up_for_read(&self) -> BoxFuture<'_, ReadFreshness> {
        Box::pin(self.replicator.catch_up_for_read())
    }

    /// Removes this manager from Raft, transferring leadership if needed, before it leaves the swarm or demotes itself.
    ///
    /// # Errors
    /// It is the last manager, the others would have no quorum, or there is no leader.
    pub fn leave_raft(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.replicator.leave_raft(self.own.clone()).await })
    }

    /// Returns this manager's Raft state.
    pub fn raft_state(&self) -> RaftStatusSummary {
        self.replicator.raft_state()
    }

    /// Returns how many entries each manager's log is behind, by Raft id. Empty unless this manager is the leader.
    pub fn replication_lag_by_member(&self) -> std::collections::BTreeMap<u64, u64> {
        self.replicator.replication_lag_by_member()
    }

    /// Returns the version of this manager's store and a digest of its contents. At equal versions, all managers have
    /// the same digest.
    pub fn store_digest(&self) -> (u64, String) {
        let store = self.store_snapshot();
        (store.applied_index(), hex::encode(Sha256::digest(store.to_bytes())))
    }

    pub(super) fn live_raft_status(&self) -> LiveRaftStatus {
        let leader = self.replicator.leader().map(|leader| leader.node_id);
        let voters = self.replicator.members().voters.into_keys().collect();
        LiveRaftStatus { leader, reachable: self.replicator.reachable_members(), voters }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_was_lost_before_its_vote_was_recorded_is_unreachable() {
        let stored = ManagerStatus { raft_id: 2, learner: true, ..ManagerStatus::default() };
        let node = Arc::new(Node { manager_status: Some(stored), ..Node::default() });
        let status = |voters: &[u64]| {
            let voters = voters.iter().copied().collect();
            let live = LiveRaftStatus { leader: None, reachable: Some([1].into()), voters };
            live.update_manager_status(&node).manager_status.as_ref().map(|status| (status.learner, status.reachable))
        };
        assert_eq!(status(&[1]), Some((true, false)));
        assert_eq!(status(&[1, 2]), Some((false, false)));
    }
}
