//! Creates the Raft files of a manager that starts from an existing store.

use super::cluster_epoch::{ClusterEpoch, FIRST};
use super::snapshot::SnapshotFile;
use super::type_config::{LogId, Membership, RaftMember, SnapshotMeta};
use super::{RaftNode, RecordCipher, member_id};
use openraft::impls::leader_id_adv::LeaderId;
use skep_cluster::Store;
use skep_identity::DataKeyStore;
use skep_model::{Error, Timestamp};
use skep_os::now;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

impl RaftNode {
    /// Initialises the empty or missing directory `dir` as a single-member Raft cluster with `store` applied.
    pub(crate) fn init_dir_from_store(
        dir: &Path,
        vault: &DataKeyStore,
        raft_id: u64,
        own: RaftMember,
        mut store: Store,
    ) -> Result<(), Error> {
        let failed =
            |e: std::io::Error| Error::internal(format!("cannot write the Raft files in {}: {e}", dir.display()));
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        member_id::load_or_init_raft_id(dir, raft_id).map_err(failed)?;
        // A new epoch, so that the managers of the store's original swarm are ignored.
        ClusterEpoch::open(dir).and_then(|epoch| epoch.set(rand::random::<u64>().max(FIRST + 1))).map_err(failed)?;
        let seal = RecordCipher::from_data_key_store(vault)?;
        store.advance_applied_index(first_index_of_new_epoch(store.applied_index(), now()));
        let log_id = LogId::new(LeaderId { term: 0, node_id: 0 }, store.applied_index());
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
/// they have seen. It is therefore at least the current Unix time in milliseconds. A log could reach that number only
/// by sustaining a thousand entries per second since 1970.
pub(super) fn first_index_of_new_epoch(last: u64, now: Timestamp) -> u64 {
    let millis = u64::try_from(now.0 / 1_000_000).unwrap_or(0);
    millis.max(last.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_log_begins_above_every_earlier_index() {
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
