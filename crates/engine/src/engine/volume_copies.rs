//! The engine's operations that copy a volume's content to or from this node: restoring a backup, and sending or
//! receiving a volume that moves between nodes.

use super::Engine;
use crate::dedicated_thread;
use crate::image::archive_stream::{self, ArchiveStream};
use crate::sys::disk_space::DiskSpace;
use crate::timeout_stream::TimeoutStream;
use crate::volume::archive::{MovePass, MovePassHeader};
use crate::volume::disk_usage::size_on_disk;
use crate::volume::driver::check_volume_name;
use crate::volume::locks::LockPurpose;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, ErrorKind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use tokio::io::AsyncRead;
use tokio::runtime::Handle;

/// The label on a volume that was moved here from another node. It holds the ID of that move, so that a retry of the
/// same move may overwrite the volume.
const MOVE_LABEL: &str = "skep.moved-by";
/// The label on a volume that was created to keep the data which a restore replaced. Its value is the name of the
/// restored volume.
const REPLACED_LABEL: &str = "skep.replaced";

/// Decides whether a restore, or a move from another node, may overwrite an existing volume of the same name.
#[derive(Clone, Copy)]
enum ReplacePolicy<'a> {
    EmptyVolume,
    Anything,
    /// Only a volume that an earlier attempt of the same move created may be replaced. Holds the move's ID.
    SameMove(&'a str),
}

impl Engine {
    /// Cleans up after backups, restores and moves that the previous daemon left unfinished.
    pub(super) async fn clean_up_interrupted_copies(&self) {
        self.containers.end_abandoned_backup_pauses().await;
        self.volumes.copies.discard("");
    }

