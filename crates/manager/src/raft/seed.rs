//! Creates the Raft files of a manager that starts from an existing store.

use super::epoch::{Epoch, FIRST};
use super::snapshot::SnapshotFile;
use super::types::{LogId, Member, Membership, SnapshotMeta};
use super::{RecordCipher, Replicator, member_id};
use openraft::impls::leader_id_adv::LeaderId;
use skep_cluster::Store;
use skep_identity::Vault;
use skep_model::{Error, Timestamp};
use skep_os::now;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

impl Replicator {
    /// Initialises the empty or missing directory `dir` as a single-member Raft cluster with `store` applied.
    pub(crate) fn seed(dir: &Path, vault: &Vault, raft_id: u64, own: Member, mut store: Store) -> Result<(), Error> {
        let failed =
            |e: std::io::Error| Error::internal(format!("cannot write the Raft files in {}: {e}", dir.display()));
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        member_id::own_raft_id(dir, raft_id).map_err(failed)?;
        // A new epoch, so that the managers of the store's original swarm are ignored.
        Epoch::open(dir).and_then(|epoch| epoch.set(rand::random::<u64>().max(FIRST + 1))).map_err(failed)?;
        let seal = RecordCipher::of(vault)?;
        store.skip_to(first_index_of_new_epoch(store.index(), now()));
        let log_id = LogId::new(LeaderId { term: 0, node_id: 0 }, store.index());
        let voters = openraft::Membership::new(vec![BTreeSet::from([raft_id])], BTreeMap::from([(raft_id, own)]))
            .map_err(|e| Error::internal(e.to_string()))?;
        let last_membership = Membership::new(Some(log_id), voters);
        let meta = SnapshotMeta { last_log_id: Some(log_id), last_membership };
        SnapshotFile::new(dir, seal).write(&meta, &store.to_bytes()).map_err(failed)
    }
}

/// Returns the Raft log index at which a recovered swarm continues, given that its log ended at `last`.
///
/// The index must exceed every index that the swarm ever used, because nodes reject assignments with a lower index than
/// they have seen. It is therefore at least the current Unix time in milliseconds. No earlier log can have reached that
/// number, since none sustains a thousand entries per second.
pub(super) fn first_index_of_new_epoch(last: u64, now: Timestamp) -> u64 {
    let millis = u64::try_from(now.0 / 1_000_000).unwrap_or(0);
    millis.max(last.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_life_begins_beyond_all_lives_before() {
        let at = |secs: i64| Timestamp((1_800_000_000 + secs) * 1_000_000_000);
        let backup = 500;
        let first = first_index_of_new_epoch(backup, at(0));
        assert!(first > 1_000_000_000);
        // The same backup again, after a minute in which much was written.
        assert!(first_index_of_new_epoch(backup, at(60)) > first + 50_000);
        // Even with a wrong clock, the index never decreases.
        assert_eq!(first_index_of_new_epoch(first, Timestamp(0)), first + 1);
    }
}
