//! Reconciles Raft membership with the store. The leader records which managers lead and are reachable, and removes
//! demoted managers from Raft. Every manager tracks the others' addresses.

use crate::raft::{MembershipError, RaftMember, RaftMembers, RaftNode, manager_status};
use crate::store_handle::StoreChangeEvent;
use skep_cluster::Store;
use skep_cluster::edit::has_quorum;
use skep_model::Error;
use skep_model::node::Role;
use skep_recurring::LogLimiter;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often the leader checks which Raft members are reachable.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between leadership transfers to a manager that can reach more of the others. Without it, leadership
/// would be passed around constantly when no manager can reach all others.
const LEADER_TRANSFER_INTERVAL: Duration = Duration::from_secs(60);

/// Rate limiters for logging the repeated failures of each step of the membership reconciler.
#[derive(Default)]
struct FailureLogLimiters {
    record: LogLimiter,
    dismiss: LogLimiter,
}

/// Reconciles Raft membership with the store until `stop` is cancelled or Raft fails.
pub(crate) async fn run_member_reconciler(replicator: RaftNode, stop: CancellationToken) -> Result<(), Error> {
    let mut changes = replicator.store().subscribe_to_changes();
    let mut followed = RaftMembers::default();
    let mut stepped_aside: Option<Instant> = None;
    let troubles = FailureLogLimiters::default();
    loop {
        let members = replicator.members();
        if members != followed {
            replicator.update_member_addresses(&members);
            followed = members.clone();
        }
        let leads = replicator.is_leader();
        if leads {
            manager_status::record_manager_status(&replicator, &troubles.record).await;
            remove_demoted_members(&replicator, &troubles).await;
            if stepped_aside.is_none_or(|at| at.elapsed() > LEADER_TRANSFER_INTERVAL)
                && let Some(better) = find_better_connected_leader(
                    &members,
                    &replicator.members_reachable_from_leader(),
                    &replicator.leaderless_peers_by_reporter(),
                )
            {
                stepped_aside = Some(Instant::now());
                tracing::info!(
                    "a manager cannot be reached from here; transferring the leadership to a manager that reaches it"
                );
                if let Err(error) = replicator.transfer_leadership(better).await {
                    tracing::warn!(%error, "this manager remains the leader");
                }
            }
        }
        // A sole leader has nothing to poll.
        let settled = members.voters_and_learners().count() <= 1 && leads;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = replicator.wait_for_members_change(&members) => changed?,
            changed = replicator.wait_for_leadership_change(leads) => changed.map(drop)?,
            () = wait_for_role_change(&mut changes), if leads => {}
            () = tokio::time::sleep(POLL_INTERVAL), if !settled => {}
        }
    }
}

