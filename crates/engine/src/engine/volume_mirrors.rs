//! The engine's operations on mirrors, the copies of volumes on another node that standbys and moves are made of.

use super::Engine;
use crate::volume::VolumeManager;
use crate::volume::disk_usage::size_on_disk;
use crate::volume::mirror::source::MirrorSource;
use crate::volume::mirror::{MirrorLock, StoredMirror, VolumeHeader, target};
use skep_fs::dedicated_thread;
use skep_fs::timeout_stream::BlockingTimeoutStream;
use skep_image::PeerConnection;
use skep_model::volume_mirror::{
    ConfirmationRequest, MirrorContent, MirrorStatus, RoundRequest, SnapshotMode, SnapshotRequest, SnapshotResponse,
    VolumeCopies,
};
use skep_model::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// How long the source waits for the target to sync a round, which can be all of the volumes.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1800);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Engine {
    /// Lists the mirrors that this node sends or keeps.
    pub fn mirror_ids(&self) -> BTreeSet<String> {
        self.volumes.mirrors.ids()
    }

    /// Updates the snapshot from which the next round of the mirror `id` is sent.
    pub async fn snapshot_for_mirror(&self, id: &str, request: SnapshotRequest) -> Result<SnapshotResponse> {
        let engine = self.clone();
        let id = id.to_owned();
        // Not tracked for the daemon's shutdown, which must not wait for the first copy of a large volume.
        let work = tokio::spawn(async move { engine.update_mirror_snapshot(&id, &request).await });
        work.await.map_err(|_| Error::internal("the snapshot was interrupted"))?
    }

    async fn update_mirror_snapshot(&self, id: &str, request: &SnapshotRequest) -> Result<SnapshotResponse> {
        let requested_at = Instant::now();
        let mut lock = self.volumes.mirrors.lock(id).await?;
        let volumes = self.resolve_mirrored_volumes(&request.volumes).await?;
        self.volumes.mirrors.record_as_source(id);
        if !lock.source.as_ref().is_some_and(|source| source.is_of(&volumes)) {
            lock = self.create_mirror_source(id, lock, volumes).await?;
        }
        let names: Vec<String> = request.volumes.keys().cloned().collect();
        let mut taken_at = Instant::now();
        let mut pause = Duration::ZERO;
        let lock = match request.mode {
            SnapshotMode::Running => on_thread(lock, MirrorSource::copy_without_pause).await?.0,
            SnapshotMode::Stopped => {
                names.iter().try_for_each(|name| self.check_volume_not_in_use(name))?;
                on_thread(lock, |source| source.capture(watch::Sender::default())).await?.0
            }
            SnapshotMode::Paused => match on_thread(lock, MirrorSource::prepare).await? {
                (lock, true) => lock,
                (lock, false) => {
                    let capture = move |progress| with_source(lock, |source| source.capture(progress));
                    let (captured, paused) = self.capture_while_paused(&names, capture).await.map_err(pause_error)?;
                    taken_at = paused.start;
                    pause = paused.end - paused.start;
                    captured?.0
                }
            },
        };
        // A volume that was removed and created again meanwhile has other content under the same path.
        self.resolve_mirrored_volumes(&request.volumes).await?;
        let is_consistent = request.mode != SnapshotMode::Running;
        let (mut lock, round) = on_thread(lock, move |source| source.settle(is_consistent)).await?;
        lock.source.iter_mut().for_each(|source| source.begun_at = requested_at);
        let manager = self.volumes.clone();
        let id = id.to_owned();
        let target = request.target.clone();
        let read = move || Ok(manager.mirrors.sent.latest_possible(&id, &target)?);
        Ok(SnapshotResponse {
            last_sent_at: dedicated_thread::spawn_and_wait("snapshot", read).await?,
            round,
            delay_ms: (taken_at - requested_at).as_millis() as u64,
            pause_ms: pause.as_millis() as u64,
        })
    }

    async fn create_mirror_source(
        &self,
        id: &str,
        mut lock: MirrorLock,
        volumes: Vec<(VolumeHeader, PathBuf)>,
    ) -> Result<MirrorLock> {
        let parent = self.volumes.copies.staging_dir().to_owned();
        let manager = self.volumes.clone();
        let id = id.to_owned();
        let created = dedicated_thread::spawn_and_wait("snapshot", move || {
            // The previous snapshot frees its space first.
            *lock.source = None;
            if is_disk_nearly_full(&manager) {
                return Err(Error::internal("the disk is too full for a snapshot: free some space"));
            }
            let mut source = MirrorSource::create(&parent, volumes, lock.removed.clone())?;
            source.space_watcher = Some(AbortOnDropHandle::new(tokio::spawn(free_snapshot_on_full_disk(manager, id))));
            *lock.source = Some(source);
            Ok(lock)
        });
        let created = created.await;
        self.notify_of_changed_mirrors();
        created
    }

    async fn resolve_mirrored_volumes(&self, copies: &VolumeCopies) -> Result<Vec<(VolumeHeader, PathBuf)>> {
        let mut volumes = Vec::new();
        for (name, created) in copies {
            let volume = self.require_local_volume(name).await?;
            if volume.created != *created {
                return Err(Error::conflict(format!("volume {name} was removed and created again: check its content")));
            }
            volumes.push((
                VolumeHeader { name: volume.name, created: *created, labels: volume.labels },
                volume.mountpoint.into(),
            ));
        }
        Ok(volumes)
    }

    /// Sends a snapshot to the node at the other end of `peer`, which runs [`Engine::receive_mirror_round`]. Returns
    /// the number of bytes sent. Dropping the future aborts the transfer.
    pub async fn send_mirror_round(
        &self,
        id: &str,
        request: &RoundRequest,
        peer: Box<dyn PeerConnection>,
    ) -> Result<u64> {
        let mut lock = self.volumes.mirrors.lock(id).await?;
        let mut stream = BlockingTimeoutStream::new(peer);
        stream.cancel = lock.superseded.clone();
        let _abort_on_drop = stream.cancel.clone().drop_guard();
        let manager = self.volumes.clone();
        let own_id = id.to_owned();
        let RoundRequest { round, taken_at, peer: target, .. } = request.clone();
        let sent = dedicated_thread::spawn_and_wait("mirror", move || {
            let source = lock.source.as_mut().ok_or_else(missing_snapshot_error)?;
            manager.mirrors.sent.record(&own_id, &target, taken_at).map_err(transfer_error)?;
            let sent_bytes = source.send(round, stream, |stream| stream.idle_timeout = COMMIT_TIMEOUT);
            Ok((sent_bytes.map_err(transfer_error)?, source.begun_at))
        });
        let (sent_bytes, begun_at) = sent.await?;
        self.volumes.mirrors.record_confirmed_snapshot(id, begun_at);
        Ok(sent_bytes)
    }

    /// Waits until the standbys of this node's volumes have all that was written before this call. `expects_one`
    /// says that there is a standby, which a daemon that has just started does not know of yet.
    pub async fn wait_for_standby_updates(&self, expects_one: bool) {
        self.volumes.mirrors.wait_for_new_snapshots(expects_one).await;
    }

    /// Receives one round of a mirror. Dropping the future aborts the transfer.
    pub async fn receive_mirror_round(
        &self,
        id: &str,
        request: &RoundRequest,
        peer: Box<dyn PeerConnection>,
    ) -> Result<()> {
        let is_new = !self.volumes.mirrors.mirror_dir(id)?.exists();
        let lock = self.volumes.mirrors.lock(id).await?;
        if is_new {
            self.notify_of_changed_mirrors();
        }
        let mut stream = BlockingTimeoutStream::new(peer);
        stream.cancel = lock.superseded.clone();
        let _abort_on_drop = stream.cancel.clone().drop_guard();
        let RoundRequest { round, taken_at, .. } = *request;
        dedicated_thread::spawn_and_wait("mirror", move || {
            let received = target::receive_round(&lock.directory, round, taken_at, stream);
            drop(lock);
            received.map_err(transfer_error)
        })
        .await
    }

    /// Returns the state of a mirror that this node keeps. One that is absent or damaged has no round.
    pub fn mirror_status(&self, id: &str) -> Result<MirrorStatus> {
        match StoredMirror::open(&self.volumes.mirrors.mirror_dir(id)?) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(MirrorStatus::default()),
            mirror => Ok(mirror?.status()),
        }
    }

    /// Like [`Self::mirror_status`], with the content of the last round.
    pub async fn describe_mirror(&self, id: &str) -> Result<MirrorStatus> {
        let status = self.mirror_status(id)?;
        if !status.taken_at.is_set() {
            return Ok(MirrorStatus { content: Some(MirrorContent::default()), ..status });
        }
        let directory = self.volumes.mirrors.mirror_dir(id)?;
        dedicated_thread::spawn_and_wait("mirror", move || {
            let mirror = StoredMirror::open(&directory)?;
            Ok(MirrorStatus { content: Some(mirror.content()?), ..mirror.status() })
        })
        .await
    }

    /// Returns the disk usage of a mirror that this node keeps.
    pub async fn mirror_size_on_disk(&self, id: &str) -> Result<u64> {
        let directory = self.volumes.mirrors.mirror_dir(id)?;
        dedicated_thread::spawn_and_wait("mirror", move || Ok(size_on_disk(&directory)?)).await
    }

    /// Whether this node has a copy of a volume that is at least as new as the mirror `id` on another node.
    pub async fn confirm_copy(&self, id: &str, request: ConfirmationRequest) -> Result<bool> {
        let ConfirmationRequest { copy, target } = request;
        let volume = self.find_volume_on_this_host(&copy.name);
        let Some(volume) = volume.filter(|volume| volume.created == copy.created) else { return Ok(false) };
        let manager = self.volumes.clone();
        let id = id.to_owned();
        dedicated_thread::spawn_and_wait("mirror", move || {
            let has_directory = std::path::Path::new(&volume.mountpoint).is_dir();
            Ok(has_directory && manager.mirrors.sent.last_sent_to(&id, &target)? >= copy.sent_since)
        })
        .await
    }

    /// Removes all that this node has of a mirror, and logs `reason` if that includes a round. Volumes that were made
    /// from it stay.
    pub async fn remove_mirror(&self, id: &str, reason: &str) -> Result<()> {
        let taken_at = self.mirror_status(id)?.taken_at;
        if taken_at.is_set() {
            tracing::info!(id, taken_at = taken_at.to_rfc3339(), reason, "deleting the mirror of a standby or a move");
        }
        let directory = self.volumes.mirrors.mirror_dir(id)?;
        let mut source = self.volumes.mirrors.lock_for_removal(id).await;
        let volumes = self.volumes.clone();
        let id = id.to_owned();
        dedicated_thread::spawn_and_wait("mirror", move || {
            *source = None;
            let removed = StoredMirror::remove(&directory);
            volumes.mirrors.forget(&id);
            Ok(removed?)
        })
        .await?;
        self.notify_of_changed_mirrors();
        Ok(())
    }

    /// Frees the snapshots of all mirrors that this node sends. The mirrors that it keeps stay.
    pub async fn drop_mirror_snapshots(&self) -> Result<()> {
        for id in self.volumes.mirrors.ids_in_memory() {
            let source = self.volumes.mirrors.lock_for_removal(&id).await.take();
            self.volumes.mirrors.forget(&id);
            dedicated_thread::spawn_and_wait("mirror", move || {
                drop(source);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Tells the volume watcher in the background, because nothing depends on when it learns of a mirror.
    fn notify_of_changed_mirrors(&self) {
        if let Some(watcher) = self.registered_volume_watcher() {
            tokio::spawn(async move { watcher.on_volumes_changed().await });
        }
    }
}

fn is_disk_nearly_full(volumes: &VolumeManager) -> bool {
    // If the disk cannot be measured, the snapshot's own writes report that.
    volumes.copies.available_disk_space(&[]).is_ok_and(|space| !space.has_room_for(0))
}

/// Gives a snapshot's space back before the application runs out of it. A clone grows with every block that the
/// application overwrites, also while no round runs.
async fn free_snapshot_on_full_disk(volumes: Arc<VolumeManager>, id: String) {
    while !is_disk_nearly_full(&volumes) {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
    }
    // This fails only if the mirror is being removed.
    let Ok(mut lock) = volumes.mirrors.lock(&id).await else { return };
    tracing::warn!("the disk is nearly full, so the snapshot of a standby or a move is removed");
    if let Err(error) = dedicated_thread::spawn("snapshot", move || *lock.source = None) {
        tracing::error!(%error, "cannot remove a snapshot");
    }
}

/// Runs one step of a snapshot on a dedicated thread; see [`with_source`].
async fn on_thread<T: Send + 'static>(
    lock: MirrorLock,
    step: impl FnOnce(&mut MirrorSource) -> skep_image::ImageResult<T> + Send + 'static,
) -> Result<(MirrorLock, T)> {
    dedicated_thread::spawn_and_wait("snapshot", move || with_source(lock, step)).await
}

/// Runs one step of a snapshot. If it fails, the snapshot's state is unknown, so the next round starts with a new one.
fn with_source<T>(
    mut lock: MirrorLock,
    step: impl FnOnce(&mut MirrorSource) -> skep_image::ImageResult<T>,
) -> Result<(MirrorLock, T)> {
    match step(lock.source.as_mut().ok_or_else(missing_snapshot_error)?) {
        Ok(value) => Ok((lock, value)),
        Err(error) => {
            // Removing the copies takes time, and the containers may still be paused.
            let failed = lock.source.take();
            dedicated_thread::spawn("snapshot", move || drop((failed, lock)))?;
            // A full disk is no conflict here: a move can do without a snapshot.
            Err(Error::internal(Error::from(error).message))
        }
    }
}

/// A container that stops during the pause, as in an update, spoils only this snapshot.
fn pause_error(error: Error) -> Error {
    match error.kind {
        ErrorKind::Conflict => Error::unavailable("a container was stopped or unpaused during the snapshot"),
        _ => error,
    }
}

fn missing_snapshot_error() -> Error {
    Error::unavailable("the snapshot is gone")
}

/// A broken connection is reported as `Unavailable`, because the other node usually knows the cause.
fn transfer_error(error: io::Error) -> Error {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, QuotaExceeded, StorageFull, UnexpectedEof};
    match error.kind() {
        StorageFull | QuotaExceeded => Error::conflict(format!("the disk is full ({error}): free some space")),
        BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof => {
            Error::unavailable(format!("the transfer broke off: {error}"))
        }
        _ => Error::internal(error.to_string()),
    }
}
