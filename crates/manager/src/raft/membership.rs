//! Raft membership: joining, leaving, and the members' reachability.

use super::chunked_transfer::with_progress_timeout;
use super::rpc_client::{ANY_MEMBER, verify_response_sender};
use super::type_config::{RaftMember, RaftMembers, TypeConfig};
use super::{Error, LeadershipState, RaftNode, commit_with_conflict_retry};
use crate::grpc_status::error_to_grpc_status;
use crate::node_name::node_name_by_id;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, Instant, RaftMetrics};
use serde::{Deserialize, Serialize};
use skep_cluster::edit;
use skep_model::node::{NodeSpec, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::Status;

/// Timeout for a new member to catch up on the log, measured from its last progress.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// A member that has not responded for this long is shown as unreachable.
const REACHABLE_WITHIN: Duration = Duration::from_secs(2);
/// Leadership is only transferred to a member that responded within this time.
const TRANSFER_TARGET_SEEN_WITHIN: Duration = Duration::from_millis(300);
/// Timeout for committing a membership change.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change of the voters waits for a quorum of the new voters to respond.
const NEW_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for another manager to become leader.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a join request, measured from the last contact with the leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(90);

/// A request to join, leave or rejoin Raft: the body of the RPCs `Join`, `Leave` and `BeginAnew`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinOrLeaveRequest {
    pub(crate) raft_id: u64,
    pub(crate) member: RaftMember,
    /// Whether a follower has forwarded the request, which happens at most once.
    pub(crate) forwarded: bool,
    /// The Raft id that this node had before, if it is rejoining as a new member.
    #[serde(default)]
    pub(crate) replaces: Option<u64>,
    /// Whether this is a request to leave. Set from the RPC method, not from the body.
    #[serde(skip)]
    pub(crate) leaves: bool,
}

/// Raft's response to a membership change.
type MembershipChangeResult =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

pub(crate) enum MembershipError {
    NotLeader(Option<RaftMember>),
    Refused(Status),
}

impl RaftNode {
    pub(crate) fn members(&self) -> RaftMembers {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let named = |id: u64| membership.get_node(&id).map(|member| (id, member.clone()));
        RaftMembers {
            voters: membership.voter_ids().filter_map(named).collect(),
            learners: membership.non_write_voter_ids().filter_map(named).collect(),
            leader: metrics.current_leader,
        }
    }

    /// Returns the Raft id of the node that `member` describes, as far as this manager knows.
    pub(crate) fn raft_id_of_member(&self, member: &RaftMember) -> u64 {
        let members = self.members();
        let known = members.voters_and_learners().find(|(_, other)| other.node_id == member.node_id);
        known.map_or(ANY_MEMBER, |(id, _)| *id)
    }

    /// Whether a manager of this swarm completes a TLS handshake at `address`.
    pub(crate) async fn is_manager_reachable(&self, address: &str) -> bool {
        let connected = self.network.verify_reachable(address).await;
        connected.inspect_err(|error| tracing::debug!(address, %error, "a manager does not respond")).is_ok()
    }

    /// Updates the addresses used for calls to the members.
    pub(crate) fn update_member_addresses(&self, members: &RaftMembers) {
        self.network.sync_with_membership(members);
    }

    /// Waits until the membership differs from `seen`. Fails if Raft has stopped.
    pub(crate) async fn wait_for_members_change(&self, seen: &RaftMembers) -> Result<(), Error> {
        let mut metrics = self.raft.server_metrics();
        loop {
            metrics.borrow_and_update();
            if self.members() != *seen {
                return Ok(());
            }
            metrics.changed().await.map_err(|_| Error::internal("Raft has stopped"))?;
        }
    }

    /// Returns the Raft members that recently responded to this manager, which is the leader, plus this manager itself.
    /// Just after its election, the leader also counts members that it has not heard from yet.
    pub(crate) fn members_reachable_from_leader(&self) -> BTreeSet<u64> {
        let within = self.network.timeouts().scale_timeout(REACHABLE_WITHIN);
        let mut reachable = self.members_responding_within(within);
        if self.won.was_elected_within(within) {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let unheard = metrics.heartbeat.iter().flatten().filter(|(_, at)| at.is_none());
            reachable.extend(unheard.map(|(id, _)| *id));
        }
        reachable
    }

