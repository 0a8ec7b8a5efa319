//! Decides when a file's change time (ctime) proves that its content has not changed.

use rustix::fd::AsFd;
use std::io;

/// The file systems that set the change time when a clean page is written through `mmap`: ext4, XFS, btrfs and F2FS.
/// Others set it later or, like tmpfs, never.
const TRACKS_MAPPED_WRITES: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];
/// The coarsest precision of change times, in seconds.
const CLOCK_TICK_S: i64 = 1;

/// Returns a Unix time in seconds. If a file on the same file system as `file` has an earlier change time, every write from
/// now on alters it. Returns `None` for a file system where that never holds.
///
/// This writes all dirty pages to disk, because a write through `mmap` to a dirty page leaves the time as it is.
pub(super) fn flush_and_get_trusted_time(file: impl AsFd) -> io::Result<Option<i64>> {
    if !TRACKS_MAPPED_WRITES.contains(&(rustix::fs::fstatfs(&file)?.f_type as u32)) {
        return Ok(None);
    }
    let before_s = skep_os::now().as_secs() - CLOCK_TICK_S;
    rustix::fs::syncfs(&file)?;
    Ok(Some(before_s))
}

/// Waits until the change times of all existing files are old enough to be trusted.
#[cfg(test)]
pub(super) fn let_files_age() {
    let changed_s = skep_os::now().as_secs();
    while skep_os::now().as_secs() - CLOCK_TICK_S <= changed_s + 1 {
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}
