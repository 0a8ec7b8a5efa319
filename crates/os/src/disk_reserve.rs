//! Keeps the daemon's own state writable when something else fills the disk of the data root.
//!
//! The reserve is a directory of empty files with allocated blocks, so it holds inodes too, and costs a backup nothing.
//! Whatever filled the disk may take freed space at once. The reserve is therefore released in small slices, and
//! databases allocate their space [ahead of time](allocate_ahead).

use nix::fcntl::{FallocateFlags, OFlag, fallocate};
use nix::sys::statvfs::statvfs;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const SLICE_BYTES: u64 = 2 << 20;
const SLICES_MAX: u64 = 32;
/// The reserve takes at most one part in this many of the disk.
const DISK_PARTS: u64 = 32;
/// How far a database is allocated beyond its end. A deploy adds about 100 kB.
const AHEAD_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of slices that one operation releases.
const RELEASES_MAX: usize = 4;
/// A disk with less room than this is full.
const ROOM_BYTES: u64 = 4 << 20;
const ROOM_INODES: u64 = 128;

static RESERVE: OnceLock<Reserve> = OnceLock::new();

/// Who asks for a part of the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claimant {
    Database,
    /// Must leave half of the reserve to the databases.
    Other,
}

/// Gives this process a reserve in `data_root`. It has what an earlier process left, until [`refill`] is called.
pub fn adopt(data_root: &Path) {
    let disk_bytes = statvfs(data_root).map_or(0, |disk| disk.blocks().saturating_mul(disk.fragment_size()));
    let slices = (disk_bytes / DISK_PARTS / SLICE_BYTES).min(SLICES_MAX);
    RESERVE.get_or_init(|| Reserve { data_root: data_root.to_owned(), slices });
}

/// Allocates the missing slices, as far as the disk has room to spare.
///
/// # Errors
/// The file system fails, or does not support fallocate(2).
pub fn refill() -> io::Result<()> {
    RESERVE.get().map_or(Ok(()), Reserve::refill)
}

/// Whether the data root lacks room for `bytes` and a few small files. Always false in a process without a reserve.
pub fn lacks_room_for(bytes: u64) -> bool {
    RESERVE.get().is_some_and(|reserve| !has_room(&reserve.data_root, bytes.saturating_add(ROOM_BYTES)))
}

/// Releases a slice if the disk is full, before a write to `path` that cannot be repeated.
pub fn make_room(path: &Path, claimant: Claimant) {
    if let Some(reserve) = reserve_for(path).filter(|reserve| !has_room(&reserve.data_root, SLICE_BYTES / 2)) {
        reserve.release_slice(claimant);
    }
}

/// Runs `write`, which changes `path`, and repeats it with slices of the reserve while it finds the disk full.
///
/// # Errors
/// The last attempt has failed.
pub fn retry_when_full<T>(path: &Path, claimant: Claimant, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    match reserve_for(path) {
        Some(reserve) => reserve.retry_when_full(claimant, write),
        None => write(),
    }
}

/// Allocates the holes of a database's file and the space after its `length`, without changing that length.
///
/// # Errors
/// The reserve is used up, or the file system does not support fallocate(2).
pub fn allocate_ahead(path: &Path, length: u64) -> io::Result<()> {
    let Some(reserve) = reserve_for(path).filter(|reserve| reserve.slices > 0) else { return Ok(()) };
    let file = File::options().write(true).open(path)?;
    let ahead_bytes = (reserve.slices * SLICE_BYTES / 4).min(AHEAD_BYTES_MAX);
    match allocate(&file, length + ahead_bytes) {
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            reserve.retry_when_full(Claimant::Database, || allocate(&file, length + ahead_bytes / 4))
        }
        outcome => outcome,
    }
}

fn reserve_for(path: &Path) -> Option<&'static Reserve> {
    RESERVE.get().filter(|reserve| path.starts_with(&reserve.data_root))
}

struct Reserve {
    data_root: PathBuf,
    slices: u64,
}

impl Reserve {
    fn directory(&self) -> PathBuf {
        self.data_root.join("reserve")
    }

    fn refill(&self) -> io::Result<()> {
        for number in 0..self.slices {
            let path = self.directory().join(number.to_string());
            // A copied data root has the files without their blocks.
            if path.metadata().is_ok_and(|slice| slice.blocks() * 512 >= SLICE_BYTES) {
                continue;
            }
            if !has_room(&self.data_root, 4 * ROOM_BYTES) {
                break;
            }
            DirBuilder::new().recursive(true).mode(0o700).create(self.directory())?;
            allocate(&File::options().append(true).create(true).mode(0o600).open(path)?, SLICE_BYTES)?;
        }
        Ok(())
    }

    fn retry_when_full<T>(&self, claimant: Claimant, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        for _ in 0..RELEASES_MAX {
            match write() {
                Err(error) if error.kind() == ErrorKind::StorageFull && self.release_slice(claimant) => {}
                outcome => return outcome,
            }
        }
        write()
    }

    /// Returns whether a slice was left for this claimant.
    fn release_slice(&self, claimant: Claimant) -> bool {
        let kept = if claimant == Claimant::Database { 0 } else { self.slices / 2 };
        (kept..self.slices).rev().any(|number| fs::remove_file(self.directory().join(number.to_string())).is_ok())
    }
}

/// A disk that cannot be measured counts as having room.
fn has_room(directory: &Path, bytes: u64) -> bool {
    let Ok(disk) = statvfs(directory) else { return true };
    if disk.files() > 0 && disk.files_free() < ROOM_INODES {
        return false;
    }
    if disk.blocks_available().saturating_mul(disk.fragment_size()) >= bytes {
        return true;
    }
    // Root may use more than is available, but statvfs(3) does not say how much.
    let probe = File::options().write(true).custom_flags(OFlag::O_TMPFILE.bits()).open(directory);
    probe.and_then(|file| allocate(&file, bytes)).is_ok()
}

fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, bytes.try_into().map_err(io::Error::other)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_releases_slices_and_half_are_kept_for_databases() {
        let root = tempfile::tempdir().unwrap();
        let reserve = Reserve { data_root: root.path().to_owned(), slices: 4 };
        let left_after = |claimant, error: ErrorKind| {
            reserve.retry_when_full::<()>(claimant, || Err(error.into())).unwrap_err();
            fs::read_dir(reserve.directory()).unwrap().count()
        };
        for _ in 0..2 {
            reserve.refill().unwrap();
            assert_eq!(left_after(Claimant::Database, ErrorKind::NotFound), 4);
            assert_eq!(left_after(Claimant::Other, ErrorKind::StorageFull), 2);
            assert_eq!(left_after(Claimant::Database, ErrorKind::StorageFull), 0);
        }
    }
}