    /// Maps each Raft member to the other members that it reports as cut off: they can reach that member, but not this
    /// manager, which is the leader.
    pub(crate) fn leaderless_peers_by_reporter(&self) -> BTreeMap<u64, Vec<u64>> {
        self.network.leaderless_peers_by_reporter()
    }

    /// Lists the members that have acknowledged a heartbeat of this leader within the last `age`.
    pub(crate) fn members_responding_within(&self, age: Duration) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let responded = metrics.heartbeat.iter().flatten();
        let lately = responded.filter(|(_, at)| at.is_some_and(|at| at.elapsed() < age));
        lately.map(|(id, _)| *id).chain([self.raft_id()]).collect()
    }

    /// Asks the manager at `address` to add this manager, described by `own`, to Raft. `target` is the Raft id of the
    /// manager asked, or `ANY_MEMBER`. `retired` is this node's previous Raft id, if the new member replaces an old
    /// one.
    pub(crate) async fn request_to_join_raft(
        &self,
        target: u64,
        address: &str,
        own: RaftMember,
        retired: Option<u64>,
    ) -> Result<(), Error> {
        let mut client = self.network.lazy_client_for_address(address)?;
        let join = JoinOrLeaveRequest { replaces: retired, ..self.build_join_or_leave_request(own) };
        let message = self.network.encode_message(target, &join);
        let response = with_progress_timeout(JOIN_TIMEOUT, || self.contact.get(), client.join(message)).await;
        let response = response.unwrap_or_else(|| Err(Status::deadline_exceeded("no response in time")));
        let response = response.and_then(|response| verify_response_sender(target, response));
        let failed =
            |status: Status| Error::unavailable(format!("cannot join through {address}: {}", status.message()));
        response.map(drop).map_err(failed)
    }

    /// Leaves Raft: transfers leadership if needed, then asks the leader to demote and remove this node.
    ///
    /// # Errors
    /// There is no leader, or the other managers would have no quorum.
    pub(crate) async fn leave_raft(&self, own: RaftMember) -> Result<(), Error> {
        let refused = |status: Status| Error::unavailable(status.message());
        if self.is_leader() {
            let transfer_target =
                self.pick_leadership_successor().ok_or_else(|| Error::unavailable("no other manager can lead"))?;
            self.transfer_leadership(transfer_target).await?;
        }
        let leader = self.wait_for_other_leader().await.ok_or_else(|| Error::unavailable(super::NO_LEADER))?;
        let mut client = self.network.lazy_client_for_address(&leader.address)?;
        let target = self.raft_id_of_member(&leader);
        let message = self.network.encode_message(target, &self.build_join_or_leave_request(own));
        let response = tokio::time::timeout(CHANGE_TIMEOUT, client.leave(message)).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        response.and_then(|response| verify_response_sender(target, response)).map(drop).map_err(refused)
    }

    pub(super) fn build_join_or_leave_request(&self, own: RaftMember) -> JoinOrLeaveRequest {
        JoinOrLeaveRequest { raft_id: self.raft_id(), member: own, forwarded: false, replaces: None, leaves: false }
    }

    /// Commits the leader's own new address to the membership.
    pub(crate) async fn set_own_address(&self, own: RaftMember) -> Result<(), Error> {
        let join = JoinOrLeaveRequest { forwarded: true, ..self.build_join_or_leave_request(own) };
        match self.admit_member(&join).await {
            Ok(()) | Err(MembershipError::NotLeader(_)) => Ok(()),
            Err(MembershipError::Refused(status)) => Err(Error::unavailable(status.message())),
        }
    }

    /// Picks the member to transfer leadership to. Among the reachable voters that are not being demoted, this is the
    /// one with the longest log.
    pub(crate) fn pick_leadership_successor(&self) -> Option<u64> {
        let reachable =
            self.members_responding_within(self.network.timeouts().scale_timeout(TRANSFER_TARGET_SEEN_WITHIN));
        let store = self.store.snapshot();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let matched = |id: &u64| metrics.replication.as_ref().and_then(|all| all.get(id).cloned()).flatten();
        let stays = |id: &u64| {
            let node = membership.get_node(id).and_then(|member| store.node(member.node_id.as_str()));
            node.is_some_and(|node| node.spec.role == Role::Manager)
        };
        let others = membership.voter_ids().filter(|id| *id != self.raft_id() && reachable.contains(id));
        others.filter(stays).max_by_key(matched)
    }

    /// Transfers leadership to the voter `transfer_target`, and waits until another manager is the leader.
    pub(crate) async fn transfer_leadership(&self, transfer_target: u64) -> Result<(), Error> {
        if let Some((_, member)) = self.members().voters_and_learners().find(|(id, _)| **id == transfer_target) {
            let transfer_target = node_name_by_id(&self.store.snapshot(), &member.node_id);
            tracing::info!(transfer_target, address = member.address, "handing leadership over");
        }
        let triggered = self.raft.trigger().transfer_leader(transfer_target).await;
        triggered.map_err(|e| Error::internal(format!("Raft has stopped: {e}")))?;
        let taken = self.wait_for_other_leader().await;
        taken.map(drop).ok_or_else(|| Error::unavailable("no other manager took over the leadership"))
    }

    /// Briefly waits until another manager is the leader, and returns it.
    async fn wait_for_other_leader(&self) -> Option<RaftMember> {
        let mut leadership = self.watch_leadership();
        let other = async {
            let led = leadership.wait_for(|now| matches!(now, LeadershipState::Other(_))).await;
            match led.as_deref() {
                Ok(LeadershipState::Other(leader)) => Some(leader.clone()),
                Ok(_) | Err(_) => None,
            }
        };
        tokio::time::timeout(self.network.timeouts().scale_timeout(LEADER_TRANSFER_TIMEOUT), other).await.ok().flatten()
    }

    /// Adds a node as a voter once it has caught up, or records its new address. Rejects nodes whose desired role in
    /// the store is not manager. Runs on the leader.
    #[tracing::instrument(name = "admit", level = "debug", skip_all, fields(node = %join.member.node_id, member = join.raft_id))]
    pub(crate) async fn admit_member(&self, join: &JoinOrLeaveRequest) -> Result<(), MembershipError> {
        self.require_leadership().await?;
        let membership = self.raft.server_metrics().borrow_watched().membership_config.membership().clone();
        let mut others = membership.nodes().filter(|(id, _)| **id != join.raft_id);
        if let Some((retired, _)) = others.find(|(_, member)| member.node_id == join.member.node_id) {
            if join.replaces != Some(*retired) {
                let status = Status::failed_precondition("the node is a member already, with other data");
                return Err(MembershipError::Refused(status));
            }
            self.remove_member(*retired).await?;
        }
        let is_voter = membership.voter_ids().any(|id| id == join.raft_id);
        let RaftMember { node_id, address } = &join.member;
        if !is_voter {
            // An unreachable voter would only weaken the quorum.
            self.network.verify_reachable(address).await.map_err(|error| {
                membership_refused_error(&format!(
                    "the leader {error}. Managers call each other: open that port in the firewall, or advertise \
                     another address"
                ))
            })?;
        }
        let admitted = commit_with_conflict_retry(self, |store, _, _| {
            Ok(((), edit::admit_manager_to_raft(store, node_id, join.raft_id, address)?))
        });
        admitted.await.map_err(|error| MembershipError::Refused(error_to_grpc_status(error)))?;
        let known = membership.get_node(&join.raft_id);
        if known.is_some_and(|known| *known != join.member) {
            let nodes = BTreeMap::from([(join.raft_id, join.member.clone())]);
            self.change_membership(ChangeMembers::SetNodes(nodes), true).await?;
        }
        if is_voter {
            return Ok(());
        }
        self.add_learner(join).await?;
        tracing::debug!("added as a learner; waiting until it has caught up");
        self.wait_for_learner_catch_up(join.raft_id).await?;
        self.change_membership(ChangeMembers::AddVoterIds([join.raft_id].into()), true).await?;
        super::manager_status::refresh_manager_status(self).await;
        let name = node_name_by_id(&self.store.snapshot(), &join.member.node_id);
        tracing::info!(manager = name, address = join.member.address, "a manager has joined");
        Ok(())
    }

    async fn add_learner(&self, join: &JoinOrLeaveRequest) -> Result<(), MembershipError> {
        let _changing = self.changing.lock().await;
        let added = self.retry_change_while_leader(|| self.raft.add_learner(join.raft_id, join.member.clone(), false));
        map_membership_result(
            tokio::time::timeout(CHANGE_TIMEOUT, added).await.map_err(|_| membership_timeout_error())?,
        )
    }

    /// Waits until a learner has all entries that are currently in the log.
    async fn wait_for_learner_catch_up(&self, learner: u64) -> Result<(), MembershipError> {
        let goal = self.raft.metrics().borrow_watched().last_log_index;
        let progress = |m: &RaftMetrics<TypeConfig>| {
            let replication = m.replication.as_ref()?;
            let matched = replication.get(&learner).cloned().flatten();
            Some(matched.map(|log_id| log_id.index) >= goal)
        };
        let waiting = self.raft.wait(None);
        let caught_up = waiting.metrics(|m| progress(m) != Some(false), "the learner has caught up");
        let seen = with_progress_timeout(CATCH_UP_TIMEOUT, || self.network.last_chunk_ack(learner), caught_up).await;
        let seen = seen
            .and_then(Result::ok)
            .ok_or_else(|| membership_refused_error("the new manager did not catch up in time"))?;
        progress(&seen).map(drop).ok_or(MembershipError::NotLeader(None))
    }

    /// Demotes a node at its own request and waits until it is removed from Raft. Runs on the leader.
    #[tracing::instrument(name = "dismiss", level = "debug", skip_all, fields(node = %leave.member.node_id, member = leave.raft_id))]
    pub(crate) async fn handle_leave_request(&self, leave: &JoinOrLeaveRequest) -> Result<(), MembershipError> {
        self.require_leadership().await?;
        super::manager_status::refresh_manager_status(self).await;
        let id = &leave.member.node_id;
        let demoted = commit_with_conflict_retry(self, |store, _, _| {
            let Some(node) = store.node(id.as_str()) else { return Ok(((), Vec::new())) };
            let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
            Ok(((), edit::update_node(store, id, node.meta.version, spec)?))
        });
        demoted.await.map_err(|error| MembershipError::Refused(error_to_grpc_status(error)))?;
        // The membership loop sees the demotion and removes the member.
        let waiting = self.raft.wait(Some(CHANGE_TIMEOUT));
        let is_gone = |m: &RaftMetrics<TypeConfig>| m.membership_config.membership().get_node(&leave.raft_id).is_none();
        waiting.metrics(is_gone, "the manager is out").await.map(drop).map_err(|_| membership_timeout_error())
    }

    /// Removes a voter or learner from Raft. Runs on the leader.
    pub(crate) async fn remove_member(&self, id: u64) -> Result<(), MembershipError> {
        let members = self.members();
        if members.voters.contains_key(&id) {
            self.change_membership(ChangeMembers::RemoveVoters([id].into()), false).await?;
        } else if members.learners.contains_key(&id) {
            self.change_membership(ChangeMembers::RemoveNodes([id].into()), false).await?;
        }
        if let Some((_, member)) = members.voters_and_learners().find(|(other, _)| **other == id) {
            let name = node_name_by_id(&self.store.snapshot(), &member.node_id);
            tracing::info!(manager = name, address = member.address, "a manager has left");
        }
        Ok(())
    }

    /// Completes a joint-consensus membership change that a previous leader left unfinished.
    pub(crate) async fn finish_joint_consensus(&self) -> Result<(), MembershipError> {
        let half_way = self.raft.server_metrics().borrow_watched().membership_config.get_joint_config().len() > 1;
        if half_way && self.changing.try_lock().is_ok() {
            self.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), false).await?;
        }
        Ok(())
    }

    /// Fails unless this manager is the leader. During an election, briefly waits for the result.
    async fn require_leadership(&self) -> Result<(), MembershipError> {
        let mut leadership = self.watch_leadership();
        let elected = leadership.wait_for(|now| !matches!(now, LeadershipState::NoLeader { .. }));
        let timeout = self.network.timeouts().scale_timeout(LEADER_TRANSFER_TIMEOUT);
        // After a timeout there is still no leader, which is reported below.
        let _ = tokio::time::timeout(timeout, async { elected.await.is_ok() }).await;
        match &*self.leadership.borrow() {
            LeadershipState::Us => Ok(()),
            LeadershipState::Other(leader) => Err(MembershipError::NotLeader(Some(leader.clone()))),
            LeadershipState::NoLeader { .. } => Err(MembershipError::NotLeader(None)),
        }
    }

    async fn change_membership(
        &self,
        change: ChangeMembers<u64, RaftMember>,
        retain: bool,
    ) -> Result<(), MembershipError> {
        let _changing = self.changing.lock().await;
        self.confirm_quorum_after_change(&change).await?;
        tracing::debug!(?change, "changing the membership");
        let made = self.retry_change_while_leader(|| self.raft.change_membership(change.clone(), retain));
        map_membership_result(tokio::time::timeout(CHANGE_TIMEOUT, made).await.map_err(|_| membership_timeout_error())?)
    }

    /// Before a membership `change`, waits until every new voter and a majority of the resulting voters have
    /// acknowledged a fresh heartbeat. Raft needs that majority as soon as the change is in the log, and the recorded
    /// reachability may still include a manager that has just died.
    async fn confirm_quorum_after_change(
        &self,
        change: &ChangeMembers<u64, RaftMember>,
    ) -> Result<(), MembershipError> {
        let present: BTreeSet<u64> = self.members().voters.into_keys().collect();
        let voters = match change {
            ChangeMembers::AddVoterIds(added) if !added.is_empty() => &present | added,
            ChangeMembers::RemoveVoters(removed) => &present - removed,
            _ => return Ok(()),
        };
        let begin = tokio::time::Instant::now();
        let deadline = begin + self.network.timeouts().scale_timeout(NEW_QUORUM_TIMEOUT);
        let mut metrics = self.raft.metrics();
        loop {
            // A deposed leader sends no heartbeats, and must pass the request on instead of blaming the other managers.
            if !metrics.borrow_and_update().state.is_leader() {
                self.require_leadership().await?;
            }
            let responding = self.members_responding_within(begin.elapsed());
            let new_voters_respond = voters.difference(&present).all(|id| responding.contains(id));
            if new_voters_respond && edit::has_quorum(voters.len(), voters.intersection(&responding).count()) {
                return Ok(());
            }
            if !matches!(tokio::time::timeout_at(deadline, metrics.changed()).await, Ok(Ok(()))) {
                return Err(membership_refused_error("a manager that the new quorum depends on does not respond"));
            }
        }
    }

    /// Runs the membership `change`, and retries it for as long as openraft reports that there is no leader although
    /// this manager is the leader. That happens when other managers are so far away that the leader's lease expires
    /// before their heartbeat responses arrive.
    async fn retry_change_while_leader<F: Future<Output = MembershipChangeResult>>(
        &self,
        change: impl Fn() -> F,
    ) -> MembershipChangeResult {
        loop {
            match change().await {
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))
                    if to.leader_id.is_none() && self.is_leader() =>
                {
                    tokio::time::sleep(super::RETRY_INTERVAL).await;
                }
                made => return made,
            }
        }
    }
}

