//! Early writeback of large files.
#![allow(unsafe_code)]

use std::fs::File;
use std::os::fd::AsRawFd;

/// Starts writeback of a file's dirty pages without waiting for it. This lets disk writes overlap with unpacking,
/// instead of leaving them all to the final sync.
pub fn start_writeback(file: &File) {
    // SAFETY: the call reads no memory, and the descriptor is open. The sync reports what fails here.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
