//! Writable root file systems on top of image layers: the directories that the shim mounts as overlayfs, and the
//! engine's own short-lived mounts for `cp`, `diff` and build steps.
//!
//! Layout below `<data root>/overlay/<container id>`: `diff/` (upper), `work/`, `merged/`.

mod changes;
mod mount;
pub(crate) mod mount_points;

pub use changes::{Change, ChangeKind};
pub(crate) use mount::OverlayOptions;
pub use mount::{DetachedMount, mount_layers};

use crate::image::tree;
pub use crate::image::tree::size;
use skep_model::shim::OverlayMount;
use skep_model::{Error, Result};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The `statfs` magic number of overlayfs.
const OVERLAYFS_MAGIC: i64 = 0x794c_7630;

/// The paths of one container's writable layer. Constructing this does no I/O.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rootfs {
    /// The container's writable layer.
    pub upper: PathBuf,
    /// The overlayfs work directory.
    pub work: PathBuf,
    /// The directory on which the engine briefly mounts the overlay to access its files. It is empty at all other
    /// times.
    pub merged: PathBuf,
}

impl Rootfs {
    /// Returns a container's overlay paths, whether or not they exist.
    pub fn at(data_root: &Path, container_id: &str) -> Self {
        let base = container_overlay_dir(data_root, container_id);
        Self { upper: base.join("diff"), work: base.join("work"), merged: base.join("merged") }
    }

    /// Creates a container's overlay directories. Blocking.
    ///
    /// # Errors
    /// They already exist, or the data root is on overlayfs, which cannot hold another overlay's upper layer.
    pub fn create(data_root: &Path, container_id: &str) -> Result<Self> {
        let rootfs = Self::at(data_root, container_id);
        let base = container_overlay_dir(data_root, container_id);
        let make = |path: &Path, mode: u32| {
            std::fs::DirBuilder::new().mode(mode).create(path).map_err(|e| path_error("making", path, &e))
        };
        let all = base.parent().unwrap_or(data_root);
        std::fs::create_dir_all(all).map_err(|e| path_error("making", all, &e))?;
        refuse_overlay(all)?;
        make(&base, 0o710)?;
        make(&rootfs.upper, 0o755)?;
        // This is the container's root directory, so the daemon's umask must not restrict it.
        std::fs::set_permissions(&rootfs.upper, std::fs::Permissions::from_mode(0o755))
            .map_err(|e| path_error("setting the mode of", &rootfs.upper, &e))?;
        make(&rootfs.work, 0o700)?;
        make(&rootfs.merged, 0o700)?;
        Ok(rootfs)
    }

    /// Removes a container's overlay directories and any mount left by a crash. Succeeds if they are already gone.
    /// Blocking.
    pub fn remove(data_root: &Path, container_id: &str) -> Result<()> {
        mount::detach(&Self::at(data_root, container_id).merged)?;
        tree::remove_path(&container_overlay_dir(data_root, container_id)).map_err(Error::from)
    }

    /// Returns the overlay for the shim to mount. `lower` lists the layers topmost first.
    pub fn overlay(&self, lower: Vec<PathBuf>) -> OverlayMount {
        OverlayMount { lower, upper: self.upper.clone(), work: self.work.clone() }
    }

    /// Runs `work` with the path of the mounted root file system. The mount is invisible to others and ends with this
    /// call, even if the process dies.
    ///
    /// Do not use this for a running container, whose own mount holds the upper directory; use `/proc/<pid>/root`
    /// instead. Blocking.
    pub fn with_mounted<T>(&self, lower: &[PathBuf], work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let mounted = mount::mount_overlay(&self.overlay(lower.to_vec()), &self.merged)?;
        work(mounted.path())
    }

    /// Lists the differences from the layers below, sorted by path: `docker diff`. Blocking.
    pub fn changes(&self, lower: &[PathBuf]) -> Result<Vec<Change>> {
        changes::changes(&self.upper, lower).map_err(Error::from)
    }

    /// Returns the total size of the files in the writable layer. Blocking.
    pub fn size(&self) -> Result<u64> {
        size(&self.upper)
    }
}

fn container_overlay_dir(data_root: &Path, container_id: &str) -> PathBuf {
    data_root.join("overlay").join(container_id)
}

fn refuse_overlay(directory: &Path) -> Result<()> {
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

fn path_error(what: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::internal(format!("{what} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
