//! Overlayfs mounts for kernels before 6.5, on which all mount options must fit into one page and a mount point is
//! required. A temporary thread mounts the overlay in a private mount namespace and returns a descriptor of it, which
//! stays valid after the thread and its namespace are gone.
#![allow(unsafe_code)]

use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, mount_change};
use rustix::thread::UnshareFlags;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The mounting thread's stack size, small because it only makes a few system calls.
const STACK_BYTES: usize = 128 * 1024;

/// Mounts image layers (topmost first) and returns the root. The mount is read-only unless `writable` gives an upper
/// and a work directory.
///
/// # Errors
/// The mount fails.
pub(crate) fn mount_overlay_on_thread(lower: &[PathBuf], writable: Option<(&Path, &Path)>) -> io::Result<OwnedFd> {
    let first = lower.first().ok_or(io::ErrorKind::NotFound)?;
    std::thread::scope(|scope| {
        let work = || {
            unshare_mount_namespace()?;
            mount_in_current_namespace(first, lower, writable)
        };
        let thread = std::thread::Builder::new().name("overlay".into()).stack_size(STACK_BYTES);
        thread.spawn_scoped(scope, work)?.join().unwrap_or_else(|_| Err(io::Error::other("a mounting thread panicked")))
    })
}

/// Gives the calling thread a private mount namespace, root and working directory. The change is permanent, so the
/// thread must not be reused for other work.
pub fn unshare_mount_namespace() -> io::Result<()> {
    // SAFETY: the descriptor table is not unshared, so all descriptors stay valid.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS)? };
    Ok(mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?)
}

/// Mounts an overlay on `at` in the calling thread's private namespace. Changes the thread's working directory.
pub fn mount_in_current_namespace(
    at: &Path,
    lower: &[PathBuf],
    writable: Option<(&Path, &Path)>,
) -> io::Result<OwnedFd> {
    let mut kept_open = Vec::new();
    // Keep the options short by naming layers by descriptor number, relative to `/proc/self/fd`.
    let mut name = |path: &Path| -> io::Result<String> {
        let fd = open_directory(path)?;
        let text = fd.as_raw_fd().to_string();
        kept_open.push(fd);
        Ok(text)
    };
    let layers = lower.iter().map(|path| name(path)).collect::<io::Result<Vec<_>>>()?;
    let mut options = format!("lowerdir={},index=off,redirect_dir=off", layers.join(":"));
    if let Some((upper, work)) = writable {
        options.push_str(&format!(",upperdir={},workdir={}", name(upper)?, name(work)?));
    }
    let options = CString::new(options)?;
    rustix::process::chdir("/proc/self/fd")?;
    let flags = if writable.is_some() { MountFlags::empty() } else { MountFlags::RDONLY };
    rustix::mount::mount("overlay", at, "overlay", flags, options.as_c_str())?;
    open_directory(at)
}

fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn layers_are_seen_through_the_descriptor_and_nowhere_else() {
        assert!(rustix::process::geteuid().is_root(), "this test mounts an overlay: run it as root");
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        for name in ["a", "b", "upper", "work"] {
            fs::create_dir(at(name)).unwrap();
        }
        fs::write(at("a/top"), "top").unwrap();
        fs::write(at("b/base"), "base").unwrap();
        let layers = [at("a"), at("b")];
        let read =
            |root: &OwnedFd, name: &str| fs::read_to_string(format!("/proc/self/fd/{}/{name}", root.as_raw_fd()));
        let root = mount_overlay_on_thread(&layers, None).unwrap();
        assert_eq!((read(&root, "top").unwrap(), read(&root, "base").unwrap()), ("top".into(), "base".into()));
        assert!(!at("a/base").exists(), "the mount is in nobody's view");
        let root = mount_overlay_on_thread(&layers, Some((&at("upper"), &at("work")))).unwrap();
        fs::write(format!("/proc/self/fd/{}/new", root.as_raw_fd()), "new").unwrap();
        assert_eq!(fs::read_to_string(at("upper/new")).unwrap(), "new");
    }
}