/// Waits until the store changes or removes a node that is a manager, is being promoted, or was just demoted.
async fn wait_for_role_change(changes: &mut broadcast::Receiver<StoreChangeEvent>) {
    loop {
        match changes.recv().await {
            Ok(StoreChangeEvent::Keys(_, _, audience)) if !audience.all_sessions => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// The leader's next step to remove a demoted member.
#[derive(Debug, PartialEq, Eq)]
enum MemberRemovalStep {
    /// The demoted member is the leader itself, so leadership must be transferred first.
    HandOver,
    Remove(u64),
}

async fn remove_demoted_members(replicator: &RaftNode, troubles: &FailureLogLimiters) {
    let store = replicator.store().snapshot();
    let members = replicator.members();
    let step = next_removal_step(&store, &members, replicator.raft_id(), &replicator.members_reachable_from_leader());
    let failed = match step {
        Some(MemberRemovalStep::Remove(id)) => replicator.remove_member(id).await.err().map(membership_error_message),
        Some(MemberRemovalStep::HandOver) => match replicator.pick_leadership_successor() {
            Some(transfer_target) => {
                replicator.transfer_leadership(transfer_target).await.err().map(|error| error.message)
            }
            None => Some("no other manager can lead".to_owned()),
        },
        None => replicator.finish_joint_consensus().await.err().map(membership_error_message),
    };
    if let Some(reason) = failed
        && troubles.dismiss.record_failure(&reason, std::time::Instant::now()).is_some()
    {
        tracing::warn!(?step, reason, "cannot change the Raft membership now; retrying");
    }
}

/// Looks for a better leader: the voter that can reach the largest number of those members that the current leader
/// cannot reach. Returns `None` if no voter reaches any of them.
fn find_better_connected_leader(
    members: &RaftMembers,
    reachable: &BTreeSet<u64>,
    heard_by: &BTreeMap<u64, Vec<u64>>,
) -> Option<u64> {
    let is_lost = |id: &&u64| members.voters.contains_key(id) && !reachable.contains(id);
    let others = heard_by.iter().filter(|(id, _)| members.voters.contains_key(id) && reachable.contains(id));
    let gains = others.map(|(id, heard)| (heard.iter().filter(is_lost).count(), *id));
    gains.max().filter(|(gain, _)| *gain > 0).map(|(_, id)| id)
}

fn membership_error_message(error: MembershipError) -> String {
    match error {
        MembershipError::NotLeader(_) => "leadership was lost".to_owned(),
        MembershipError::Refused(status) => status.message().to_owned(),
    }
}

/// Picks the next member to remove. A voter is removed only if the remaining reachable voters have a quorum.
fn next_removal_step(
    store: &Store,
    members: &RaftMembers,
    own: u64,
    reachable: &BTreeSet<u64>,
) -> Option<MemberRemovalStep> {
    let is_wanted =
        |member: &RaftMember| store.node(member.node_id.as_str()).is_some_and(|node| node.spec.role == Role::Manager);
    if let Some((id, _)) = members.learners.iter().find(|(_, member)| !is_wanted(member)) {
        return Some(MemberRemovalStep::Remove(*id));
    }
    let others_decide = |leaving: u64| {
        let others = members.voters.keys().filter(|id| **id != leaving);
        has_quorum(others.clone().count(), others.filter(|id| reachable.contains(id)).count())
    };
    let mut leaving = members.voters.iter().filter(|(_, member)| !is_wanted(member));
    let (id, _) = leaving.find(|(id, _)| others_decide(**id))?;
    Some(if *id == own { MemberRemovalStep::HandOver } else { MemberRemovalStep::Remove(*id) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_cluster::{Command, Object, Write};
    use skep_model::node::Node;
    use std::sync::Arc;

    /// A store with the nodes `n1` to `n3`, of which those named are to be managers.
    fn store(managers: &[u64]) -> Store {
        let node = |number: u64| {
            let role = if managers.contains(&number) { Role::Manager } else { Role::Worker };
            let mut node = Node { id: format!("n{number}").as_str().into(), role, ..Node::default() };
            node.spec.role = role;
            Write::put(Object::Node(Arc::new(node)))
        };
        let mut store = Store::default();
        store.apply(1, &Command { id: "1".into(), writes: (1..=3).map(node).collect(), ..Command::default() }).unwrap();
        store
    }

    fn member(number: u64) -> (u64, RaftMember) {
        (number, RaftMember { node_id: format!("n{number}").as_str().into(), address: "10.0.0.1:2377".into() })
    }

    #[test]
    fn who_is_not_to_be_a_manager_goes_when_the_others_can_do_without() {
        let check = |managers: &[u64], own: u64, reachable: &[u64], expect: Option<MemberRemovalStep>| {
            let members = RaftMembers { voters: (1..=3).map(member).collect(), ..RaftMembers::default() };
            let reachable = reachable.iter().copied().collect();
            let step = next_removal_step(&store(managers), &members, own, &reachable);
            assert_eq!(step, expect, "{managers:?} {own} {reachable:?}");
        };
        check(&[1, 2, 3], 1, &[1, 2, 3], None);
        check(&[1, 2], 1, &[1, 2, 3], Some(MemberRemovalStep::Remove(3)));
        check(&[1, 2], 1, &[1, 2], Some(MemberRemovalStep::Remove(3)));
        check(&[2, 3], 1, &[1, 2, 3], Some(MemberRemovalStep::HandOver));
        // One at a time; the leader last if another may go.
        check(&[3], 2, &[1, 2, 3], Some(MemberRemovalStep::Remove(1)));
        // Without the second, one of two would be left.
        check(&[1, 3], 1, &[1, 2], None);
    }

    #[test]
    fn who_reaches_the_lost_one_is_to_lead() {
        let check = |reachable: &[u64], heard_by: &[(u64, &[u64])], expect: Option<u64>| {
            let members = RaftMembers { voters: (1..=3).map(member).collect(), ..RaftMembers::default() };
            let heard_by = heard_by.iter().map(|(id, heard)| (*id, heard.to_vec())).collect();
            let better = find_better_connected_leader(&members, &reachable.iter().copied().collect(), &heard_by);
            assert_eq!(better, expect, "{reachable:?} {heard_by:?}");
        };
        check(&[1, 2], &[(2, &[3])], Some(2));
        // The lost manager is down, or is back, or the one that heard it is gone too.
        check(&[1, 2], &[(2, &[])], None);
        check(&[1, 2, 3], &[(2, &[3])], None);
        check(&[1], &[(2, &[3])], None);
    }

    #[test]
    fn a_learner_is_removed_regardless_of_reachability() {
        let learners = [member(3)].into();
        let members = RaftMembers { voters: [member(1), member(2)].into(), learners, leader: Some(1) };
        assert_eq!(next_removal_step(&store(&[1, 2]), &members, 1, &[1].into()), Some(MemberRemovalStep::Remove(3)));
        assert_eq!(next_removal_step(&store(&[1, 2, 3]), &members, 1, &[1].into()), None);
    }

    #[test]
    fn a_member_of_a_node_that_is_gone_goes() {
        let members = RaftMembers { voters: [member(1), member(2), member(9)].into(), ..RaftMembers::default() };
        assert_eq!(next_removal_step(&store(&[1, 2]), &members, 1, &[1, 2].into()), Some(MemberRemovalStep::Remove(9)));
    }
}
