//! Shared access to the replicated store: cheap snapshots, a version to wait on, and a stream of changes.

use skep_cluster::affected_nodes::{AffectedNodes, PreviousObjectStates};
use skep_cluster::store::{ApplyOutcome, CommandRejection, Store};
use skep_cluster::store_command::{Command, ObjectKey};
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::{broadcast, watch};

/// Maximum number of store change events that are buffered for a slow subscriber. A subscriber that falls further
/// behind misses events, and must assume that any object could have changed.
const CHANGES_KEPT_MAX: usize = 256;

/// The changes made by applying an entry.
#[derive(Debug, Clone)]
pub(crate) enum StoreChangeEvent {
    /// The Raft index, the keys that changed at it (possibly none), and the affected nodes.
    Keys(u64, Arc<[ObjectKey]>, Arc<AffectedNodes>),
    /// The whole store was replaced.
    All,
}

/// Handle to the store; cheap to clone. Written only by the Raft state machine.
#[derive(Clone)]
pub(crate) struct StoreHandle {
    inner: Arc<StoreHandleInner>,
}

struct StoreHandleInner {
    current: RwLock<Arc<Store>>,
    version: watch::Sender<u64>,
    changes: broadcast::Sender<StoreChangeEvent>,
    /// A snapshot of the store, for checking that all managers have identical stores. Every manager takes it at the
    /// same Raft log index, which an empty command marks. `None` once the check has consumed it.
    checkpoint: watch::Sender<Option<Arc<Store>>>,
}

impl StoreHandle {
    pub(crate) fn new(store: Store) -> Self {
        let version = watch::Sender::new(store.applied_index());
        let changes = broadcast::Sender::new(CHANGES_KEPT_MAX);
        let checkpoint = watch::Sender::default();
        Self {
            inner: Arc::new(StoreHandleInner { current: RwLock::new(Arc::new(store)), version, changes, checkpoint }),
        }
    }

    /// Returns an immutable snapshot of the current store.
    pub(crate) fn snapshot(&self) -> Arc<Store> {
        self.inner.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Subscribes to the Raft index of the last applied entry.
    pub(crate) fn watch_applied_index(&self) -> watch::Receiver<u64> {
        self.inner.version.subscribe()
    }

    pub(crate) fn subscribe_to_changes(&self) -> broadcast::Receiver<StoreChangeEvent> {
        self.inner.changes.subscribe()
    }

    /// Subscribes to the snapshots that are used to check that all managers have identical stores. Every manager takes
    /// such a snapshot at the same Raft log index, which an empty command marks.
    pub(crate) fn watch_divergence_check_snapshots(&self) -> watch::Receiver<Option<Arc<Store>>> {
        self.inner.checkpoint.subscribe()
    }

    /// Removes and returns the snapshot that was last taken for comparing the managers' stores. It is removed because
    /// holding a snapshot makes later changes to the store more expensive.
    pub(crate) fn take_divergence_check_snapshot(&self) -> Option<Arc<Store>> {
        let mut taken = None;
        self.inner.checkpoint.send_if_modified(|store| {
            taken = store.take();
            false
        });
        taken
    }

    /// Waits until the entry at `index` is applied here.
    pub(crate) async fn wait_until_applied(&self, index: u64) {
        // The sender lives in this handle, so waiting cannot fail.
        let _ = self.watch_applied_index().wait_for(|version| *version >= index).await;
    }

    /// Applies a committed command to the store and notifies subscribers. Existing snapshots are unaffected, because
    /// shared data is copied on write.
    pub(crate) fn apply_command(&self, index: u64, command: &Command) -> Result<ApplyOutcome, CommandRejection> {
        let (result, audience) = {
            let mut current = self.inner.current.write().unwrap_or_else(PoisonError::into_inner);
            let before = PreviousObjectStates::capture(&current, command);
            let result = Arc::make_mut(&mut current).apply(index, command);
            if command.writes.is_empty() {
                self.inner.checkpoint.send_replace(Some(current.clone()));
            }
            (result, before.find_affected_nodes(&current))
        };
        self.inner.version.send_replace(index);
        let changed = result.as_ref().map(|applied| applied.changed.as_slice()).unwrap_or_default();
        // Sending fails only if there are no subscribers.
        let _ = self.inner.changes.send(StoreChangeEvent::Keys(index, changed.into(), Arc::new(audience)));
        result
    }

    /// Replaces the store with a snapshot from another manager at log index `index`.
    pub(crate) fn replace_with_snapshot(&self, store: Store, index: u64) {
        *self.inner.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(store);
        self.inner.version.send_replace(index);
        // Sending fails only if there are no subscribers.
        let _ = self.inner.changes.send(StoreChangeEvent::All);
    }

    /// Advances the store's applied index to `index`, for a Raft entry that contains no command.
    pub(crate) fn advance_applied_index(&self, index: u64) {
        self.inner.version.send_replace(index);
    }
}
