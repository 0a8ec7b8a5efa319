//! Short-lived overlayfs mounts through which the engine itself accesses the files of an image or container.

use crate::detached_mounts::proc_fd_path;
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use skep_model::shim_protocol::OverlayMount;
use skep_model::{Error, Result};
use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The `statfs` magic number of overlayfs.
const OVERLAYFS_MAGIC: i64 = 0x794c_7630;
/// Maximum length of mount options. The kernel accepts one page.
const OPTIONS_BYTES_MAX: usize = 4095;

/// A detached mount of a root file system, which exists only as long as this value.
#[derive(Debug)]
pub struct DetachedMount {
    // Keeps the mount alive: closing the last descriptor of a detached mount destroys it.
    _root: OwnedFd,
    path: PathBuf,
}

impl DetachedMount {
    /// Returns a path to the mount's root, valid in this process until `self` is dropped.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Mounts layers (topmost first) read-only. `at` must be an empty directory. Blocking.
///
/// # Errors
/// There are no layers, or the mount fails.
pub fn mount_layers(lower: &[PathBuf], at: &Path) -> Result<DetachedMount> {
    match lower {
        [] => Err(Error::internal("no layers to mount")),
        // Overlayfs needs at least two layers; a single one can be used directly.
        [only] => open_mount_root(only),
        _ => mount_detached(lower, None, at),
    }
}

/// Mounts a writable overlay. `at` must be an empty directory. Blocking.
pub fn mount_overlay(overlay: &OverlayMount, at: &Path) -> Result<DetachedMount> {
    reject_dir_on_overlayfs(&overlay.upper)?;
    mount_detached(&overlay.lower, Some((&overlay.upper, &overlay.work)), at)
}

/// The options of an overlay mount.
pub struct OverlayOptions {
    pub options: CString,
    /// Descriptors that the options refer to, which must stay open until the mount is made.
    _layers: Vec<OwnedFd>,
}

impl OverlayOptions {
    /// Builds the options for layers (topmost first), with an optional upper directory and its work directory.
    pub fn new(lower: &[PathBuf], upper: Option<(&Path, &Path)>) -> Result<Self> {
        let mut more = String::new();
        if let Some((upper, work)) = upper {
            more = format!(",upperdir={},workdir={}", escape_path(upper)?, escape_path(work)?);
        }
        let mut layers = Vec::new();
        let mut options =
            format_overlay_options(lower.iter().map(|path| escape_path(path)).collect::<Result<Vec<_>>>()?, &more);
        if options.len() > OPTIONS_BYTES_MAX {
            // With many layers, use the shorter `/proc/self/fd` paths.
            layers = lower.iter().map(|path| open_path_fd(path)).collect::<Result<_>>()?;
            options = self::format_overlay_options(
                layers.iter().map(|fd| proc_fd_path(fd).display().to_string()).collect(),
                &more,
            );
        }
        if options.len() > OPTIONS_BYTES_MAX {
            return Err(Error::invalid(format!("{} layers are more than can be mounted", lower.len())));
        }
        let options = CString::new(options).map_err(|_| Error::invalid("a path contains a zero byte"))?;
        Ok(Self { options, _layers: layers })
    }
}

/// Mounts an overlay on `at` and detaches it immediately. The returned descriptor keeps it alive.
fn mount_detached(lower: &[PathBuf], upper: Option<(&Path, &Path)>, at: &Path) -> Result<DetachedMount> {
    let stack = OverlayOptions::new(lower, upper)?;
    let refused = |e: Errno| path_error("mounting overlayfs on", at, &e.into());
    rustix::mount::mount("overlay", at, "overlay", MountFlags::empty(), stack.options.as_c_str()).map_err(refused)?;
    let mounted = open_mount_root(at);
    unmount_lazily(at)?;
    mounted
}

/// Formats the overlayfs mount options. They include `redirect_dir=off`, so that a renamed directory is copied and the
/// upper directory can be stored as a self-contained layer.
fn format_overlay_options(lower: Vec<String>, more: &str) -> String {
    format!("lowerdir={}{more},redirect_dir=off,metacopy=off,index=off", lower.join(":"))
}

/// Lazily unmounts `at`. Succeeds if nothing is mounted there.
pub fn unmount_lazily(at: &Path) -> Result<()> {
    match rustix::mount::unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(e) => Err(path_error("unmounting", at, &e.into())),
    }
}

fn open_mount_root(path: &Path) -> Result<DetachedMount> {
    let root = open_path_fd(path)?;
    let path = proc_fd_path(&root);
    Ok(DetachedMount { _root: root, path })
}

fn open_path_fd(path: &Path) -> Result<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .map_err(|e| path_error("opening", path, &e.into()))
}

/// Escapes the commas and colons in a path, which would otherwise separate options and layers.
fn escape_path(path: &Path) -> Result<String> {
    let text = std::str::from_utf8(path.as_os_str().as_bytes())
        .map_err(|_| Error::invalid(format!("{} is not valid text", path.display())))?;
    Ok(text.replace('\\', "\\\\").replace(',', "\\,").replace(':', "\\:"))
}

/// Fails if `directory` is on overlayfs, which cannot hold the upper layer of another overlay.
pub fn reject_dir_on_overlayfs(directory: &Path) -> Result<()> {
    let stat = rustix::fs::statfs(directory).map_err(|e| path_error("looking at", directory, &e.into()))?;
    if stat.f_type == OVERLAYFS_MAGIC {
        return Err(Error::internal(format!(
            "{} is on overlayfs, which cannot hold the writable layers of containers: \
             put the data root on another file system, such as ext4, xfs or tmpfs",
            directory.display()
        )));
    }
    Ok(())
}

/// Describes a failed operation on `path`. `what` is a phrase such as "opening".
pub fn path_error(what: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::internal(format!("{what} {}: {error}", path.display()))
}
