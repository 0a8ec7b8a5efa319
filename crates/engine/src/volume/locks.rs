//! Locks that keep backups, restores and container starts from using a volume at the same time.
//!
//! Requests are granted in FIFO order, each for all its volumes at once, which prevents starvation and deadlock.

use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

/// The purpose of a lock on volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeLockPurpose {
    /// A container that mounts the volumes is starting.
    Start,
    /// A backup is reading the volumes, and all writes to them must wait.
    Snapshot,
    /// A backup runs a user's command, such as a database dump, that writes to the volumes. The backup then reads the
    /// volumes while their containers keep running.
    Dump,
    /// Like `Snapshot`, for a copy on another node. It does not wait for a dump, which can take hours.
    Mirror,
    /// The volumes' content is being replaced, for example by a restore.
    Replace,
    /// The volume is being removed.
    Remove,
}

#[derive(Debug)]
struct LockRequest {
    purpose: VolumeLockPurpose,
    volumes: BTreeSet<String>,
}

impl LockRequest {
    fn conflicts_with(&self, other: &Self) -> bool {
        use VolumeLockPurpose::{Dump, Mirror, Remove, Snapshot, Start};
        let can_share = matches!(
            (self.purpose, other.purpose),
            (Start, Start | Dump)
                | (Dump, Start)
                | (Snapshot | Mirror, Snapshot | Mirror)
                | (Mirror, Dump)
                | (Dump, Mirror)
                | (Remove, Start | Snapshot | Dump | Mirror | Remove)
                | (Start | Snapshot | Dump | Mirror, Remove)
        );
        !can_share && !self.volumes.is_disjoint(&other.volumes)
    }
}

/// Granted and waiting requests, oldest first.
type LockRequestQueue = watch::Sender<Vec<Arc<LockRequest>>>;

/// The locks on all volumes of this host.
#[derive(Default)]
pub(crate) struct VolumeLockTable {
    queue: LockRequestQueue,
}

/// A lock on a set of volumes, released on drop.
pub(crate) struct VolumeLock {
    queue: LockRequestQueue,
    request: Arc<LockRequest>,
}

impl VolumeLockTable {
    /// Locks the volumes, waiting until all earlier conflicting requests are released.
    pub(crate) async fn acquire(&self, purpose: VolumeLockPurpose, volumes: BTreeSet<String>) -> VolumeLock {
        let lock = VolumeLock { queue: self.queue.clone(), request: Arc::new(LockRequest { purpose, volumes }) };
        self.queue.send_modify(|queue| queue.push(Arc::clone(&lock.request)));
        let mut changes = self.queue.subscribe();
        changes.wait_for(|queue| lock.is_granted(queue)).await.expect("the lock holds a sender");
        lock
    }

    /// Returns `None` while the volume's content is being replaced: its directory may then hold the only copy of the old
    /// or the new content.
    pub(crate) fn try_lock_for_removal(&self, volume: &str) -> Option<VolumeLock> {
        let request = Arc::new(LockRequest { purpose: VolumeLockPurpose::Remove, volumes: [volume.to_owned()].into() });
        let lock = VolumeLock { queue: self.queue.clone(), request };
        self.queue.send_modify(|queue| queue.push(Arc::clone(&lock.request)));
        let is_granted = lock.is_granted(&self.queue.borrow());
        is_granted.then_some(lock)
    }
}

impl VolumeLock {
    fn is_granted(&self, queue: &[Arc<LockRequest>]) -> bool {
        let mut earlier = queue.iter().take_while(|other| !Arc::ptr_eq(other, &self.request));
        !earlier.any(|other| other.conflicts_with(&self.request))
    }

    /// Whether another request waits for this lock.
    pub(crate) fn has_waiters(&self) -> bool {
        let queue = self.queue.borrow();
        queue.iter().any(|other| !Arc::ptr_eq(other, &self.request) && other.conflicts_with(&self.request))
    }
}

impl Drop for VolumeLock {
    fn drop(&mut self) {
        self.queue.send_modify(|queue| queue.retain(|other| !Arc::ptr_eq(other, &self.request)));
    }
}

#[cfg(test)]
mod tests {
    use super::VolumeLockPurpose::{Dump, Replace, Snapshot, Start};
    use super::*;
    use futures_util::FutureExt;

    fn try_acquire(locks: &VolumeLockTable, purpose: VolumeLockPurpose, volumes: &[&str]) -> Option<VolumeLock> {
        locks.acquire(purpose, volumes.iter().map(|name| (*name).to_owned()).collect()).now_or_never()
    }

    #[test]
    fn only_harmless_purposes_share_a_volume() {
        let shared = [(Start, Start), (Start, Dump), (Dump, Start), (Snapshot, Snapshot)];
        for first in [Start, Snapshot, Dump, Replace] {
            for second in [Start, Snapshot, Dump, Replace] {
                let locks = VolumeLockTable::default();
                let _held = try_acquire(&locks, first, &["data", "wal"]).unwrap();
                assert_eq!(try_acquire(&locks, second, &["wal"]).is_some(), shared.contains(&(first, second)));
                assert!(try_acquire(&locks, second, &["other"]).is_some());
            }
        }
    }

    #[test]
    fn a_removal_and_a_replacement_exclude_each_other() {
        let locks = VolumeLockTable::default();
        let replacement = try_acquire(&locks, Replace, &["data"]).unwrap();
        assert!(locks.try_lock_for_removal("data").is_none());
        drop(replacement);
        let backup = try_acquire(&locks, Snapshot, &["data"]).unwrap();
        let _removal = locks.try_lock_for_removal("data").unwrap();
        drop(backup);
        assert!(try_acquire(&locks, Replace, &["data"]).is_none());
    }

    #[test]
    fn a_start_waits_for_the_last_earlier_backup_and_not_for_later_ones() {
        let locks = VolumeLockTable::default();
        let first = try_acquire(&locks, Snapshot, &["data"]).unwrap();
        let second = try_acquire(&locks, Snapshot, &["data"]).unwrap();
        assert!(!second.has_waiters());
        let mut start = Box::pin(locks.acquire(Start, ["data".to_owned()].into()));
        assert!(start.as_mut().now_or_never().is_none());
        assert!(second.has_waiters());
        assert!(try_acquire(&locks, Snapshot, &["data"]).is_none());
        drop(first);
        assert!(start.as_mut().now_or_never().is_none());
        drop(second);
        assert!(start.now_or_never().is_some());
    }
}
