//! Linearizable reads with Raft's read index. The leader confirms with a quorum that it still leads and returns its
//! commit index. A manager that has applied that index has every write that was acknowledged before the read began.

use super::rpc_client::{raft_client, verify_response_sender};
use super::{LeadershipState, RETRY_INTERVAL, RaftMember, RaftNode};
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tonic::{Code, Status};

/// How long a read waits for this manager to catch up with the leader.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a manager's store has all acknowledged writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFreshness {
    Current,
    /// Freshness could not be checked, because the leader is older than version 0.4 and lacks the `ReadIndex` RPC. This
    /// manager's store may lag by the replication delay.
    Unconfirmed,
    /// This manager knows no leader that has a quorum.
    NoLeader,
    /// There is a leader, but this manager did not catch up with it in time.
    Lagging,
}

/// The result of asking the leader for the read index, which is the Raft log index that this manager must apply before
/// it serves an up-to-date read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadIndex {
    Confirmed(u64),
    NoQuorum,
    Unsupported,
}

/// Lets concurrent reads share one request for the read index.
#[derive(Default)]
pub(super) struct ReadIndexBatcher {
    /// Number of read index requests started so far.
    started: AtomicU64,
    /// The sequence number and result of the last completed read index request. Locked while a request is in flight.
    completed: Mutex<Option<(u64, ReadIndex)>>,
    /// The last Raft term whose leader did not support the `ReadIndex` RPC. That leader is not asked again, because it
    /// logs each unknown call.
    unsupported_term: AtomicU64,
}

impl RaftNode {
    /// Waits, for a limited time, until the store has every write that any manager has acknowledged so far.
    pub(crate) async fn catch_up_for_read(&self) -> ReadFreshness {
        // The only voter applies each write before it is acknowledged, and no other manager can replace it.
        if self.is_leader() && self.is_only_voter() {
            return ReadFreshness::Current;
        }
        tokio::select! {
            biased;
            freshness = Box::pin(self.apply_up_to_read_index()) => freshness,
            () = self.wait_until_leader_is_lost() => ReadFreshness::NoLeader,
            () = tokio::time::sleep(self.network.timeouts().scale_timeout(READ_TIMEOUT)) => {
                self.network.drop_leader_channel();
                ReadFreshness::Lagging
            }
        }
    }

    /// Serves the `ReadIndex` RPC. Returns `None` if this manager has lost its quorum.
    pub(super) async fn read_index_for_follower(&self) -> Result<Option<u64>, Status> {
        let not_leader = || Status::failed_precondition("not the leader");
        if matches!(*self.leadership.borrow(), LeadershipState::Other(_)) {
            return Err(not_leader());
        }
        tokio::select! {
            index = self.read_rounds.fetch_batched_read_index(self.fetch_read_index()) => match index {
                ReadIndex::Confirmed(index) => Ok(Some(index)),
                ReadIndex::NoQuorum | ReadIndex::Unsupported => Err(not_leader()),
            },
            // A stopping manager has handed the leadership over, so the follower should ask its successor.
            () = self.wait_until_leader_is_lost() => {
                if self.stop.is_cancelled() { Err(not_leader()) } else { Ok(None) }
            }
        }
    }

    fn is_only_voter(&self) -> bool {
        self.raft.server_metrics().borrow_watched().membership_config.membership().voter_ids().eq([self.raft_id()])
    }

    async fn apply_up_to_read_index(&self) -> ReadFreshness {
        let index = match self.read_rounds.fetch_batched_read_index(self.fetch_read_index()).await {
            ReadIndex::Confirmed(index) => index,
            ReadIndex::NoQuorum => return ReadFreshness::NoLeader,
            ReadIndex::Unsupported => return ReadFreshness::Unconfirmed,
        };
        // The store's own index would not do: after a restart it omits a snapshot's last entries without a command.
        match self.raft.wait(None).applied_index_at_least(Some(index), "the read index").await {
            Ok(_) => ReadFreshness::Current,
            Err(_raft_stopped) => ReadFreshness::NoLeader,
        }
    }

