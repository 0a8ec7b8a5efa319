//! The Raft state machine: committed commands become changes of the store.

use super::log_store::estimate_entry_size;
use super::snapshot::SnapshotFile;
use super::type_config::{LogEntryApplyResult, LogId, Membership, Snapshot, SnapshotMeta, TypeConfig};
use crate::blocking_work::run_blocking;
use crate::store_handle::StoreHandle;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use skep_cluster::Store;
use std::io;
use std::sync::Arc;

/// An openraft instance with skep's state machine.
pub(crate) type RaftHandle = openraft::Raft<TypeConfig, StateMachine>;

/// Applies entries to the store.
pub(crate) struct StateMachine {
    store: StoreHandle,
    file: SnapshotFile,
    last_applied: Option<LogId>,
    membership: Membership,
}

impl StateMachine {
    /// Starts from the newest snapshot; later entries come from the log.
    pub(crate) fn open(file: SnapshotFile) -> io::Result<(Self, StoreHandle)> {
        let (meta, store) = match file.read()? {
            Some((meta, bytes)) => (meta, decode_store(&bytes)?),
            None => (SnapshotMeta::default(), Store::default()),
        };
        let store = StoreHandle::new(store);
        let machine =
            Self { store: store.clone(), file, last_applied: meta.last_log_id, membership: meta.last_membership };
        Ok((machine, store))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let index = entry.log_id.index;
            self.file.count_applied_entry(estimate_entry_size(&entry));
            #[cfg(skep_simulated)]
            if crate::InjectedBug::SkipEntry.should_trigger() {
                continue;
            }
            let outcome = match entry.payload {
                EntryPayload::Normal(proposal) => match self.store.apply_command(index, &proposal.0) {
                    Ok(applied) => LogEntryApplyResult::Applied(applied),
                    Err(rejection) => LogEntryApplyResult::Rejected(rejection),
                },
                EntryPayload::Membership(membership) => {
                    tracing::debug!(index, voters = ?membership.get_joint_config(), "membership applied");
                    self.membership = Membership::new(Some(entry.log_id), membership);
                    self.store.advance_applied_index(index);
                    LogEntryApplyResult::Nothing
                }
                EntryPayload::Blank => {
                    self.store.advance_applied_index(index);
                    LogEntryApplyResult::Nothing
                }
            };
            self.last_applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let meta = SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() };
        SnapshotWriter { meta, store: self.store.snapshot(), file: self.file.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let (store, snapshot) = run_blocking_io(move || Ok((decode_store(&snapshot)?, snapshot))).await?;
        #[cfg(skep_simulated)]
        let store =
            if crate::InjectedBug::IgnoreSnapshot.is_enabled() { Store::clone(&self.store.snapshot()) } else { store };
        let file = self.file.clone();
        let kept = meta.clone();
        run_blocking_io(move || file.write(&kept, &snapshot)).await?;
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.store.replace_with_snapshot(store, index);
        tracing::debug!(index, "installed the leader's snapshot");
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let file = self.file.clone();
        let read = run_blocking_io(move || file.read()).await?;
        Ok(read.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Writes a snapshot of the store while the state machine keeps running.
pub(crate) struct SnapshotWriter {
    meta: SnapshotMeta,
    store: Arc<Store>,
    file: SnapshotFile,
}

impl SnapshotWriter {
    /// Moves the snapshot to the later log id `at` and replaces its membership, for `--force-new-cluster`.
    pub(super) fn reset_for_force_new_cluster(&mut self, at: LogId, membership: Membership) {
        self.meta = SnapshotMeta { last_log_id: Some(at), last_membership: membership };
        Arc::make_mut(&mut self.store).advance_applied_index(at.index);
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotWriter {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.meta.clone();
        let store = self.store.clone();
        let file = self.file.clone();
        run_blocking_io(move || {
            let snapshot = store.to_bytes();
            file.write(&meta, &snapshot)?;
            Ok(Snapshot { meta, snapshot })
        })
        .await
    }
}

fn decode_store(bytes: &[u8]) -> io::Result<Store> {
    Store::from_bytes(bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

async fn run_blocking_io<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    run_blocking(work).await.map_err(io::Error::other)?
}
