//! The Raft epoch, which identifies an incarnation of the swarm's Raft cluster. `--force-new-cluster` starts a new
//! epoch, so that managers of the old one, which may still have a quorum among themselves, are ignored.

use super::former_members::RECREATED;
use super::member_id::corrupt_file_error;
use skep_os::AtomicFile;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tonic::Status;

/// The epoch of a newly created swarm. The epoch is the number of the Raft cluster's incarnation, which
/// `--force-new-cluster` changes.
pub(crate) const FIRST: u64 = 1;
/// The placeholder epoch (incarnation number of the Raft cluster) of a manager that has not joined a Raft cluster yet.
pub(crate) const NONE: u64 = 0;

/// The persistent number that identifies the incarnation of the Raft cluster to which this manager belongs.
/// `--force-new-cluster` changes it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterEpoch {
    path: PathBuf,
    value: Arc<Mutex<u64>>,
}

impl ClusterEpoch {
    /// Reads the epoch from the Raft directory `dir`.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join("epoch");
        let value = match fs::read_to_string(&path) {
            Ok(text) => text.trim().parse().map_err(|_| corrupt_file_error(&path))?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => NONE,
            Err(e) => return Err(e),
        };
        Ok(Self { path, value: Arc::new(Mutex::new(value)) })
    }

    /// Sets the epoch and syncs it to disk.
    pub(crate) fn set(&self, value: u64) -> io::Result<()> {
        let mut present = self.lock_epoch();
        AtomicFile::new(&self.path).write(value.to_string().as_bytes())?;
        *present = value;
        Ok(())
    }

    pub(crate) fn get(&self) -> u64 {
        *self.lock_epoch()
    }

    /// Checks that a Raft message comes from the same incarnation of the cluster, by comparing its epoch `theirs` with
    /// this manager's. If `adopt` is set and this manager has no epoch yet, it takes `theirs` as its own.
    pub(crate) fn verify_message_epoch(&self, theirs: u64, adopt: bool) -> Result<(), Status> {
        match self.get() {
            NONE if adopt && theirs != NONE => {
                self.set(theirs).map_err(|e| Status::internal(format!("cannot record the epoch: {e}")))
            }
            ours if ours == theirs => Ok(()),
            NONE => Err(Status::failed_precondition("this manager has not joined a swarm yet")),
            ours => {
                tracing::debug!(ours, theirs, "a message of another epoch is refused");
                Err(Status::failed_precondition(RECREATED))
            }
        }
    }

    fn lock_epoch(&self) -> MutexGuard<'_, u64> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_manager_belongs_where_its_first_leader_does_and_stays_there() {
        let dir = tempfile::tempdir().unwrap();
        let epoch = ClusterEpoch::open(dir.path()).unwrap();
        assert!(epoch.verify_message_epoch(7, false).is_err(), "a vote says nothing");
        assert!(epoch.verify_message_epoch(NONE, true).is_ok(), "two that know nothing");
        epoch.verify_message_epoch(7, true).unwrap();
        let epoch = ClusterEpoch::open(dir.path()).unwrap();
        assert_eq!(epoch.get(), 7);
        epoch.verify_message_epoch(7, false).unwrap();
        assert!(epoch.verify_message_epoch(8, true).is_err());
        assert!(epoch.verify_message_epoch(NONE, true).is_err());
    }
}
