//! Detects diverged stores. The leader periodically commits an empty command; each manager computes a digest of its
//! store at that entry and includes it in its messages. A manager that differs from the leader discards its store and
//! rejoins as a new member.
//!
//! Only managers that run the same binary compare, at most twice a minute. That takes under 1 % of a core.

use super::membership::CHANGE_TIMEOUT;
use super::rpc_client::StoreDigestsByMember;
use super::{MembershipError, RaftMember, RaftNode, unusable_state_recovery};
use crate::blocking_work::run_blocking;
use crate::node_name::node_name_by_id;
use openraft::async_runtime::WatchReceiver;
use sha2::{Digest, Sha256};
use skep_cluster::Store;
use skep_cluster::edit::has_quorum;
use skep_model::{Error, Result};
use skep_proto::raft::StoreDigest;
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

/// Minimum interval at which the managers compare digests of their stores.
const COMPARE_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });
/// The interval between two computations of the store's digest is at least this multiple of the time that one
/// computation takes. This limits CPU use, because hashing a large store is slow.
const COST_SHARE: u32 = 100;
/// How often this manager compares its store's digest with the one that the leader last reported.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The error message with which a manager stops when its store differs from the leader's and it must rejoin Raft.
pub(crate) const REJOIN_REASON: &str = "its store differed from the leader's: it rejoins with the leader's store";

/// The outcome of asking to be removed from Raft.
#[derive(Debug, PartialEq, Eq)]
enum MemberRemovalOutcome {
    Done,
    Refused,
    /// No leader responded.
    Unknown,
}