    /// Atomically restores a volume from a tar stream, creating the volume if needed. Existing content is replaced only
    /// with `force`; it is then preserved in a new volume, whose name is returned.
    pub async fn volume_restore(
        &self,
        name: &str,
        force: bool,
        tar: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<Option<String>> {
        check_volume_name(name)?;
        let engine = self.clone();
        let name = name.to_owned();
        let tar = TimeoutStream::new(tar);
        let replaces = if force { ReplacePolicy::Anything } else { ReplacePolicy::EmptyVolume };
        dedicated_thread::run("volume", move || {
            engine.volumes.copies.run_exclusively(&name, || engine.restore(&name, replaces, tar))
        })
        .await
    }

    fn restore(&self, name: &str, replaces: ReplacePolicy<'_>, tar: impl Read) -> Result<Option<String>> {
        let copies = &self.volumes.copies;
        self.check_replaceable(name, replaces)?;
        let unpacked = copies.unpack(name, &BTreeSet::new(), tar);
        let unpacked =
            unpacked.map_err(|error| Error::from(error).context(format!("volume {name} was not restored")))?;
        let _lock = block_on(self.volumes.locks.acquire(LockPurpose::Replace, [name.to_owned()].into()));
        let restored = self.destination_data_dir(name, replaces, BTreeMap::new()).and_then(|data| {
            if !unpacked.has_root {
                copies.copy_root_attributes(name, &data)?;
            }
            // Record this before the swap: a spurious timestamp only keeps some backups longer.
            let created = block_on(self.require_local_volume(name))?.created;
            let volume = self.volumes.edit(name, created, |volume| volume.restored_at = skep_os::now())?;
            let kept = self.swap_and_keep(name, &data)?;
            block_on(self.announce_volume(&volume));
            Ok(kept)
        });
        restored.inspect_err(|_| copies.discard(name))
    }

    /// Replaces the volume's directory `data` with the content unpacked for a restore. If the volume was not empty, its
    /// old content is kept in a new volume, whose name is returned.
    fn swap_and_keep(&self, name: &str, data: &Path) -> Result<Option<String>> {
        let copies = &self.volumes.copies;
        if is_empty(data) {
            copies.swap_in(name, data)?;
            return Ok(None);
        }
        let kept = self.replaced_volume_name(name);
        let _lock = block_on(self.volumes.locks.acquire(LockPurpose::Replace, [kept.clone()].into()));
        let labels = [(REPLACED_LABEL.to_owned(), name.to_owned())].into();
        let replaced = block_on(self.volume_create(&kept, "local", BTreeMap::new(), labels))
            .map_err(|error| error.context(format!("cannot keep the present content of volume {name}")))?;
        // Move the new content into the new volume first, then exchange the two volumes' directories in one step. That
        // way a crash never leaves the old content among the unpacked files, which startup removes.
        let replaced_data = Path::new(&replaced.mountpoint);
        let swapped = copies.swap_in(name, replaced_data).and_then(|()| copies.exchange(replaced_data, data));
        swapped.map_err(|error| Error::from(error).context(format!("volume {name} (see also volume {kept})")))?;
        Ok(Some(kept))
    }

    fn replaced_volume_name(&self, name: &str) -> String {
        let taken: BTreeSet<String> = self.volume_list().into_iter().map(|volume| volume.name).collect();
        let first = format!("{name}-replaced-{}", skep_os::now().to_chrono().format("%Y%m%dT%H%M%SZ"));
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
        dedicated_thread::run("volume", move || Ok(size_on_disk(&directory)?)).await
    }

    /// Returns the disk space available for moving the volumes `names` to this node. Data left by an earlier attempt to
    /// move them counts as free space.
    pub async fn space_for_volumes(&self, names: Vec<String>) -> Result<DiskSpace> {
        names.iter().try_for_each(|name| check_volume_name(name))?;
        let volumes = self.volumes.clone();
        dedicated_thread::run("volume", move || Ok(volumes.copies.space_for(&names)?)).await
    }

    /// Streams the content of a volume that is moving to another node. A move has two passes: the first sends
    /// everything, and the last sends what has changed since. The last pass fails if a running container uses the
    /// volume.
    pub async fn volume_send(&self, name: &str, pass: MovePass) -> Result<ArchiveStream> {
        let VolumeInfo { name, mountpoint, labels, .. } = self.require_local_volume(name).await?;
        if pass.is_last {
            self.check_not_in_use(&name)?;
        }
        let volumes = self.volumes.clone();
        archive_stream::stream(move |out| {
            volumes.copies.send((&name, Path::new(&mountpoint)), &MovePassHeader { labels }, &pass, out)
        })
    }

    /// Receives the stream from [`Engine::volume_send`] for a volume that is moving to this node. A move copies the
    /// data in two passes, and the volume is created after the last one.
    pub async fn volume_receive(
        &self,
        name: &str,
        pass: MovePass,
        stream: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<()> {
        check_volume_name(name)?;
        let engine = self.clone();
        let name = name.to_owned();
        let stream = TimeoutStream::new(stream);
        dedicated_thread::run("volume", move || {
            engine.volumes.copies.run_exclusively(&name, || engine.receive(&name, &pass, stream))
        })
        .await
    }

    fn receive(&self, name: &str, pass: &MovePass, stream: impl Read) -> Result<()> {
        let copies = &self.volumes.copies;
        let replaces = ReplacePolicy::SameMove(&pass.move_id);
        self.check_replaceable(name, replaces)?;
        let mut labels = copies.receive(name, stream)?.labels;
        if !pass.is_last {
            return Ok(());
        }
        labels.insert(MOVE_LABEL.to_owned(), pass.move_id.clone());
        let _lock = block_on(self.volumes.locks.acquire(LockPurpose::Replace, [name.to_owned()].into()));
        let received =
            self.destination_data_dir(name, replaces, labels).and_then(|data| Ok(copies.swap_in(name, &data)?));
        received.inspect_err(|_| copies.discard(name))
    }

    /// Removes the data that this node received for the volume `name` during a failed move from another node. `id`
    /// identifies that move.
    pub async fn volume_abort_move(&self, name: &str, id: &str) -> Result<()> {
        check_volume_name(name)?;
        let volumes = self.volumes.clone();
        let own = name.to_owned();
        let discard = move || {
            volumes.copies.run_exclusively(&own, || {
                volumes.copies.discard(&own);
                Ok(())
            })
        };
        dedicated_thread::run("volume", discard).await?;
        match self.require_local_volume(name).await {
            Ok(volume) if volume.labels.get(MOVE_LABEL).is_some_and(|by| by == id) => {
                self.volume_remove(name, false).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the data directory of the volume that a restore or move writes to. If the volume does not exist, it is
    /// created with `labels`; otherwise its metadata and creation time are kept.
    fn destination_data_dir(
        &self,
        name: &str,
        replaces: ReplacePolicy<'_>,
        labels: BTreeMap<String, String>,
    ) -> Result<PathBuf> {
        // The volume may have been created or filled while the content was unpacked.
        self.check_replaceable(name, replaces)?;
        Ok(block_on(self.volume_create(name, "local", BTreeMap::new(), labels))?.mountpoint.into())
    }

    fn check_replaceable(&self, name: &str, replaces: ReplacePolicy<'_>) -> Result<()> {
        let volume = match block_on(self.require_local_volume(name)) {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        match replaces {
            ReplacePolicy::EmptyVolume if !is_empty(Path::new(&volume.mountpoint)) => {
                Err(Error::conflict(format!("volume {name} is not empty: give --force to replace its content")))
            }
            ReplacePolicy::SameMove(id) if volume.labels.get(MOVE_LABEL).is_none_or(|by| by != id) => {
                Err(Error::conflict(format!("volume {name} is on this node already: remove it first")))
            }
            _ => self.check_not_in_use(name),
        }
    }

    fn check_not_in_use(&self, volume: &str) -> Result<()> {
        match self.running_containers_using(&[volume.to_owned()].into()).first() {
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

fn is_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut files| files.next().is_none())
}

/// Blocks until `future` completes. It must be called from a thread started by [`dedicated_thread::run`].
fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}
