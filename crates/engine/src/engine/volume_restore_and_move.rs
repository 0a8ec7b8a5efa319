//! The engine's operations that copy a volume's content to or from this node: restoring a backup, and sending or
//! receiving a volume that moves between nodes.

use super::Engine;
use crate::volume::archive::{VolumeMoveHeader, VolumeTransferOptions};
use crate::volume::disk_usage::size_on_disk;
use crate::volume::driver::check_volume_name;
use crate::volume::locks::VolumeLockPurpose;
use skep_fs::dedicated_thread;
use skep_fs::disk_space::DiskSpace;
use skep_fs::timeout_stream::BlockingTimeoutStream;
use skep_image::archive_stream::{self, ArchiveStream};
use skep_model::volume::VolumeInfo;
use skep_model::{Error, ErrorKind, Result, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use tokio::io::AsyncRead;
use tokio::runtime::Handle;

/// The label on a volume that was moved here from another node. It holds the ID of that move, so that a retry of the
/// same move is allowed to overwrite the volume.
pub(super) const MOVE_LABEL: &str = "skep.moved-by";
/// When a restore overwrites a volume, the old data is kept in a new volume with this label. The label's value is the
/// name of the restored volume.
pub(super) const REPLACED_LABEL: &str = "skep.replaced";

/// Decides whether a restore, or a move from another node, is allowed to overwrite an existing volume of the same name.
#[derive(Clone, Copy)]
pub(super) enum VolumeOverwritePolicy<'a> {
    EmptyVolume,
    Anything,
    /// An existing volume is overwritten only if an earlier attempt of the same move created it. Holds the move's ID.
    SameMove(&'a str),
}

impl VolumeOverwritePolicy<'_> {
    pub(super) fn of_restore(force: bool) -> Self {
        if force { Self::Anything } else { Self::EmptyVolume }
    }
}

impl Engine {
    /// Cleans up after backups, restores and moves that the previous daemon left unfinished.
    pub(super) async fn clean_up_interrupted_transfers(&self) {
        self.containers.unpause_after_crashed_backups().await;
        self.volumes.copies.discard_staged_content("");
    }

