//! Snapshots: private copies of several volumes as they were at one instant, made with only a short pause.
//!
//! 1. [`SnapshotBuilder::copy_while_running`] copies every file, or clones it where the file system has reflinks.
//! 2. [`SnapshotBuilder::capture`] runs while the volumes' containers are paused. It lists the volumes, and updates the
//!    copies of the files that have changed.
//! 3. [`SnapshotBuilder::finish`] arranges the copies as the listing says, after the containers have resumed.
//!
//! A mirror repeats the first two steps on the same copies, and ends each round with [`SnapshotBuilder::settle`].
//!
//! A snapshot is never synced to disk, and does not outlive the daemon.

pub(super) mod changed_blocks;
mod clone_changes;
pub(super) mod file_content;
mod file_copies;
pub(crate) mod listing;
#[cfg(test)]
pub(super) mod tests;

use super::disk_usage::size_on_disk;
pub(super) use file_copies::FileCopies;
use file_copies::Pass;
use listing::Listing;
use rustix::io::Errno;
use skep_fs::disk_space::DiskSpace;
use skep_image::tar_attributes::DEFAULT_ACL_XATTR;
use skep_image::{ImageError, ImageResult, dir_walk};
use skep_units::size::format_binary;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The subdirectory of a snapshot that holds the copies of files until they are arranged.
const COPIES_DIR: &str = "files";

/// The directory of a snapshot, which is removed on drop.
pub(crate) struct Snapshot(PathBuf);

/// A snapshot that is being made. All its methods block.
pub(crate) struct SnapshotBuilder {
    snapshot: Snapshot,
    pub(super) copies: FileCopies,
    /// The volumes as the last capture has found them. Empty once a copy may have changed since.
    pub(super) listings: Vec<Listing>,
}

impl SnapshotBuilder {
    /// Begins a snapshot of the directories `volumes` in a new directory below `parent`. Without reflinks, the free
    /// space must be `room_factor` times their size.
    ///
    /// # Errors
    /// The disk has no room, the volumes have too many files or cannot be read, or `cancelled` is set.
    pub(crate) fn copy_while_running(
        parent: &Path,
        volumes: &[PathBuf],
        room_factor: u64,
        cancelled: CancellationToken,
    ) -> ImageResult<Self> {
        let mut builder = Self::create(parent, volumes, room_factor, cancelled)?;
        builder.prepare(volumes)?;
        Ok(builder)
    }

    /// Creates the directory of a snapshot. Without reflinks, the free space must be `room_factor` times the size of
    /// the directories `volumes`.
    pub(super) fn create(
        parent: &Path,
        volumes: &[PathBuf],
        room_factor: u64,
        cancelled: CancellationToken,
    ) -> ImageResult<Self> {
        let snapshot = Snapshot::create(parent).map_err(ImageError::wrap_file_error("making a snapshot in", parent))?;
        let directory = snapshot.0.join(COPIES_DIR);
        let copies = FileCopies::create(&directory, cancelled).map_err(snapshot_error)?;
        if !copies.has_reflinks() {
            require_room(&directory, volumes, room_factor)?;
        }
        Ok(Self { snapshot, copies, listings: Vec::new() })
    }

    /// Updates the copies while the containers run, which shortens the next capture. Returns `true` if nothing has
    /// changed since the last capture, so that no new one is needed.
    pub(super) fn prepare(&mut self, volumes: &[PathBuf]) -> ImageResult<bool> {
        let captured = std::mem::take(&mut self.listings);
        let is_unchanged = self.read_volumes(volumes, Pass::Prepare)? == captured && !self.copies.has_changes();
        if is_unchanged {
            self.listings = captured;
        }
        Ok(is_unchanged)
    }

    /// Takes the place of a capture while the containers run. The result is not consistent.
    pub(super) fn copy_without_pause(&mut self, volumes: &[PathBuf]) -> ImageResult<()> {
        self.listings = self.read_volumes(volumes, Pass::CopyAll)?;
        Ok(())
    }

    /// Records the present state of the directories `volumes`. Nothing may write to them meanwhile. `progress` is
    /// signalled for each file and block, and dropped at the end.
    pub(crate) fn capture(&mut self, volumes: &[PathBuf], progress: watch::Sender<()>) -> ImageResult<()> {
        self.copies.report_progress_to(Some(progress));
        let listings = self.read_volumes(volumes, Pass::Capture);
        self.copies.report_progress_to(None);
        self.listings = listings?;
        Ok(())
    }

    fn read_volumes(&mut self, volumes: &[PathBuf], pass: Pass) -> ImageResult<Vec<Listing>> {
        self.copies.begin_pass(pass);
        volumes.iter().map(|volume| Listing::read(volume, &mut self.copies)).collect()
    }

    /// Completes a capture whose copies are kept; see [`FileCopies::settle`].
    pub(super) fn settle(&mut self) -> ImageResult<()> {
        self.copies.settle().map_err(snapshot_error)
    }

    pub(crate) fn finish(self) -> ImageResult<Snapshot> {
        let Self { snapshot, copies, listings } = self;
        for (number, listing) in listings.iter().enumerate() {
            listing.build_tree(&snapshot.volume_dir(number), |key| copies.copy_path(key)).map_err(snapshot_error)?;
        }
        // Each file then has as many links as in its volume.
        dir_walk::remove_path_recursively(&snapshot.0.join(COPIES_DIR))?;
        Ok(snapshot)
    }
}

fn require_room(directory: &Path, volumes: &[PathBuf], factor: u64) -> ImageResult<()> {
    let bytes: u64 = volumes.iter().map(|volume| size_on_disk(volume)).sum::<ImageResult<_>>()?;
    let needed = bytes.saturating_mul(factor);
    let space = DiskSpace::measure(dir_walk::open_root_dir(directory)?).map_err(snapshot_error)?;
    if space.has_room_for(needed) {
        return Ok(());
    }
    let needed = format_binary(needed.saturating_add(space.reserve_bytes) as f64);
    let free = format_binary(space.free_bytes as f64);
    Err(ImageError::Limit(format!(
        "the disk has no reflinks, so a snapshot needs {needed} of free space, and {free} are free"
    )))
}

fn snapshot_error(source: io::Error) -> ImageError {
    ImageError::Io { what: "making a snapshot", source }
}

/// Creates a directory for copies of volumes' files, unless it exists.
pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    // Only root may enter, because volumes can hold setuid files.
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    // The copies must not inherit permissions that the originals lack.
    match rustix::fs::removexattr(path, DEFAULT_ACL_XATTR) {
        Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

impl Snapshot {
    fn create(parent: &Path) -> io::Result<Self> {
        create_private_dir(parent)?;
        Ok(Self(tempfile::Builder::new().prefix(".snapshot-").tempdir_in(parent)?.keep()))
    }

    /// Returns the directory with the content of a volume, by its position among those that were captured.
    pub(crate) fn volume_dir(&self, number: usize) -> PathBuf {
        self.0.join(number.to_string())
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if let Err(error) = dir_walk::remove_path_recursively(&self.0) {
            tracing::warn!(%error, "cannot remove a snapshot until the next start");
        }
    }
}
