//! Opens a path inside a directory that an untrusted process can change at any moment.

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::Mode;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Maximum number of openat2(2) attempts. Retries are needed because the call fails with `EAGAIN` if anything on the
/// host is renamed or mounted while it resolves a `..`.
const ATTEMPTS_MAX: u32 = 64;

/// Returns an `O_PATH` descriptor for `subpath` inside `root`. Symlinks are followed as long as they stay inside
/// `root`. Callers must use the descriptor rather than the path, because the path could resolve differently a moment
/// later.
///
/// # Errors
/// The path does not exist or resolves outside `root`.
pub fn open_subpath(root: &Path, subpath: &Path) -> io::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let root = open(root, flags | OFlag::O_DIRECTORY, Mode::empty())?;
    let relative = Path::new(".").join(subpath.strip_prefix("/").unwrap_or(subpath));
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut attempts = std::iter::repeat_with(|| openat2(&root, &relative, how)).take(ATTEMPTS_MAX as usize);
    match attempts.find(|opened| !matches!(opened, Err(Errno::EAGAIN))).unwrap_or(Err(Errno::EAGAIN)) {
        Ok(opened) => Ok(opened),
        Err(Errno::EXDEV) => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "it leads outside the volume: make it a directory or file in the volume, or a relative link to one",
        )),
        Err(errno) => Err(io::Error::new(io::Error::from(errno).kind(), errno.desc().to_lowercase())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn links_are_followed_only_inside_the_root() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        symlink("a/b", root.join("inside")).unwrap();
        symlink(directory.path(), root.join("absolute")).unwrap();
        symlink("../..", root.join("a/up")).unwrap();
        let kind = |path: &str| open_subpath(&root, Path::new(path)).map(drop).map_err(|error| error.kind());
        for inside in ["", "a", "/a/b", "inside", "a/b/.."] {
            assert_eq!(kind(inside), Ok(()), "{inside}");
        }
        for outside in ["..", "absolute", "absolute/root", "a/up", "a/up/root/a"] {
            assert_eq!(kind(outside), Err(io::ErrorKind::PermissionDenied), "{outside}");
        }
        assert_eq!(kind("missing"), Err(io::ErrorKind::NotFound));
    }
}
