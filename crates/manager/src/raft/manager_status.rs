//! Copies Raft's view of its members into the `ManagerStatus` of their nodes in the store.

use super::{RaftMember, RaftMembers, RaftNode, commit_as_leader};
use skep_cluster::Store;
use skep_cluster::store_command::{Object, Write};
use skep_model::node::{ManagerStatus, Node, Role};
use skep_model::stored::UnknownFields;
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a follower waits for the leader to write the current set of Raft voters to the store.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Brings the managers' Raft status in the store up to date, for a decision that depends on it. On the leader, this
/// writes the status. On a follower, it waits until the leader has written the current voters.
pub(crate) async fn refresh_manager_status(replicator: &RaftNode) {
    if replicator.is_leader() {
        return record_manager_status(replicator, &LogLimiter::default()).await;
    }
    let mut version = replicator.store().watch_applied_index();
    let recorded = async {
        loop {
            version.borrow_and_update();
            if are_voters_recorded_in_store(&replicator.store().snapshot(), &replicator.members()) {
                return;
            }
            if version.changed().await.is_err() {
                return;
            }
        }
    };
    // Without a leader this times out, but then the decision cannot be committed either.
    let _ = tokio::time::timeout(RECORD_TIMEOUT, recorded).await;
}

fn are_voters_recorded_in_store(store: &Store, members: &RaftMembers) -> bool {
    let votes = |member: &RaftMember| {
        let node = store.node(member.node_id.as_str());
        node.is_none_or(|node| node.manager_status.as_ref().is_some_and(|status| !status.learner))
    };
    members.voters.values().all(votes)
}

/// Writes the members' status to their node objects. Runs on the leader.
pub(crate) async fn record_manager_status(replicator: &RaftNode, troubles: &LogLimiter) {
    let recorded = commit_as_leader(replicator, |store, _, _| {
        // A retry may run after the membership or the leader has changed.
        if !replicator.is_leader() {
            return Ok(((), Vec::new()));
        }
        Ok(((), manager_status_updates(store, &replicator.members(), &replicator.members_reachable_from_leader())))
    });
    if let Err(error) = recorded.await
        && troubles.record_failure(&error, std::time::Instant::now()).is_some()
    {
        tracing::warn!(%error, "cannot record the managers' states");
    }
}

/// Returns the writes that correct outdated manager statuses.
fn manager_status_updates(store: &Store, members: &RaftMembers, reachable: &BTreeSet<u64>) -> Vec<Write> {
    let status_of = |node: &Node| {
        let (id, member) = members.voters_and_learners().find(|(_, member)| member.node_id == node.id)?;
        Some(ManagerStatus {
            raft_id: *id,
            address: member.address.clone(),
            leader: members.leader == Some(*id),
            // Operators count the reachable managers to judge the quorum, so a learner is not one of them.
            reachable: reachable.contains(id) && members.voters.contains_key(id),
            learner: members.learners.contains_key(id),
            unknown: UnknownFields::NONE,
        })
    };
    let mut writes = Vec::new();
    for node in store.nodes() {
        // A node that was admitted but is not a member yet keeps its status, as an unreachable learner.
        let comes =
            |known: &ManagerStatus| ManagerStatus { leader: false, reachable: false, learner: true, ..known.clone() };
        let waits = node.manager_status.as_ref().filter(|_| node.spec.role == Role::Manager).map(comes);
        let manager_status = status_of(node).or(waits);
        if node.manager_status != manager_status {
            writes.push(Write::put(Object::Node(Arc::new(Node { manager_status, ..Node::clone(node) }))));
        }
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_cluster::Command;

    #[test]
    fn a_new_voter_is_waited_for_until_the_leader_has_recorded_it() {
        let member = |id: u64| (id, RaftMember { node_id: format!("n{id}").as_str().into(), ..RaftMember::default() });
        let members = RaftMembers { voters: [member(1), member(2)].into(), ..RaftMembers::default() };
        let recorded = |learner: &[bool]| {
            let mut store = Store::default();
            let writes = (1..=2_usize).map(|number| {
                let id = format!("n{number}");
                let manager_status =
                    learner.get(number - 1).map(|&learner| ManagerStatus { learner, ..ManagerStatus::default() });
                let node = Node { id: id.as_str().into(), manager_status, ..Node::default() };
                Write::put(Object::Node(Arc::new(node)))
            });
            let writes = writes.collect();
            store.apply(1, &Command { id: "1".into(), writes, ..Command::default() }).unwrap();
            are_voters_recorded_in_store(&store, &members)
        };
        assert!(!recorded(&[false]), "n2 has no status yet");
        assert!(!recorded(&[false, true]), "n2 was let in and did not vote yet");
        assert!(recorded(&[false, false]));
    }
}
