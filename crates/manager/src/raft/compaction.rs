//! Raft log compaction: takes a snapshot at the interval in the swarm's settings, or sooner if the log is large, and
//! keeps the newest entries before it for lagging followers.

use super::RaftNode;
use super::type_config::TypeConfig;
use crate::blocking_work::run_blocking;
use crate::store_handle::StoreChangeEvent;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use skep_cluster::store_command::ObjectKind;
use skep_model::Error;
use skep_os::disk_reserve;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// How long log compaction waits for a snapshot to be built. After a timeout, the next compaction pass checks for the
/// snapshot again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
const FULL_DISK_DELAY: Duration = Duration::from_secs(10);

/// The log compaction settings of the swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CompactionPolicy {
    interval: u64,
    entries_kept: u64,
    snapshots_kept: usize,
}

impl RaftNode {
    /// Takes snapshots and purges the log until `stop` is cancelled or Raft fails.
    pub(crate) async fn run_log_compaction(&self, stop: &CancellationToken) -> Result<(), Error> {
        let mut version = self.store.watch_applied_index();
        let mut changes = self.store.subscribe_to_changes();
        loop {
            let policy = self.compaction_policy();
            let goal =
                next_snapshot_index(policy.interval, log_id_to_index(&self.raft.metrics().borrow_watched().snapshot));
            let is_due = |applied: &u64| *applied >= goal || policy.interval > 0 && self.snapshot_file.is_outgrown();
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = wait_for_settings_change(&mut changes) => continue,
                // This cannot fail, because `self.store` holds the sender.
                _ = version.wait_for(is_due) => {}
            }
            // A snapshot that cannot be written would stop Raft, whereas the log has space of its own.
            if disk_reserve::lacks_room_for(self.snapshot_file.next_size_bytes()) {
                stop.run_until_cancelled(tokio::time::sleep(FULL_DISK_DELAY)).await;
                continue;
            }
            let goal = goal.min(*version.borrow());
            self.snapshot_and_purge_log(policy, goal)
                .instrument(tracing::debug_span!("snapshot", due_at = goal))
                .await?;
        }
    }

    async fn snapshot_and_purge_log(&self, policy: CompactionPolicy, goal: u64) -> Result<(), Error> {
        let stopped = |e: &dyn std::fmt::Display| Error::internal(format!("Raft has stopped: {e}"));
        self.raft.trigger().snapshot().await.map_err(|e| stopped(&e))?;
        let waiting = self.raft.wait(Some(SNAPSHOT_TIMEOUT));
        let is_new = |m: &RaftMetrics<TypeConfig>| log_id_to_index(&m.snapshot) >= goal;
        let Ok(seen) = waiting.metrics(is_new, "a snapshot").await else {
            tracing::warn!(index = goal, "the snapshot timed out");
            return Ok(());
        };
        let index = log_id_to_index(&seen.snapshot);
        tracing::debug!(index, "snapshot taken");
        let file = self.snapshot_file.clone();
        let kept = run_blocking(move || file.rotate_old_snapshots(index, policy.snapshots_kept)).await;
        if let Err(error) = kept.map_err(std::io::Error::other).and_then(|kept| kept) {
            tracing::warn!(%error, "cannot keep a copy of the snapshot");
        }
        let upto = index.saturating_sub(policy.entries_kept);
        if upto > log_id_to_index(&seen.purged) {
            tracing::debug!(up_to = upto, "purging the log");
            self.raft.trigger().purge_log(upto).await.map_err(|e| stopped(&e))?;
        }
        Ok(())
    }

    fn compaction_policy(&self) -> CompactionPolicy {
        let store = self.store.snapshot();
        let spec = store.cluster().map(|cluster| cluster.spec.clone()).unwrap_or_default();
        CompactionPolicy {
            interval: spec.snapshot_interval,
            entries_kept: spec.log_entries_for_slow_followers,
            snapshots_kept: usize::try_from(spec.keep_old_snapshots).unwrap_or(usize::MAX),
        }
    }
}

async fn wait_for_settings_change(changes: &mut broadcast::Receiver<StoreChangeEvent>) {
    loop {
        match changes.recv().await {
            Ok(StoreChangeEvent::Keys(_, keys, _)) if !keys.iter().any(|key| key.kind == ObjectKind::Cluster) => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Returns the applied index at which the next snapshot is due. An interval of 0 means never.
fn next_snapshot_index(interval: u64, last: u64) -> u64 {
    if interval == 0 { u64::MAX } else { last.saturating_add(interval) }
}

fn log_id_to_index(log_id: &Option<super::type_config::LogId>) -> u64 {
    log_id.as_ref().map_or(0, |id| id.index)
}
