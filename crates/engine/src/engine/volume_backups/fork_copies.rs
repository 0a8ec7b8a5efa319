//! Turns a snapshot into the volumes of a fork, and removes those again.

use super::{Engine, directories_of};
use crate::volume::locks::{VolumeLock, VolumeLockPurpose};
use crate::volume::snapshot::SnapshotBuilder;
use skep_fs::dedicated_thread;
use skep_model::fork::FORK_VOLUME_LABEL;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result, Timestamp};
use skep_units::size::format_binary;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A snapshot for a fork. Dropping it discards the snapshot, and blocks.
pub struct ForkCopy {
    engine: Engine,
    volumes: Vec<String>,
    builder: SnapshotBuilder,
    cancel_on_drop: DropGuard,
    /// Keeps the fork's removal waiting, which would miss a volume that is created after it.
    fork_lock: VolumeLock,
}

impl Engine {
    /// Copies `volumes`, each given with its creation time, while their containers run.
    pub async fn prepare_fork_copy(&self, fork_id: &str, volumes: &[(String, Timestamp)]) -> Result<ForkCopy> {
        let fork_lock = self.lock_fork(fork_id).await;
        // An earlier attempt may have left volumes of another instant.
        self.remove_volumes_labelled(fork_id).await?;
        for (name, created) in volumes {
            if self.require_local_volume(name).await?.created != *created {
                return Err(Error::conflict(format!("volume {name} has just been replaced: try again")));
            }
        }
        let volumes: Vec<String> = volumes.iter().map(|(name, _)| name.clone()).collect();
        let directories = directories_of(&self.resolve_volumes_to_back_up(&volumes).await?);
        let parent = self.volumes.copies.staging_dir().to_owned();
        let cancelled = CancellationToken::new();
        let cancel_on_drop = cancelled.clone().drop_guard();
        let copy = move || Ok(SnapshotBuilder::copy_while_running(&parent, &directories, 1, cancelled)?);
        let builder = dedicated_thread::spawn_and_wait("snapshot", copy).await?;
        // Reflinks take no space until the fork or its source writes.
        self.require_room_for_fork(0)?;
        Ok(ForkCopy { engine: self.clone(), volumes, builder, cancel_on_drop, fork_lock })
    }

    /// # Errors
    /// Another `bytes` in volumes would leave less than the disk's reserve.
    pub fn require_room_for_fork(&self, bytes: u64) -> Result<()> {
        let space = self.volumes.copies.available_disk_space(&[])?;
        if space.has_room_for(bytes) {
            return Ok(());
        }
        let needed = format_binary(bytes.saturating_add(space.reserve_bytes) as f64);
        let free = format_binary(space.free_bytes as f64);
        Err(Error::conflict(format!("the fork needs {needed} of free space, and {free} are free: make room first")))
    }

    /// Creates an empty volume with `labels`, which name its fork.
    ///
    /// # Errors
    /// Another volume has that name.
    pub async fn create_fork_volume(&self, name: &str, labels: BTreeMap<String, String>) -> Result<VolumeInfo> {
        let fork_id = labels.get(FORK_VOLUME_LABEL).cloned();
        let volume = self.volume_create(name, "local", BTreeMap::new(), labels).await?;
        if fork_id.is_none() || volume.labels.get(FORK_VOLUME_LABEL) != fork_id.as_ref() {
            return Err(Error::conflict(format!("volume {name} exists, and is not the fork's: choose another name")));
        }
        Ok(volume)
    }

    /// Removes the volumes that have the label of this fork, and no others.
    pub async fn remove_fork_volumes(&self, fork_id: &str) -> Result<()> {
        let _lock = self.lock_fork(fork_id).await;
        self.remove_volumes_labelled(fork_id).await
    }

    async fn remove_volumes_labelled(&self, fork_id: &str) -> Result<()> {
        for volume in self.volume_list() {
            if volume.labels.get(FORK_VOLUME_LABEL).is_some_and(|id| id == fork_id) {
                // A restore that still runs would create the volume again.
                let engine = self.clone();
                let name = volume.name.clone();
                dedicated_thread::spawn_and_wait("volume", move || engine.discard_volume_download(&name)).await?;
                self.volume_remove(&volume.name, false).await?;
            }
        }
        Ok(())
    }

    async fn lock_fork(&self, fork_id: &str) -> VolumeLock {
        // No volume's name begins with a dot.
        self.volumes.locks.acquire(VolumeLockPurpose::Replace, [format!(".forks/{fork_id}")].into()).await
    }
}

impl ForkCopy {
    /// Pauses the volumes' containers, and completes the snapshot. `barrier` is polled only once they are paused, and
    /// they stay so until it resolves, but never for longer than `limit`.
    pub async fn capture(self, limit: Duration, barrier: impl Future<Output = Result<()>>) -> Result<Self> {
        let Self { engine, volumes, mut builder, cancel_on_drop, fork_lock } = self;
        let too_long = |_| {
            Error::conflict(format!(
                "the source would have been paused for more than {} s, and runs again: try again when it is less \
                 busy, or use --from-backup",
                limit.as_secs()
            ))
        };
        let names = volumes.iter().cloned().collect();
        let lock = tokio::time::timeout(limit, engine.volumes.locks.acquire(VolumeLockPurpose::Mirror, names)).await;
        let paused = engine.hold_volumes(&volumes, lock.map_err(too_long)?, volumes.iter().cloned().collect()).await?;
        let directories = directories_of(&paused.sources);
        // The thread holds no part of the pause, so that a slow disk cannot prolong it.
        let capture = dedicated_thread::spawn_and_wait("snapshot", move || {
            builder.capture(&directories, watch::Sender::default())?;
            Ok(builder)
        });
        let both = tokio::time::timeout(limit, async { tokio::try_join!(capture, barrier) });
        let (builder, ()) = both.await.map_err(too_long)??;
        paused.ensure_volumes_unchanged()?;
        Ok(Self { engine, volumes, builder, cancel_on_drop, fork_lock })
    }

    /// Makes the captured snapshot into volumes with these names and labels, in the order of their sources.
    pub async fn install(self, targets: Vec<(String, BTreeMap<String, String>)>) -> Result<()> {
        let Self { engine, builder, .. } = self;
        let snapshot = dedicated_thread::spawn_and_wait("snapshot", move || Ok(builder.finish()?)).await?;
        for (number, (name, labels)) in targets.into_iter().enumerate() {
            let volume = engine.create_fork_volume(&name, labels).await?;
            let volumes = Arc::clone(&engine.volumes);
            let content = snapshot.volume_dir(number);
            let data = volume.mountpoint.clone();
            let exchange = move || Ok(volumes.copies.exchange_directories(&content, Path::new(&data))?);
            dedicated_thread::spawn_and_wait("volume", exchange).await?;
            engine.notify_volume_watcher(&volume).await;
        }
        Ok(())
    }
}
