//! Optimistic concurrency for writes: computes the writes from the current store, proposes them, and retries on a
//! version conflict.

use super::{ProposalRoute, ProposeError, RaftNode};
use crate::random_ids::RandomIdSource;
use skep_cluster::id_source::IdSource;
use skep_cluster::store::{CommandRejection, Store};
use skep_cluster::store_command::Write;
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use std::time::Duration;

/// Maximum number of attempts for a write that keeps losing version conflicts.
const TRIES_MAX: usize = 16;
/// How long a follower waits for the conflicting change to be replicated to it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);

/// Calls `decide` with the newest store to compute writes, and proposes them. After a version conflict, tries again
/// with the updated store. Returns once the writes are applied on this manager.
pub(crate) async fn commit_with_conflict_retry<T>(
    replicator: &RaftNode,
    decide: impl FnMut(&Store, Timestamp, &mut dyn IdSource) -> Result<(T, Vec<Write>)>,
) -> Result<T> {
    commit_through(replicator, ProposalRoute::AnyLeader, decide).await
}

/// Like [`commit_with_conflict_retry`], but fails once this manager is not the leader; see
/// [`RaftNode::propose_as_leader`].
pub(crate) async fn commit_as_leader<T>(
    replicator: &RaftNode,
    decide: impl FnMut(&Store, Timestamp, &mut dyn IdSource) -> Result<(T, Vec<Write>)>,
) -> Result<T> {
    commit_through(replicator, ProposalRoute::OwnLeadershipOnly, decide).await
}

async fn commit_through<T>(
    replicator: &RaftNode,
    route: ProposalRoute,
    mut decide: impl FnMut(&Store, Timestamp, &mut dyn IdSource) -> Result<(T, Vec<Write>)>,
) -> Result<T> {
    for _ in 0..TRIES_MAX {
        let mut version = replicator.store().watch_applied_index();
        version.borrow_and_update();
        let decided = decide(&replicator.store().snapshot(), now(), &mut RandomIdSource)?;
        let (value, writes) = decided;
        if writes.is_empty() {
            return Ok(value);
        }
        match replicator.propose_through(route, writes, false).await {
            Ok(_) => return Ok(value),
            // The leader already has the conflicting change; a follower may have to wait for it.
            Err(ProposeError::Rejected(CommandRejection::OutOfSequence(key))) => {
                tracing::debug!(?key, "a write lost a version conflict; retrying");
                // After a timeout, the next attempt uses the store as it is.
                let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, version.changed()).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::invalid("rpc error: code = Unknown desc = update out of sequence"))
}
