//! Mirrors: copies of a group of volumes on another node, updated in rounds with the changed blocks.
//!
//! The [`source`] keeps a snapshot of the volumes, and knows which of its blocks the other node lacks. The [`target`]
//! stores each round atomically, and can turn the last one into volumes. [`protocol`] describes what they exchange.

mod protocol;
mod resync;
mod sent_rounds;
pub(crate) mod source;
mod stored_mirror;
pub(crate) mod target;
#[cfg(test)]
mod tests;

pub(crate) use protocol::VolumeHeader;
use sent_rounds::SentRounds;
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use source::MirrorSource;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;
pub(crate) use stored_mirror::StoredMirror;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

/// The directory of the mirrors that this node keeps. It is a sibling of the volume directories, and cannot collide
/// with them because no volume name starts with a dot.
const DIRECTORY: &str = ".mirrors";

/// The mirrors that this node sends or keeps.
pub(crate) struct Mirrors {
    directory: PathBuf,
    pub(crate) sent: SentRounds,
    slots: Mutex<BTreeMap<String, Slot>>,
    /// For each mirror that this node sends: when it began the last snapshot that the target has confirmed, if any.
    confirmed: watch::Sender<BTreeMap<String, Option<Instant>>>,
}

#[derive(Default)]
struct Slot {
    /// Locked by each operation on the mirror. Holds the snapshot if this node is the source.
    source: Arc<tokio::sync::Mutex<Option<MirrorSource>>>,
    /// Cancelled when the mirror is removed.
    removed: CancellationToken,
    /// Cancelled when the next operation asks for the lock.
    superseded: CancellationToken,
}

/// Exclusive access to one mirror.
pub(crate) struct MirrorLock {
    pub(crate) source: OwnedMutexGuard<Option<MirrorSource>>,
    /// Where the mirror is stored if this node is the target.
    pub(crate) directory: PathBuf,
    pub(crate) removed: CancellationToken,
    /// Ends a transfer, whose peer may have vanished, so that it cannot delay a failover.
    pub(crate) superseded: CancellationToken,
}

impl Mirrors {
    pub(super) fn new(volumes: &Path) -> Self {
        Self {
            directory: volumes.join(DIRECTORY),
            sent: SentRounds::new(volumes),
            slots: Mutex::default(),
            confirmed: watch::Sender::default(),
        }
    }

    /// Returns the directory in which the mirror `id` is stored, if this node is its target.
    pub(crate) fn mirror_dir(&self, id: &str) -> Result<PathBuf> {
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(Error::invalid(format!("invalid mirror id {id:?}")));
        }
        Ok(self.directory.join(id))
    }

    /// Aborts the mirror's transfer, if there is one, and locks the mirror.
    pub(crate) async fn lock(&self, id: &str) -> Result<MirrorLock> {
        let directory = self.mirror_dir(id)?;
        let (source, removed, superseded) = {
            let mut slots = lock_ignoring_poison(&self.slots);
            let slot = slots.entry(id.to_owned()).or_default();
            std::mem::replace(&mut slot.superseded, slot.removed.child_token()).cancel();
            (Arc::clone(&slot.source), slot.removed.clone(), slot.superseded.clone())
        };
        let source = source.lock_owned().await;
        if removed.is_cancelled() {
            return Err(Error::unavailable("the copy is being removed"));
        }
        Ok(MirrorLock { source, directory, removed, superseded })
    }

    /// Aborts all work on a mirror, and locks it for its removal. [`Self::forget`] must follow.
    pub(crate) async fn lock_for_removal(&self, id: &str) -> OwnedMutexGuard<Option<MirrorSource>> {
        let source = {
            let mut slots = lock_ignoring_poison(&self.slots);
            let slot = slots.entry(id.to_owned()).or_default();
            slot.removed.cancel();
            Arc::clone(&slot.source)
        };
        source.lock_owned().await
    }

    pub(crate) fn record_as_source(&self, id: &str) {
        self.confirmed.send_modify(|all| _ = all.entry(id.to_owned()).or_default());
    }

    pub(crate) fn record_confirmed_snapshot(&self, id: &str, begun_at: Instant) {
        self.confirmed.send_modify(|all| all.get_mut(id).into_iter().for_each(|at| *at = Some(begun_at)));
    }

    /// Waits until each target has confirmed a snapshot that was begun after this call. With `expects_one`, there must
    /// be a target.
    pub(crate) async fn wait_for_new_snapshots(&self, expects_one: bool) {
        let now = Some(Instant::now());
        let mut confirmed = self.confirmed.subscribe();
        let done = confirmed.wait_for(|all| all.values().all(|at| *at >= now) && !(expects_one && all.is_empty()));
        done.await.expect("the mirrors own the sender");
    }

    pub(crate) fn forget(&self, id: &str) {
        lock_ignoring_poison(&self.slots).remove(id);
        self.confirmed.send_modify(|all| _ = all.remove(id));
    }

    /// Lists the mirrors that this daemon has worked on.
    pub(crate) fn ids_in_memory(&self) -> Vec<String> {
        lock_ignoring_poison(&self.slots).keys().cloned().collect()
    }

    pub(crate) fn ids(&self) -> BTreeSet<String> {
        // The directory does not exist until the first mirror arrives.
        let stored = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let stored = stored.filter_map(|entry| entry.file_name().into_string().ok());
        stored.filter(|id| self.mirror_dir(id).is_ok()).chain(self.ids_in_memory()).collect()
    }
}
