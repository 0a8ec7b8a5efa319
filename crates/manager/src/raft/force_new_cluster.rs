//! Implements `--force-new-cluster`: one manager continues alone with its state after quorum was lost permanently.
//! Operates on the files of a stopped manager.

use super::cluster_epoch::ClusterEpoch;
use super::init_from_store::first_index_of_new_epoch;
use super::member_id::load_or_init_raft_id;
use super::record_encryption::RecordCipher;
use super::snapshot::SnapshotFile;
use super::state_machine::StateMachine;
use super::type_config::{LogId, Membership, RaftMember, Vote};
use super::unusable_state_recovery;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{RaftLogReader, RaftSnapshotBuilder};
use skep_os::now;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

/// Makes the manager with the Raft directory `dir` the only member. Idempotent, even after a crash at any point.
///
/// All log entries are applied, not only those known to be committed, since the lost leader may have acknowledged the
/// last ones.
pub(super) async fn reset_to_single_member(dir: &Path, seal: RecordCipher, own: RaftMember) -> io::Result<()> {
    let raft_id = load_or_init_raft_id(dir, 0)?;
    // A new epoch, so that messages from the old swarm are rejected from now on.
    ClusterEpoch::open(dir)?.set(rand::random::<u64>().max(super::cluster_epoch::FIRST + 1))?;
    let mut log = unusable_state_recovery::open_or_replace_corrupt_log(dir, seal.clone())?;
    let mut closed = log.subscribe_to_database_close();
    let (mut machine, _) = StateMachine::open(SnapshotFile::new(dir, seal))?;
    let (applied, _) = machine.applied_state().await?;
    let mut rest = Vec::new();
    log.for_each_entry_from(applied.map_or(0, |id| id.index + 1), |entry| rest.push(Ok((entry, None)))).await?;
    machine.apply(tokio_stream::iter(rest)).await?;
    let (applied, _) = machine.applied_state().await?;
    let Some(last) = applied else {
        let text = "this manager has no state to continue from: restore a backup with \"skep swarm restore\", or give \
                    the swarm up with \"skep swarm leave --force\"";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    };
    let voters = vec![BTreeSet::from([raft_id])];
    let membership = openraft::Membership::new(voters, BTreeMap::from([(raft_id, own)])).map_err(io::Error::other)?;
    let first = LogId::new(last.leader_id, first_index_of_new_epoch(last.index, now()));
    let mut snapshot = machine.get_snapshot_builder().await;
    snapshot.reset_for_force_new_cluster(first, Membership::new(Some(first), membership));
    snapshot.build_snapshot().await?;
    log.purge(first).await?;
    if log.read_vote().await?.is_none() {
        // The log was lost. As the only member, it cannot vote for another.
        log.save_vote(&Vote::new(last.leader_id.term, raft_id)).await?;
    }
    drop(log);
    // An error means that the files are closed.
    let _ = closed.changed().await;
    Ok(())
}