fn membership_timeout_error() -> MembershipError {
    membership_refused_error("the membership change was not committed in time")
}

fn map_membership_result(result: MembershipChangeResult) -> Result<(), MembershipError> {
    match result {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
            Err(MembershipError::NotLeader(to.leader_node))
        }
        Err(e) => Err(membership_refused_error(&e.to_string())),
    }
}

fn membership_refused_error(reason: &str) -> MembershipError {
    tracing::debug!(reason, "the membership change failed");
    MembershipError::Refused(Status::unavailable(reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_tests::three;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_learner_that_is_lost_after_catching_up_gets_no_vote() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        let leader = first.replicator();
        let lost = others[1].replicator();
        let ids = BTreeSet::from([lost.raft_id()]);
        assert!(leader.change_membership(ChangeMembers::RemoveVoters(ids.clone()), true).await.is_ok());
        lost.simulate_partition(true);
        assert!(leader.change_membership(ChangeMembers::AddVoterIds(ids), true).await.is_err());
        assert!(leader.members().learners.contains_key(&lost.raft_id()));
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_that_is_deposed_during_a_change_names_its_successor() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        let [leader, successor, joining] = [&first, &others[0], &others[1]].map(|manager| manager.replicator());
        let ids = BTreeSet::from([joining.raft_id()]);
        assert!(leader.change_membership(ChangeMembers::RemoveVoters(ids.clone()), true).await.is_ok());
        joining.simulate_partition(true);
        let (changed, transferred) = tokio::join!(
            Box::pin(leader.change_membership(ChangeMembers::AddVoterIds(ids), true)),
            Box::pin(leader.transfer_leadership(successor.raft_id())),
        );
        transferred.unwrap();
        assert!(matches!(changed, Err(MembershipError::NotLeader(Some(_)))));
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }
}
