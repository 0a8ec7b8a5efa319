//! Election timing and voting rules.
//!
//! openraft's timeouts are fixed, so its leader lease is configured long enough for the most distant managers. The
//! rules here end that lease earlier, according to the latency measured by [`AdaptiveTimeouts`].

use super::adaptive_timeouts::AdaptiveTimeouts;
use super::rpc_client::RaftTransport;
use super::type_config::{RaftMember, TypeConfig, Vote};
use super::wire_messages::WireVoteRequest;
use super::{ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN, RaftNode};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::network::RPCOption;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{RaftNetworkV2, ServerState};
use skep_model::Error;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The times and the random jitter from which this manager computes when to start an election.
#[derive(Debug, Clone, Copy)]
struct ElectionTimer {
    /// When the leader was last heard.
    heard: Option<Instant>,
    /// When this manager last voted, stood for election or started.
    voted: Instant,
    /// A random number from 0 to 1 that varies the election timeout, so that two managers are unlikely to become
    /// candidates at the same time.
    jitter: f64,
}

impl ElectionTimer {
    fn start() -> Self {
        Self { heard: None, voted: Instant::now(), jitter: rand::random() }
    }

    /// Returns when this manager should start an election. That is after the leader's lease (the time in which its
    /// followers vote for no other candidate) has ended, and after an earlier election has had time to finish.
    fn expires_at(&self, timeouts: &AdaptiveTimeouts) -> Instant {
        let span = ELECTION_TIMEOUT_MAX.saturating_sub(ELECTION_TIMEOUT_MIN);
        let timeout = timeouts.scale_timeout(ELECTION_TIMEOUT_MIN + span.mul_f64(self.jitter));
        let after_vote = self.voted + 2 * timeouts.quorum_round_trip_time() + timeout;
        self.heard.map_or(after_vote, |heard| after_vote.max(heard + leader_lease(timeouts) + timeout))
    }
}

/// Returns the length of the leader's lease. For this long after hearing from the leader, a manager votes for no other
/// candidate.
fn leader_lease(timeouts: &AdaptiveTimeouts) -> Duration {
    timeouts.scale_timeout(ELECTION_TIMEOUT_MAX)
}

/// A round of Raft pre-votes. They are not binding, so a candidate that cannot win does not disrupt the leader.
#[derive(Default)]
struct PreVoteRound {
    /// This manager's Raft vote when the pre-vote round began. The round becomes invalid if the vote changes or a
    /// leader is heard from.
    vote: Option<Vote>,
    heard: Option<Instant>,
    /// Highest term seen in any response.
    term: u64,
    asked: FuturesUnordered<BoxFuture<'static, (u64, Option<VoteResponse<TypeConfig>>)>>,
    pending: BTreeSet<u64>,
    granted: BTreeSet<u64>,
}

impl PreVoteRound {
    /// Sends a pre-vote request to each voter in `others` that has no request pending. Pending requests are left to
    /// finish, because on a busy host all responses are late and must still count.
    fn send_pre_votes<'a>(
        &mut self,
        network: &RaftTransport,
        others: impl Iterator<Item = (&'a u64, &'a RaftMember)>,
        request: &VoteRequest<TypeConfig>,
    ) {
        for (id, member) in others {
            if self.pending.insert(*id) {
                let id = *id;
                let mut client = network.member_client(id, member);
                let request = request.clone();
                self.asked.push(Box::pin(async move {
                    let response = client.pre_vote(request, RPCOption::new(ELECTION_TIMEOUT_MIN)).await;
                    (id, response.ok())
                }));
            }
        }
    }

    fn record_response(&mut self, (member, response): (u64, Option<VoteResponse<TypeConfig>>)) {
        self.pending.remove(&member);
        let Some(response) = response else { return };
        self.term = self.term.max(response.vote.leader_id.term);
        if response.vote_granted {
            self.granted.insert(member);
        }
    }

    /// Whether `own` has a quorum in each of the voter sets of a joint configuration.
    fn has_quorum(&self, own: u64, voters: &[BTreeSet<u64>]) -> bool {
        let grants = |id: &&u64| **id == own || self.granted.contains(*id);
        voters.iter().all(|voters| voters.iter().filter(grants).count() > voters.len() / 2)
    }
}

impl RaftNode {
    /// Whether an election is ruled out, because this manager is the leader or the leader's lease has not ended.
    fn has_leader(&self) -> bool {
        self.is_leader() || self.contact.get().is_some_and(|at| at.elapsed() < leader_lease(self.network.timeouts()))
    }

    /// Responds to a pre-vote request with how this manager would vote.
    pub(super) async fn handle_pre_vote(&self, candidate: WireVoteRequest) -> Result<VoteResponse<TypeConfig>, Error> {
        let (vote, last_log_id, _) = self.vote_and_last_log_id().await?;
        let grants = !self.has_leader() && candidate.last_log_id >= last_log_id && candidate.vote >= vote;
        tracing::debug!(candidate = %candidate.vote, granted = grants, "responding to a pre-vote request");
        Ok(VoteResponse::new(vote, last_log_id, grants))
    }