    /// Atomically restores a volume from a tar stream, creating the volume if needed. Existing content is replaced only
    /// with `force`; it is then preserved in a new volume, whose name is returned.
    pub async fn volume_restore(
        &self,
        name: &str,
        force: bool,
        tar: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<Option<String>> {
        let tar = BlockingTimeoutStream::new(tar);
        check_volume_name(name)?;
        let engine = self.clone();
        let name = name.to_owned();
        let replaces = VolumeOverwritePolicy::of_restore(force);
        dedicated_thread::spawn_and_wait("volume", move || {
            engine
                .volumes
                .copies
                .with_volume_transfer_lock(&name, || engine.restore_volume_from_tar(&name, replaces, tar))
        })
        .await
    }

    fn restore_volume_from_tar(
        &self,
        name: &str,
        replaces: VolumeOverwritePolicy<'_>,
        tar: impl Read,
    ) -> Result<Option<String>> {
        let copies = &self.volumes.copies;
        self.check_volume_replaceable(name, replaces)?;
        let unpacked = copies.unpack_to_staging_dir(name, &BTreeSet::new(), tar);
        let unpacked =
            unpacked.map_err(|error| Error::from(error).context(format!("volume {name} was not restored")))?;
        self.restore_from_staging_dir(name, replaces, unpacked.has_root)
    }

    /// Gives a volume the content of its staging directory, as a restore with `force` does.
    pub(super) fn replace_with_staged_content(&self, name: &str) -> Result<Option<String>> {
        self.restore_from_staging_dir(name, VolumeOverwritePolicy::Anything, true)
    }

    /// `has_root` says that the staging directory has the owner and mode for the volume's root.
    pub(super) fn restore_from_staging_dir(
        &self,
        name: &str,
        replaces: VolumeOverwritePolicy<'_>,
        has_root: bool,
    ) -> Result<Option<String>> {
        let copies = &self.volumes.copies;
        let _lock = block_on(self.volumes.locks.acquire(VolumeLockPurpose::Replace, [name.to_owned()].into()));
        let restored = self.ensure_destination_volume(name, replaces, BTreeMap::new()).and_then(|data| {
            if !has_root {
                copies.copy_root_dir_attributes(name, &data)?;
            }
            // Record this before the swap: a spurious timestamp only keeps some backups longer.
            let created = block_on(self.require_local_volume(name))?.created;
            let volume = self.volumes.update_record(name, created, |volume| volume.restored_at = skep_os::now())?;
            let kept = self.swap_in_restored_volume_data(name, &data)?;
            block_on(self.notify_volume_watcher(&volume));
            Ok(kept)
        });
        restored.inspect_err(|_| copies.discard_staged_content(name))
    }

    /// Replaces the volume's directory `data` with the content unpacked for a restore. If the volume was not empty, its
    /// old content is kept in a new volume, whose name is returned.
    fn swap_in_restored_volume_data(&self, name: &str, data: &Path) -> Result<Option<String>> {
        let copies = &self.volumes.copies;
        if is_dir_empty(data) {
            copies.swap_in_staged_content(name, data)?;
            return Ok(None);
        }
        let kept = self.generate_name_for_kept_content(name, "replaced");
        let _lock = block_on(self.volumes.locks.acquire(VolumeLockPurpose::Replace, [kept.clone()].into()));
        let labels = [(REPLACED_LABEL.to_owned(), name.to_owned())].into();
        let replaced = block_on(self.volume_create(&kept, "local", BTreeMap::new(), labels))
            .map_err(|error| error.context(format!("cannot keep the present content of volume {name}")))?;
        // Move the new content into the new volume first, then exchange the two volumes' directories in one step. That
        // way a crash never leaves the old content among the unpacked files, which startup removes.
        let replaced_data = Path::new(&replaced.mountpoint);
        let swapped = copies
            .swap_in_staged_content(name, replaced_data)
            .and_then(|()| copies.exchange_directories(replaced_data, data));
        swapped.map_err(|error| Error::from(error).context(format!("volume {name} (see also volume {kept})")))?;
        Ok(Some(kept))
    }

    /// Returns an unused volume name of the form `NAME-REASON-TIME`.
    pub(super) fn generate_name_for_kept_content(&self, name: &str, reason: &str) -> String {
        let taken: BTreeSet<String> = self.volume_list().into_iter().map(|volume| volume.name).collect();
        let first = format!("{name}-{reason}-{}", skep_os::now().to_chrono().format("%Y%m%dT%H%M%SZ"));
        let mut candidate = first.clone();
        let mut number = 1;
        while taken.contains(&candidate) {
            number += 1;
            candidate = format!("{first}-{number}");
        }
        candidate
    }

    /// Returns a volume's disk usage in bytes.
    pub async fn volume_size_on_disk(&self, name: &str) -> Result<u64> {
        let directory = PathBuf::from(self.require_local_volume(name).await?.mountpoint);
        dedicated_thread::spawn_and_wait("volume", move || Ok(size_on_disk(&directory)?)).await
    }

    /// Returns the disk space available for moving the volumes `names` to this node. Data left by an earlier attempt to
    /// move them counts as free space.
    pub async fn disk_space_for_volume_move(&self, names: Vec<String>, move_id: Option<&str>) -> Result<DiskSpace> {
        names.iter().try_for_each(|name| check_volume_name(name))?;
        let volumes = self.volumes.clone();
        let mirror = move_id.map(|id| volumes.mirrors.mirror_dir(id)).transpose()?;
        dedicated_thread::spawn_and_wait("volume", move || {
            let mut space = volumes.copies.available_disk_space(&names)?;
            if let Some(mirror) = mirror.filter(|mirror| mirror.exists()) {
                space.free_bytes += size_on_disk(&mirror)?;
            }
            Ok(space)
        })
        .await
    }

    /// Streams the content of a volume that is moving to another node. A move has two passes: the first sends
    /// everything, and the last sends what has changed since. The last pass fails if a running container uses the
    /// volume.
    ///
    /// `expected_creation` identifies the copy that is to move. If the volume was removed and created again meanwhile,
    /// the pass fails, because the new content would be taken for the service's data on the other node.
    pub async fn send_moving_volume_data(
        &self,
        name: &str,
        pass: VolumeTransferOptions,
        expected_creation: Option<Timestamp>,
    ) -> Result<ArchiveStream> {
        let VolumeInfo { name, mountpoint, labels, created, .. } = self.require_local_volume(name).await?;
        if expected_creation.is_some_and(|expected| expected != created) {
            return Err(Error::conflict(format!(
                "volume {name} was replaced during the move: check its content, and move it again"
            )));
        }
        if pass.is_last {
            self.check_volume_not_in_use(&name)?;
        }
        let volumes = self.volumes.clone();
        archive_stream::stream_archive_from_thread(move |out| {
            volumes.copies.send_volume_copy_pass(
                (&name, Path::new(&mountpoint)),
                &VolumeMoveHeader { labels },
                &pass,
                out,
            )
        })
    }

    /// Receives the stream from [`Engine::send_moving_volume_data`] for a volume that is moving to this node. A move
    /// copies the data in two passes, and the volume is created after the last one.
    pub async fn receive_moving_volume_data(
        &self,
        name: &str,
        pass: VolumeTransferOptions,
        stream: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<()> {
        check_volume_name(name)?;
        let engine = self.clone();
        let name = name.to_owned();
        let stream = BlockingTimeoutStream::new(stream);
        dedicated_thread::spawn_and_wait("volume", move || {
            engine
                .volumes
                .copies
                .with_volume_transfer_lock(&name, || engine.unpack_moving_volume_data(&name, &pass, stream))
        })
        .await
    }

    fn unpack_moving_volume_data(&self, name: &str, pass: &VolumeTransferOptions, stream: impl Read) -> Result<()> {
        let copies = &self.volumes.copies;
        let replaces = VolumeOverwritePolicy::SameMove(&pass.move_id);
        self.check_volume_replaceable(name, replaces)?;
        let mut labels = copies.receive_volume_copy_pass(name, stream)?.labels;
        if !pass.is_last {
            return Ok(());
        }
        labels.insert(MOVE_LABEL.to_owned(), pass.move_id.clone());
        let _lock = block_on(self.volumes.locks.acquire(VolumeLockPurpose::Replace, [name.to_owned()].into()));
        let received = self
            .ensure_destination_volume(name, replaces, labels)
            .and_then(|data| Ok(copies.swap_in_staged_content(name, &data)?));
        received.inspect_err(|_| copies.discard_staged_content(name))
    }

    /// Removes the data that this node received for the volume `name` during a failed move from another node. `id`
    /// identifies that move.
    pub async fn abort_volume_move(&self, name: &str, id: &str) -> Result<()> {
        check_volume_name(name)?;
        let volumes = self.volumes.clone();
        let own = name.to_owned();
        let discard = move || {
            volumes.copies.with_volume_transfer_lock(&own, || {
                volumes.copies.discard_staged_content(&own);
                Ok(())
            })
        };
        dedicated_thread::spawn_and_wait("volume", discard).await?;
        match self.require_local_volume(name).await {
            Ok(volume) if volume.labels.get(MOVE_LABEL).is_some_and(|by| by == id) => {
                tracing::info!(
                    volume = name,
                    "deleting the copy that a failed move has made, because the original stays"
                );
                self.volume_remove(name, false).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the data directory of the volume that a restore or move writes to. If the volume does not exist, it is
    /// created with `labels`; otherwise its metadata and creation time are kept.
    fn ensure_destination_volume(
        &self,
        name: &str,
        replaces: VolumeOverwritePolicy<'_>,
        labels: BTreeMap<String, String>,
    ) -> Result<PathBuf> {
        // The volume may have been created or filled while the content was unpacked.
        self.check_volume_replaceable(name, replaces)?;
        Ok(block_on(self.volume_create(name, "local", BTreeMap::new(), labels))?.mountpoint.into())
    }

    pub(super) fn check_volume_replaceable(&self, name: &str, replaces: VolumeOverwritePolicy<'_>) -> Result<()> {
        let volume = match block_on(self.require_local_volume(name)) {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        match replaces {
            VolumeOverwritePolicy::EmptyVolume if !is_dir_empty(Path::new(&volume.mountpoint)) => {
                Err(Error::conflict(format!("volume {name} is not empty: give --force to replace its content")))
            }
            VolumeOverwritePolicy::SameMove(id) if volume.labels.get(MOVE_LABEL).is_none_or(|by| by != id) => {
                Err(Error::conflict(format!("volume {name} is on this node already: remove it first")))
            }
            _ => self.check_volume_not_in_use(name),
        }
    }

    pub(super) fn check_volume_not_in_use(&self, volume: &str) -> Result<()> {
        match self.running_containers_with_volumes(&[volume.to_owned()].into()).first() {
            None => Ok(()),
            Some(user) => {
                let name = user.name.trim_start_matches('/');
                Err(Error::conflict(format!(
                    "volume {volume} is in use by container {name}: stop it or its service first"
                )))
            }
        }
    }
}

pub(super) fn is_dir_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut files| files.next().is_none())
}

/// Blocks until `future` completes. It must be called from a thread started by [`dedicated_thread::spawn_and_wait`].
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}
