//! Snapshots: private copies of several volumes as they were at one instant, made with only a short pause.
//!
//! 1. [`SnapshotBuilder::copy_while_running`] copies every file, or clones it where the file system has reflinks.
//! 2. [`SnapshotBuilder::capture`] runs while the volumes' containers are paused. It lists the volumes, and updates the
//!    copies of the files that have changed.
//! 3. [`SnapshotBuilder::finish`] arranges the copies as the listing says, after the containers have resumed.
//!
//! A snapshot is never synced to disk, and does not outlive the daemon.

mod file_content;
mod file_copies;
mod listing;
#[cfg(test)]
mod tests;

use super::disk_usage::size_on_disk;
use crate::image::tar_attributes::DEFAULT_ACL_XATTR;
use crate::image::{ImageError, ImageResult, dir_walk};
use crate::sys::disk_space::DiskSpace;
use file_copies::FileCopies;
use listing::Listing;
use rustix::io::Errno;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Without reflinks, the free space must be this multiple of the volumes' size: once for the snapshot, and once for a
/// backup that is written to the same disk.
const ROOM_FACTOR: u64 = 2;
/// The subdirectory of a snapshot that holds the copies of files until they are arranged.
const COPIES_DIR: &str = "files";

/// The directory of a snapshot, which is removed on drop.
pub(crate) struct Snapshot(PathBuf);

/// A snapshot that is being made. All its methods block.
pub(crate) struct SnapshotBuilder {
    snapshot: Snapshot,
    copies: FileCopies,
    listings: Vec<Listing>,
}

impl SnapshotBuilder {
    /// Begins a snapshot of the directories `volumes` in a new directory below `parent`.
    ///
    /// # Errors
    /// The disk has no room, the volumes have too many files or cannot be read, or `cancelled` is set.
    pub(crate) fn copy_while_running(
        parent: &Path,
        volumes: &[PathBuf],
        cancelled: CancellationToken,
    ) -> ImageResult<Self> {
        let snapshot = Snapshot::create(parent).map_err(ImageError::wrap_file_error("making a snapshot in", parent))?;
        let directory = snapshot.0.join(COPIES_DIR);
        let mut copies = FileCopies::create(&directory, cancelled).map_err(snapshot_error)?;
        if !copies.has_reflinks() {
            require_room(&directory, volumes)?;
        }
        for volume in volumes {
            copies.flush_pending_writes(&dir_walk::open_root_dir(volume)?).map_err(snapshot_error)?;
            Listing::read(volume, &mut copies)?;
        }
        Ok(Self { snapshot, copies, listings: Vec::new() })
    }

    /// Records the present state of the directories `volumes`. Nothing may write to them meanwhile. `progress` is
    /// signalled for each file and block, and dropped at the end.
    pub(crate) fn capture(&mut self, volumes: &[PathBuf], progress: watch::Sender<()>) -> ImageResult<()> {
        self.copies.report_progress_to(Some(progress));
        let listings: ImageResult<_> = volumes.iter().map(|volume| Listing::read(volume, &mut self.copies)).collect();
        self.copies.report_progress_to(None);
        self.listings = listings?;
        Ok(())
    }

    pub(crate) fn finish(self) -> ImageResult<Snapshot> {
        let Self { snapshot, copies, listings } = self;
        for (number, listing) in listings.iter().enumerate() {
            listing.build_tree(&snapshot.volume_dir(number), &copies).map_err(snapshot_error)?;
        }
        // Each file then has as many links as in its volume.
        dir_walk::remove_path_recursively(&snapshot.0.join(COPIES_DIR))?;
        Ok(snapshot)
    }
}

fn require_room(directory: &Path, volumes: &[PathBuf]) -> ImageResult<()> {
    let bytes: u64 = volumes.iter().map(|volume| size_on_disk(volume)).sum::<ImageResult<_>>()?;
    let space = DiskSpace::measure(dir_walk::open_root_dir(directory)?).map_err(snapshot_error)?;
    if space.has_room_for(bytes.saturating_mul(ROOM_FACTOR)) {
        return Ok(());
    }
    Err(ImageError::Limit("the disk has no reflinks, and less free space than twice the volumes' size".into()))
}

fn snapshot_error(source: io::Error) -> ImageError {
    ImageError::Io { what: "making a snapshot", source }
}

impl Snapshot {
    fn create(parent: &Path) -> io::Result<Self> {
        // Only root may enter, because volumes can hold setuid files.
        DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        let snapshot = Self(tempfile::Builder::new().prefix(".snapshot-").tempdir_in(parent)?.keep());
        // The copies must not inherit permissions that the originals lack.
        match rustix::fs::removexattr(&snapshot.0, DEFAULT_ACL_XATTR) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => Ok(snapshot),
            Err(errno) => Err(errno.into()),
        }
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
