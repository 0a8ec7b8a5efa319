//! Writable root file systems on top of image layers: the directories that the shim mounts as overlayfs, and the
//! engine's own short-lived mounts for `cp`, `diff` and build steps.
//!
//! Layout below `<data root>/overlay/<container id>`: `diff/` (upper), `work/`, `merged/`.

mod changes;
pub(crate) mod mount_points;

pub(crate) use changes::list_changes;
pub use changes::{FileChange, FileChangeKind};

use skep_fs::overlay_mount::{self, path_error, reject_dir_on_overlayfs};
use skep_image::dir_walk::{self, total_file_size};
use skep_model::shim_protocol::OverlayMount;
use skep_model::{Error, Result};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The paths of one container's writable layer. Constructing this does no I/O.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayDirs {
    /// The container's writable layer.
    pub upper: PathBuf,
    /// The overlayfs work directory.
    pub work: PathBuf,
    /// The mount point that the engine uses when it briefly mounts the container's overlayfs to access the files. The
    /// directory is empty at all other times.
    pub merged: PathBuf,
}

impl OverlayDirs {
    /// Returns a container's overlay paths, whether or not they exist.
    pub fn for_container(data_root: &Path, container_id: &str) -> Self {
        let base = container_overlay_dir(data_root, container_id);
        Self { upper: base.join("diff"), work: base.join("work"), merged: base.join("merged") }
    }

    /// Creates a container's overlay directories. Blocking.
    ///
    /// # Errors
    /// They already exist, or the data root is on overlayfs, which cannot hold another overlay's upper layer.
    pub fn create(data_root: &Path, container_id: &str) -> Result<Self> {
        let rootfs = Self::for_container(data_root, container_id);
        let base = container_overlay_dir(data_root, container_id);
        let make = |path: &Path, mode: u32| {
            std::fs::DirBuilder::new().mode(mode).create(path).map_err(|e| path_error("making", path, &e))
        };
        let all = base.parent().unwrap_or(data_root);
        std::fs::create_dir_all(all).map_err(|e| path_error("making", all, &e))?;
        reject_dir_on_overlayfs(all)?;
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
        overlay_mount::unmount_lazily(&Self::for_container(data_root, container_id).merged)?;
        dir_walk::remove_path_recursively(&container_overlay_dir(data_root, container_id)).map_err(Error::from)
    }

    /// Returns the overlay for the shim to mount. `lower` lists the layers topmost first.
    pub fn to_overlay_mount(&self, lower: Vec<PathBuf>) -> OverlayMount {
        OverlayMount { lower, upper: self.upper.clone(), work: self.work.clone() }
    }

    /// Runs `work` with the path of the mounted root file system. The mount is invisible to others and ends with this
    /// call, even if the process dies.
    ///
    /// Do not use this for a running container, whose own mount holds the upper directory; use `/proc/<pid>/root`
    /// instead. Blocking.
    pub fn with_mounted_rootfs<T>(&self, lower: &[PathBuf], work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let mounted = overlay_mount::mount_overlay(&self.to_overlay_mount(lower.to_vec()), &self.merged)?;
        work(mounted.path())
    }

    /// Returns the total size of the files in the writable layer. Blocking.
    pub fn writable_layer_size(&self) -> Result<u64> {
        total_file_size(&self.upper)
    }
}

fn container_overlay_dir(data_root: &Path, container_id: &str) -> PathBuf {
    data_root.join("overlay").join(container_id)
}

#[cfg(test)]
mod tests;