    /// Responds to a vote request. It counts as a leadership transfer also if the leader's lease has expired according
    /// to this manager's latency-adjusted timeout. openraft would otherwise refuse the vote until its own longer, fixed
    /// lease has expired, but it skips that check for transfers.
    pub(super) async fn handle_vote(&self, candidate: WireVoteRequest) -> Result<VoteResponse<TypeConfig>, Error> {
        let (own_vote, _, _) = self.vote_and_last_log_id().await?;
        let mut request = VoteRequest::new(candidate.vote, candidate.last_log_id);
        if candidate.leadership_transfer || !self.has_leader() {
            request.leadership_transfer_from = Some(own_vote);
        }
        self.raft.vote(request).await.map_err(|_| raft_stopped_error())
    }

    async fn vote_and_last_log_id(&self) -> Result<(Vote, Option<super::type_config::LogId>, u64), Error> {
        let end = self.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().cloned()));
        let (vote, last_log_id) = end.await.map_err(|_| raft_stopped_error())?;
        Ok((vote, last_log_id, vote.leader_id.term))
    }

    /// Starts an election whenever the leader has been silent for too long. Returns only if Raft fails.
    #[tracing::instrument(name = "election", level = "debug", skip_all, fields(member = self.raft_id()))]
    pub(super) async fn run_elections(&self) -> Result<(), Error> {
        let mut metrics = self.raft.server_metrics();
        let mut timer = ElectionTimer::start();
        let mut pre_votes = PreVoteRound::default();
        loop {
            let (vote, state, members) = {
                let metrics = metrics.borrow_and_update();
                (metrics.vote, metrics.state, metrics.membership_config.clone())
            };
            let voters = members.membership().get_joint_config();
            let may_stand =
                state != ServerState::Leader && voters.iter().any(|voters| voters.contains(&self.raft_id()));
            let heard = self.contact.get();
            if pre_votes.vote.replace(vote) != Some(vote) {
                tracing::debug!(%vote, ?state, "vote changed");
                timer = ElectionTimer::start();
                pre_votes.granted.clear();
            }
            if std::mem::replace(&mut pre_votes.heard, heard) != heard {
                pre_votes.granted.clear();
            }
            timer.heard = heard;
            let mut ends = timer.expires_at(self.network.timeouts());
            if may_stand && ends <= Instant::now() {
                let (_, last_log_id, term) = self.vote_and_last_log_id().await?;
                let term = pre_votes.term.max(term) + 1;
                tracing::debug!(
                    term,
                    last_index = last_log_id.map(|id| id.index),
                    "election timeout; requesting pre-votes"
                );
                let request = VoteRequest::new(Vote::new(term, self.raft_id()), last_log_id);
                let is_other_voter =
                    |id: &u64| *id != self.raft_id() && voters.iter().any(|voters| voters.contains(id));
                pre_votes.send_pre_votes(&self.network, members.nodes().filter(|(id, _)| is_other_voter(id)), &request);
                timer = ElectionTimer { heard, ..ElectionTimer::start() };
                ends = timer.expires_at(self.network.timeouts());
                if pre_votes.has_quorum(self.raft_id(), voters) {
                    self.start_election(&mut pre_votes).await?;
                }
            }
            tokio::select! {
                changed = metrics.changed() => changed.map_err(|_| raft_stopped_error())?,
                () = tokio::time::sleep_until(ends), if may_stand => {}
                Some(response) = pre_votes.asked.next(), if may_stand => {
                    pre_votes.record_response(response);
                    if pre_votes.has_quorum(self.raft_id(), voters) {
                        self.start_election(&mut pre_votes).await?;
                    }
                }
            }
        }
    }

    /// Starts the election for which a quorum has granted pre-votes.
    async fn start_election(&self, pre_votes: &mut PreVoteRound) -> Result<(), Error> {
        tracing::debug!(granted_by = ?pre_votes.granted, "pre-vote won; starting an election");
        pre_votes.granted.clear();
        self.raft.trigger().elect(false).await.map_err(|_| raft_stopped_error())
    }
}

fn raft_stopped_error() -> Error {
    Error::internal("Raft has stopped")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_hears_a_leader_or_has_voted_waits() {
        let begin = Instant::now();
        let after = |heard: Option<u64>, voted: u64, jitter: f64, timeouts: &AdaptiveTimeouts| {
            let at = |ms| begin + Duration::from_millis(ms);
            (ElectionTimer { heard: heard.map(at), voted: at(voted), jitter }.expires_at(timeouts) - begin).as_millis()
        };
        let near = AdaptiveTimeouts::default();
        assert_eq!(after(None, 0, 0.0, &near), 100);
        assert_eq!(after(Some(1000), 0, 0.0, &near), 1450);
        assert_eq!(after(Some(1000), 0, 1.0, &near), 1700, "a new leader within a second");
        assert_eq!(after(Some(1000), 1500, 0.0, &near), 1600);

        let far = AdaptiveTimeouts::default();
        far.record_round_trip(2, Duration::from_millis(260));
        assert_eq!(after(Some(1000), 0, 0.0, &far), 1900);
        assert_eq!(after(None, 0, 0.0, &far), 720, "two questions take twice the way");
    }

    #[test]
    fn each_set_of_voters_must_agree() {
        let pre_votes = PreVoteRound { granted: [2, 3].into(), ..PreVoteRound::default() };
        assert!(pre_votes.has_quorum(1, &[[1, 2, 3, 4, 5].into()]));
        assert!(pre_votes.has_quorum(1, &[[1].into()]));
        assert!(!pre_votes.has_quorum(1, &[[1, 2, 3].into(), [1, 4, 5].into()]), "the members are being changed");
        assert!(!pre_votes.has_quorum(1, &[[1, 4].into()]));
    }
}
