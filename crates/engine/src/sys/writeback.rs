//! Early writeback of large files.

use std::fs::File;
use std::os::fd::AsRawFd;

/// Starts writeback of a file's dirty pages without waiting. Otherwise the disk would be idle while unpacking and the
/// CPU idle during the final sync.
pub(crate) fn start(file: &File) {
    // SAFETY: the call reads no memory, and the descriptor is open. The sync reports what fails here.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
