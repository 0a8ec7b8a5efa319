//! Measures a file system's free space, so that skep's own large writes leave a safety margin to the applications.

use skep_units::size::format_binary;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;

/// The percentage of a file system that volume backups, restores and moves must leave free. The resulting size is
/// capped at [`RESERVE_BYTES_MAX`].
const RESERVE_PERCENT: u64 = 5;
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// Images leave only one part in this many of that margin, because a deploy may be what frees the disk.
const IMAGE_RESERVE_PARTS: u64 = 4;
/// Number of bytes written between two checks of the free space.
const CHECK_BYTES: u64 = 1 << 20;

/// A file system's free space, and how much of it volume backups, restores and moves must leave free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub free_bytes: u64,
    /// How many bytes volume backups, restores and moves must leave free.
    pub reserve_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `file`.
    pub fn measure(file: impl AsFd) -> io::Result<Self> {
        let found = rustix::fs::fstatvfs(file)?;
        Ok(Self::new(found.f_blocks.saturating_mul(found.f_frsize), found.f_bavail.saturating_mul(found.f_frsize)))
    }

    fn new(total_bytes: u64, free_bytes: u64) -> Self {
        Self { free_bytes, reserve_bytes: (total_bytes / 100 * RESERVE_PERCENT).min(RESERVE_BYTES_MAX) }
    }

    /// Lowers the margin to that of pulls and builds.
    #[must_use]
    pub fn for_images(self) -> Self {
        Self { reserve_bytes: self.reserve_bytes / IMAGE_RESERVE_PARTS, ..self }
    }

    /// Whether `bytes` more can be written while still leaving `reserve_bytes` free.
    #[must_use]
    pub fn has_room_for(self, bytes: u64) -> bool {
        self.free_bytes >= bytes.saturating_add(self.reserve_bytes)
    }
}

/// Checks the free disk space while a volume or an image is copied, so that the copy fails before it fills the disk.
#[derive(Debug, Default)]
pub struct FreeSpaceGuard {
    unchecked_bytes: u64,
    is_for_images: bool,
}

impl FreeSpaceGuard {
    #[must_use]
    pub fn for_images() -> Self {
        Self { is_for_images: true, ..Self::default() }
    }

    /// Counts `bytes` that are about to be written to `file`, and periodically checks the free space of its file
    /// system.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if the free space has fallen to the safety margin.
    pub fn check_space_for_write(&mut self, file: impl AsFd, bytes: usize) -> io::Result<()> {
        self.unchecked_bytes += bytes as u64;
        if self.unchecked_bytes < CHECK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        let space = DiskSpace::measure(file)?;
        let space = if self.is_for_images { space.for_images() } else { space };
        if space.has_room_for(CHECK_BYTES) {
            return Ok(());
        }
        let reserve = format_binary(space.reserve_bytes as f64);
        Err(io::Error::new(
            io::ErrorKind::StorageFull,
            format!("No space left on device, except for the {reserve} that skep keeps free"),
        ))
    }
}

/// A file of an image, to which writes fail before the disk is full.
#[derive(Debug)]
pub struct GuardedImageFile {
    file: File,
    guard: FreeSpaceGuard,
}

impl From<File> for GuardedImageFile {
    fn from(file: File) -> Self {
        Self { file, guard: FreeSpaceGuard::for_images() }
    }
}

impl Write for GuardedImageFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.guard.check_space_for_write(&self.file, bytes.len())?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_five_percent_and_at_most_a_gibibyte() {
        let small = DiskSpace::new(2000, 500);
        assert!(small.has_room_for(400) && !small.has_room_for(401));
        let large = DiskSpace::new(1 << 40, 3 << 30);
        assert!(large.has_room_for(2 << 30) && !large.has_room_for((2 << 30) + 1));
    }
}