impl RaftNode {
    /// Runs store comparisons until `stop` is cancelled.
    ///
    /// # Errors
    /// This manager's store differs from the leader's, and it must rejoin as a new member.
    pub(crate) async fn run_store_comparison(&self, own: RaftMember, stop: &CancellationToken) -> Result<()> {
        let mut members = self.raft.server_metrics();
        let mut build = None;
        let mut checkpoints = self.store.watch_divergence_check_snapshots();
        let mut due = Instant::now() + COMPARE_INTERVAL;
        let troubles = LogLimiter::default();
        let mut release = MemberRemovalOutcome::Refused;
        loop {
            members.borrow_and_update();
            let several = self.members().voters_and_learners().count() > 1;
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = members.changed(), if !several => changed.map_err(|_| Error::internal("Raft has stopped"))?,
                reached = checkpoints.changed() => {
                    reached.map_err(|_| Error::internal("the store is gone"))?;
                    if let Some(store) = self.store.take_divergence_check_snapshot().filter(|_| several) {
                        let build = match build {
                            Some(known) => known,
                            None => *build.insert(binary_build_id().await?),
                        };
                        // Start timing here, since hashing the binary happens only once.
                        let begin = Instant::now();
                        let digest = run_blocking(move || compute_store_digest(&store, build)).await;
                        self.network.record_own_store_digest(digest.map_err(|e| Error::internal(e.to_string()))?);
                        due = Instant::now() + COMPARE_INTERVAL.max(begin.elapsed() * COST_SHARE);
                    }
                }
                () = tokio::time::sleep(POLL_INTERVAL), if several => {
                    if self.is_leader() && Instant::now() >= due {
                        due = Instant::now() + COMPARE_INTERVAL;
                        self.propose_store_comparison().await;
                    }
                    // An unanswered request may have succeeded, leaving this manager without a leader, so keep asking.
                    let differs = self.store_differs_from_leader(&troubles) && !unusable_state_recovery::rejoined_recently(&self.dir);
                    if differs || release == MemberRemovalOutcome::Unknown {
                        release = self.request_removal_for_rejoin(&own).await?;
                    }
                    if release == MemberRemovalOutcome::Done {
                        return Err(Error::internal(REJOIN_REASON));
                    }
                }
            }
        }
    }

    /// Proposes an empty Raft entry, at which every manager computes a digest of its store for comparison. Does nothing
    /// if nothing was written since the last comparison. Runs on the leader.
    pub(crate) async fn propose_store_comparison(&self) {
        let compared = self.network.store_digests().get(&self.raft_id()).map(|digest| digest.index);
        if compared == Some(self.store.snapshot().applied_index()) {
            return;
        }
        if let Err(error) = self.propose(Vec::new(), true).await {
            tracing::debug!(%error, "cannot compare the stores");
        }
    }

    /// Whether this manager's store digest differs from the leader's.
    fn store_differs_from_leader(&self, troubles: &LogLimiter) -> bool {
        let Some(leader) = self.leader().filter(|_| !self.is_leader()) else { return false };
        let digests = self.network.store_digests();
        let ours = digests.get(&self.raft_id());
        let theirs = digests.get(&self.raft_id_of_member(&leader));
        let Some((ours, theirs)) = ours.zip(theirs).filter(|(ours, theirs)| digests_differ(ours, theirs)) else {
            return false;
        };
        if troubles.record_failure("", std::time::Instant::now()).is_some() {
            let name = node_name_by_id(&self.store.snapshot(), &leader.node_id);
            let index = ours.index;
            let digest = ours.digest;
            let expected = theirs.digest;
            if unusable_state_recovery::rejoined_recently(&self.dir) {
                tracing::error!(
                    leader = name,
                    index,
                    digest,
                    expected,
                    "this manager's store differs from the leader's again"
                );
            } else {
                tracing::warn!(
                    leader = name,
                    index,
                    digest,
                    expected,
                    "this manager's store differs from the leader's, which is expected once after an upgrade from 0.1"
                );
            }
        }
        true
    }

    /// Asks the leader to remove this manager from Raft, so that it can rejoin with a fresh store. Its Raft state is
    /// first marked as unusable, so that it never restarts with its diverged store.
    async fn request_removal_for_rejoin(&self, own: &RaftMember) -> Result<MemberRemovalOutcome> {
        let failed = |e: io::Error| Error::internal(format!("cannot write in {}: {e}", self.dir.display()));
        unusable_state_recovery::mark_raft_state_unusable(&self.dir).map_err(failed)?;
        for (id, other) in self.members().voters.into_iter().filter(|(id, _)| *id != self.raft_id()) {
            let Ok(mut client) = self.network.lazy_client_for_address(&other.address) else { continue };
            let message = self.network.encode_message(id, &self.build_join_or_leave_request(own.clone()));
            match tokio::time::timeout(CHANGE_TIMEOUT, client.begin_anew(message)).await {
                Ok(Ok(_)) => {
                    unusable_state_recovery::record_rejoin_time(&self.dir).map_err(failed)?;
                    return Ok(MemberRemovalOutcome::Done);
                }
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                    unusable_state_recovery::clear_unusable_marker(&self.dir).map_err(failed)?;
                    tracing::info!(reason = status.message(), "this manager cannot rejoin with a fresh store yet");
                    return Ok(MemberRemovalOutcome::Refused);
                }
                // That manager is not the leader, or does not respond.
                Ok(Err(_)) | Err(_) => {}
            }
        }
        Ok(MemberRemovalOutcome::Unknown)
    }

    /// Removes a member whose store differs from the leader's, so that it can rejoin as a new one. If it is the
    /// leader's store that differs from the majority, transfers leadership instead.
    pub(crate) async fn remove_diverged_member(&self, member: u64) -> std::result::Result<(), MembershipError> {
        let members = self.members();
        let digests = self.network.store_digests();
        if !self.is_leader() {
            return Err(MembershipError::NotLeader(None));
        }
        if !members.voters_and_learners().any(|(id, _)| *id == member) {
            return Ok(());
        }
        let voters: Vec<u64> = members.voters.keys().copied().collect();
        match find_diverged_store(self.raft_id(), member, &voters, &self.members_reachable_from_leader(), &digests) {
            DivergenceVerdict::Same => Err(removal_refused_error("the stores are the same by now")),
            DivergenceVerdict::NotKnown => {
                Err(removal_refused_error("not all managers have compared their stores yet"))
            }
            DivergenceVerdict::LeaderDiffers(transfer_target) => {
                tracing::error!("this manager's store differs from the majority's: transferring the leadership");
                self.transfer_leadership(transfer_target)
                    .await
                    .map_err(|error| removal_refused_error(&error.message))?;
                Err(removal_refused_error("it was the leader's store that differed"))
            }
            DivergenceVerdict::MemberDiffers => {
                let others = voters.iter().filter(|id| **id != member);
                let reachable = self.members_reachable_from_leader();
                let responding = others.clone().filter(|id| reachable.contains(id)).count();
                if !has_quorum(others.count(), responding) {
                    return Err(removal_refused_error("the other reachable managers do not form a quorum"));
                }
                self.remove_member(member).await
            }
        }
    }
}

fn removal_refused_error(reason: &str) -> MembershipError {
    MembershipError::Refused(Status::failed_precondition(reason))
}

/// The result of comparing a member's store with the leader's.
#[derive(Debug, PartialEq, Eq)]
enum DivergenceVerdict {
    Same,
    NotKnown,
    MemberDiffers,
    /// The leader's store differs from that of the majority of managers. Holds the Raft id of a member whose store
    /// matches the majority's.
    LeaderDiffers(u64),
}

