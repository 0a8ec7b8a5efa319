//! A wrapper around `openat2(2)` that retries failures caused by unrelated renames and mounts.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// Maximum number of openat2(2) attempts. Any concurrent rename on the host can cause `EAGAIN`, so without a limit the
/// retries might never end.
const ATTEMPTS_MAX: u32 = 64;

/// Opens `path` below `root` with the given `resolve` restrictions.
///
/// The kernel returns EAGAIN if anything on the host was renamed or mounted while it resolved a `..`, because it cannot
/// then prove that the walk stayed inside.
///
/// # Errors
/// The errors of openat2(2); EAGAIN only after many attempts.
pub fn openat2(
    root: impl AsFd,
    path: impl AsRef<Path>,
    flags: OFlags,
    resolve: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    let root = root.as_fd();
    let path = path.as_ref();
    for _ in 1..ATTEMPTS_MAX {
        match rustix::fs::openat2(root, path, flags, Mode::empty(), resolve) {
            Err(Errno::AGAIN) => std::thread::yield_now(),
            other => return other,
        }
    }
    rustix::fs::openat2(root, path, flags, Mode::empty(), resolve)
}
