//! Early writeback of large files.

use std::fs::File;
use std::os::fd::AsRawFd;

/// Has the kernel begin to write the file's dirty pages, and does not wait. It would otherwise leave the disk idle
/// until the sync that follows an unpacking, and the processor idle during it.
pub(crate) fn start(file: &File) {
    // SAFETY: the call reads no memory, and the descriptor is open. The sync reports what fails here.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