/// Decides whether the store of `member` or that of the `leader` has diverged. The correct store is the one whose
/// digest a majority of the voters share, comparing only voters that run the same binary. Without such a majority, the
/// leader's store counts as correct.
fn find_diverged_store(
    leader: u64,
    member: u64,
    voters: &[u64],
    reachable: &BTreeSet<u64>,
    digests: &StoreDigestsByMember,
) -> DivergenceVerdict {
    let (Some(ours), Some(theirs)) = (digests.get(&leader), digests.get(&member)) else {
        return DivergenceVerdict::NotKnown;
    };
    if ours.index != theirs.index || ours.build != theirs.build {
        return DivergenceVerdict::NotKnown;
    }
    if !digests_differ(ours, theirs) {
        return DivergenceVerdict::Same;
    }
    let digest_of = |id: &u64| digests.get(id).filter(|digest| digest.index == ours.index);
    let comparable =
        || voters.iter().filter_map(|id| Some((*id, digest_of(id)?))).filter(|(_, d)| d.build == ours.build);
    let agree = comparable().filter(|(_, digest)| digest.digest == ours.digest).count();
    let against = |value: u64| comparable().filter(|(_, digest)| digest.digest == value).count();
    let most = comparable().map(|(id, digest)| (against(digest.digest), id)).max();
    match most {
        Some((count, id)) if count > agree && count > voters.len() / 2 => DivergenceVerdict::LeaderDiffers(id),
        _ if agree <= voters.len() / 2 && voters.iter().any(|id| reachable.contains(id) && digest_of(id).is_none()) => {
            DivergenceVerdict::NotKnown
        }
        _ => DivergenceVerdict::MemberDiffers,
    }
}

/// Whether two comparable digests differ. They are comparable only at the same index and for the same binary, since
/// another build may apply the log differently.
fn digests_differ(a: &StoreDigest, b: &StoreDigest) -> bool {
    a.index == b.index && a.build == b.build && a.digest != b.digest
}

fn compute_store_digest(store: &Store, build: u64) -> StoreDigest {
    StoreDigest { index: store.applied_index(), build, digest: truncate_hash_to_u64(&store.snapshot_sha256()) }
}

async fn binary_build_id() -> Result<u64> {
    let read = run_blocking(hash_own_binary).await.map_err(|e| Error::internal(e.to_string()))?;
    read.map_err(|e| Error::internal(format!("cannot read this program: {e}")))
}

/// Hashes the running executable, which identifies its behaviour better than a version number.
fn hash_own_binary() -> io::Result<u64> {
    let mut hasher = Sha256::new();
    let mut program = std::fs::File::open("/proc/self/exe")?;
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match io::Read::read(&mut program, &mut buffer)? {
            0 => return Ok(truncate_hash_to_u64(&hasher.finalize().into())),
            length => hasher.update(&buffer[..length]),
        }
    }
}

fn truncate_hash_to_u64(hash: &[u8; 32]) -> u64 {
    hash.iter().take(8).fold(0, |value, byte| (value << 8) | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_managers_are_right_and_the_leader_where_there_is_no_majority() {
        let check = |digests: &[(u64, u64, u64)], reachable: &[u64], expect: DivergenceVerdict| {
            let digest =
                |(id, index, digest): &(u64, u64, u64)| (*id, StoreDigest { index: *index, build: 1, digest: *digest });
            let digests: StoreDigestsByMember = digests.iter().map(digest).collect();
            let verdict = find_diverged_store(1, 2, &[1, 2, 3], &reachable.iter().copied().collect(), &digests);
            assert_eq!(verdict, expect, "{digests:?} {reachable:?}");
        };
        check(&[(1, 9, 7), (2, 9, 8), (3, 9, 7)], &[1, 2, 3], DivergenceVerdict::MemberDiffers);
        check(&[(1, 9, 7), (2, 9, 8), (3, 9, 8)], &[1, 2, 3], DivergenceVerdict::LeaderDiffers(3));
        check(&[(1, 9, 7), (2, 9, 7), (3, 9, 8)], &[1, 2, 3], DivergenceVerdict::Same);
        // The third one is behind, or away.
        check(&[(1, 9, 7), (2, 9, 8), (3, 5, 7)], &[1, 2, 3], DivergenceVerdict::NotKnown);
        check(&[(1, 9, 7), (2, 9, 8)], &[1, 2], DivergenceVerdict::MemberDiffers);
        // All three differ.
        check(&[(1, 9, 7), (2, 9, 8), (3, 9, 6)], &[1, 2, 3], DivergenceVerdict::MemberDiffers);
        check(&[(1, 9, 7), (2, 5, 8)], &[1, 2, 3], DivergenceVerdict::NotKnown);
    }

    #[test]
    fn only_stores_of_one_program_at_one_entry_are_compared() {
        let digest = |index, build, digest| StoreDigest { index, build, digest };
        assert!(digests_differ(&digest(1, 1, 1), &digest(1, 1, 2)));
        assert!(!digests_differ(&digest(1, 1, 1), &digest(1, 1, 1)));
        assert!(!digests_differ(&digest(1, 1, 1), &digest(2, 1, 2)));
        assert!(!digests_differ(&digest(1, 1, 1), &digest(1, 2, 2)));
    }
}