    /// Requests the Raft read index from the current leader, retrying until a leader responds. The caller must apply a
    /// timeout.
    async fn fetch_read_index(&self) -> ReadIndex {
        let mut leadership = self.watch_leadership();
        loop {
            let leader = leadership.borrow_and_update().clone();
            let attempt = async {
                let index = match &leader {
                    LeadershipState::Us => self.confirm_read_index_with_quorum().await,
                    LeadershipState::Other(leader) => self.request_read_index(leader).await,
                    LeadershipState::NoLeader { .. } => std::future::pending().await,
                };
                if let Err(status) = &index {
                    tracing::debug!(%status, "cannot get the read index; retrying");
                    self.network.drop_leader_channel();
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                index
            };
            tokio::select! {
                index = Box::pin(attempt) => if let Ok(index) = index { return index },
                // The previous leader may never respond. This cannot fail, because `self` holds the sender.
                _ = leadership.changed() => {}
            }
        }
    }

    async fn confirm_read_index_with_quorum(&self) -> Result<ReadIndex, Status> {
        let confirmed = self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
        confirmed.map(|read| ReadIndex::Confirmed(read.index())).map_err(|e| Status::unavailable(e.to_string()))
    }

    async fn request_read_index(&self, leader: &RaftMember) -> Result<ReadIndex, Status> {
        let term = self.raft.metrics().borrow_watched().current_term;
        if self.read_rounds.unsupported_term.load(Ordering::Relaxed) == term {
            return Ok(ReadIndex::Unsupported);
        }
        let channel = self.network.leader_channel(&leader.address).map_err(|e| Status::unavailable(e.to_string()))?;
        let target = self.raft_id_of_member(leader);
        match raft_client(channel).read_index(self.network.encode_message(target, &())).await {
            Err(status) if status.code() == Code::Unimplemented => {
                // During an election, `term` may already belong to the next leader.
                if self.members().leader == Some(target) {
                    self.read_rounds.unsupported_term.store(term, Ordering::Relaxed);
                }
                Ok(ReadIndex::Unsupported)
            }
            response => {
                let index: Option<u64> = skep_proto::codec::decode(&verify_response_sender(target, response?)?.body)?;
                Ok(index.map_or(ReadIndex::NoQuorum, ReadIndex::Confirmed))
            }
        }
    }
}

impl ReadIndexBatcher {
    /// Returns a Raft read index from a request that started after this call began. That is either a concurrent
    /// caller's request, or one made by running `fetch`. A request that was already in flight is not reused, because
    /// its result could miss a write that the caller has seen.
    async fn fetch_batched_read_index(&self, fetch: impl Future<Output = ReadIndex>) -> ReadIndex {
        let started_before = self.started.load(Ordering::SeqCst);
        let mut completed = self.completed.lock().await;
        if let Some((round, index)) = *completed
            && round > started_before
        {
            return index;
        }
        let round = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let index = fetch.await;
        *completed = Some((round, index));
        index
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_tests::{eventually, three, write};

    #[tokio::test]
    async fn reads_that_arrive_during_a_round_share_the_next_one() {
        let rounds = ReadIndexBatcher::default();
        let read = |index| {
            rounds.fetch_batched_read_index(async move {
                tokio::task::yield_now().await;
                ReadIndex::Confirmed(index)
            })
        };
        assert_eq!(
            futures_util::future::join_all([1, 2, 3, 4].map(read)).await,
            [1, 2, 2, 2].map(ReadIndex::Confirmed)
        );
        assert_eq!(read(5).await, ReadIndex::Confirmed(5));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_read_has_every_acknowledged_write_or_is_known_to_be_stale() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        // Followers learn of each commit well after the leader has acknowledged it.
        first.replicator().simulate_network_latency(Duration::from_millis(30));
        for number in 0..10 {
            let name = format!("c{number}");
            write(&first.control_api(), &name).await.unwrap();
            let reader = others[number % 2].control_api();
            assert_eq!(reader.catch_up_for_read().await, ReadFreshness::Current);
            reader.config(&name).unwrap();
        }

        first.replicator().simulate_partition(true);
        assert_ne!(first.control_api().catch_up_for_read().await, ReadFreshness::Current);
        eventually("it has lost the quorum", || first.control_api().leader_id().is_none()).await;
        assert_eq!(first.control_api().catch_up_for_read().await, ReadFreshness::NoLeader);
        for manager in others.into_iter().chain([first]) {
            manager.shutdown().await;
        }
    }
}
