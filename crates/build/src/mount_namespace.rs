//! Runs file operations inside an image's file system, in a private mount namespace.
//!
//! The work runs on a short-lived thread. Its mounts are invisible to other threads and processes and disappear with
//! it, even if the daemon is killed. The thread can `chroot` into the image so that symlinks cannot escape.

use super::error::{BuildError, BuildResult};
use nix::sched::{CloneFlags, unshare};
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use skep_fs::overlay_mount::OverlayOptions;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tokio::sync::oneshot;

/// Mode of the root directory of an image without layers.
const ROOT_MODE: u32 = 0o755;

/// A thread's private mount namespace, in which image layers can be mounted and entered.
#[derive(Debug, Default)]
pub(crate) struct MountNamespace {
    is_private: bool,
    /// The thread's original root directory, saved by [`MountNamespace::enter_chroot`].
    outside: Option<OwnedFd>,
    mounts: Vec<PathBuf>,
}

/// Runs `work` on a new thread with a private mount namespace, then unmounts whatever `work` mounted.
pub(crate) async fn run_in_mount_namespace<T: Send + 'static>(
    work: impl FnOnce(&mut MountNamespace) -> BuildResult<T> + Send + 'static,
) -> BuildResult<T> {
    let (done, result) = oneshot::channel();
    // The thread exits when the work is done and sends the result over the channel.
    std::thread::Builder::new()
        .name("build-files".into())
        .spawn(move || {
            let mut space = MountNamespace::default();
            let result = work(&mut space);
            space.leave_chroot_and_unmount();
            // Fails only if the build was cancelled and no longer waits.
            let _ = done.send(result);
        })
        .map_err(BuildError::wrap_io_error("start a thread for build files"))?;
    result.await.map_err(|_| BuildError::Io {
        doing: "work on build files".into(),
        source: std::io::Error::other("the thread panicked"),
    })?
}

impl MountNamespace {
    /// Mounts the layers (topmost first) read-only and returns their root. `at` is an empty directory.
    pub(crate) fn mount_read_only(&mut self, layers: &[PathBuf], at: &Path) -> BuildResult<PathBuf> {
        match layers {
            [] => Ok(at.to_owned()),
            [only] => Ok(only.clone()),
            _ => {
                self.mount_overlay(layers, None, at, MountFlags::RDONLY)?;
                Ok(at.to_owned())
            }
        }
    }

    /// Mounts an overlayfs of `layers` on `at`, with the given `upper` and `work` directories, and returns the path of
    /// its root. If there are no layers, returns `upper` itself.
    pub(crate) fn mount_writable(
        &mut self,
        layers: &[PathBuf],
        upper: &Path,
        work: &Path,
        at: &Path,
    ) -> BuildResult<PathBuf> {
        copy_root_dir_attributes(upper, layers.first().map(PathBuf::as_path))?;
        if layers.is_empty() {
            return Ok(upper.to_owned());
        }
        self.mount_overlay(layers, Some((upper, work)), at, MountFlags::empty())?;
        Ok(at.to_owned())
    }

    /// Changes this thread's root directory to `tree`.
    pub(crate) fn enter_chroot(&mut self, tree: &Path) -> BuildResult<()> {
        self.unshare_if_needed()?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let outside = rustix::fs::open("/", flags, Mode::empty())
            .map_err(BuildError::wrap_io_error("open the root directory"))?;
        rustix::process::chroot(tree).map_err(BuildError::wrap_io_error(format!("enter {}", tree.display())))?;
        self.outside = Some(outside);
        rustix::process::chdir("/").map_err(BuildError::wrap_io_error("enter the image's root directory"))
    }

    /// Restores the root directory that this thread had before [`MountNamespace::enter_chroot`].
    pub(crate) fn leave_chroot(&mut self) -> BuildResult<()> {
        let Some(outside) = self.outside.take() else { return Ok(()) };
        let left = rustix::process::fchdir(&outside).and_then(|()| rustix::process::chroot("."));
        left.map_err(BuildError::wrap_io_error("leave an image's tree"))
    }

    fn mount_overlay(
        &mut self,
        layers: &[PathBuf],
        upper: Option<(&Path, &Path)>,
        at: &Path,
        flags: MountFlags,
    ) -> BuildResult<()> {
        self.unshare_if_needed()?;
        let stack = OverlayOptions::new(layers, upper)?;
        let doing = format!("mount the layers of an image at {}", at.display());
        rustix::mount::mount("overlay", at, "overlay", flags, stack.options.as_c_str())
            .map_err(BuildError::wrap_io_error(doing))?;
        self.mounts.push(at.to_owned());
        Ok(())
    }

    fn unshare_if_needed(&mut self) -> BuildResult<()> {
        if self.is_private {
            return Ok(());
        }
        // `CLONE_FS` also gives this thread its own root and working directory.
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS)
            .map_err(|errno| BuildError::wrap_io_error("make a mount namespace")(std::io::Error::from(errno)))?;
        self.is_private = true;
        // Our mounts do not propagate out, but the host's unmounts propagate in, so no disk stays busy.
        rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
            .map_err(BuildError::wrap_io_error("make the mount namespace private"))
    }

    /// Leaves the chroot and removes this namespace's mounts. A failure is harmless, because the namespace disappears
    /// when the thread exits.
    fn leave_chroot_and_unmount(&mut self) {
        if let Err(error) = self.leave_chroot() {
            tracing::debug!(%error, "could not leave an image's tree");
        }
        for mount in self.mounts.drain(..).rev() {
            if let Err(error) = rustix::mount::unmount(&mount, UnmountFlags::DETACH) {
                tracing::debug!(%error, mount = %mount.display(), "could not unmount an image's tree");
            }
        }
    }
}

/// Gives `upper` the owner and mode of the top layer's root directory, because overlayfs takes the attributes of `/`
/// from the upper directory.
fn copy_root_dir_attributes(upper: &Path, top_layer: Option<&Path>) -> BuildResult<()> {
    let doing = || format!("prepare {}", upper.display());
    let below = top_layer.map(std::fs::metadata).transpose().map_err(BuildError::wrap_io_error(doing()))?;
    let mode = below.as_ref().map_or(ROOT_MODE, |below| below.mode() & 0o7777);
    if let Some(below) = &below {
        std::os::unix::fs::chown(upper, Some(below.uid()), Some(below.gid()))
            .map_err(BuildError::wrap_io_error(doing()))?;
    }
    std::fs::set_permissions(upper, Permissions::from_mode(mode)).map_err(BuildError::wrap_io_error(doing()))
}
