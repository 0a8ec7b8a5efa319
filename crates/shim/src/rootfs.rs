//! Mounts the container's root filesystem in the shim's own mount namespace.

use crate::error::ShimError;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use rustix::fs::{CWD, Mode, OFlags, open};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create, fsconfig_set_string,
    fsmount, fsopen, move_mount, open_tree,
};
use skep_model::shim_protocol::{ImageMount, OverlayMount, SubpathMount, supports_lowerdir_append};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Maximum length of a string mount option. The kernel accepts 256 bytes including the terminating NUL.
const OPTION_LENGTH_MAX: usize = 255;

/// Overlayfs options that keep the writable layer a plain file tree, so that `commit` can store it as an image layer.
/// For example, a renamed directory is copied instead of being recorded as a redirect to a lower layer.
const PLAIN_LAYER_OPTIONS: [(&str, &str); 2] = [("index", "off"), ("redirect_dir", "off")];

/// Enters a new mount namespace with slave propagation, so that the shim's mounts never appear on the host. The host's
/// mounts and unmounts still propagate in, so a shim never keeps an unmounted disk busy.
pub(crate) fn enter_mount_namespace() -> Result<(), ShimError> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)
        .map_err(ShimError::for_failed_step("unshare mount namespace"))?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
        .map_err(ShimError::for_failed_step("make mounts slaves"))
}

/// Clones the mounts that must stay shared with the host. Called before the shim leaves the host's mount namespace.
pub(crate) fn clone_shared_mounts(directories: &[PathBuf]) -> Result<Vec<(PathBuf, OwnedFd)>, ShimError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    let take = |path: &PathBuf| Ok((path.clone(), open_tree(CWD, path, flags)?));
    directories
        .iter()
        .map(take)
        .collect::<rustix::io::Result<_>>()
        .map_err(ShimError::for_failed_step("copy shared mount"))
}

/// Attaches the mounts from [`clone_shared_mounts`] at their original paths. They cover the slave mounts of the shim's
/// new namespace, so that propagation to the host works at these paths.
pub(crate) fn attach_shared_mounts(shared: &[(PathBuf, OwnedFd)]) -> Result<(), ShimError> {
    let put =
        |(path, tree): &(PathBuf, OwnedFd)| move_mount(tree, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    shared.iter().try_for_each(put).map_err(ShimError::for_failed_step("place shared mount"))
}

/// Mounts `overlay` on `target`, which must exist.
pub(crate) fn mount_overlay(overlay: &OverlayMount, target: &Path) -> Result<(), ShimError> {
    mount_layers(&overlay.lower, Some((&overlay.upper, &overlay.work)), target)
}

/// Mounts an image's layers at the path that the container's spec refers to.
pub(crate) fn mount_image(image: &ImageMount) -> Result<(), ShimError> {
    mount_layers(&image.lower, None, &image.target)
}

/// Mounts a volume subpath at the path that the container's spec refers to. Other containers can replace any component
/// of the subpath with a symlink, so it is resolved only once and the opened descriptor is mounted.
pub(crate) fn mount_volume_subpath(mount: &SubpathMount) -> Result<(), ShimError> {
    let attach = || -> std::io::Result<()> {
        let source = std::fs::File::from(skep_os::open_subpath(&mount.root, &mount.subpath)?);
        if source.metadata()?.is_dir() {
            std::fs::create_dir(&mount.target)?;
        } else {
            std::fs::File::create_new(&mount.target)?;
        }
        let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = open_tree(&source, "", clone | OpenTreeFlags::AT_RECURSIVE | OpenTreeFlags::AT_EMPTY_PATH)?;
        Ok(move_mount(&tree, "", CWD, &mount.target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    };
    attach().map_err(|source| ShimError::File { path: mount.root.join(&mount.subpath), source })
}

/// Mounts an overlayfs. `writable` holds its upper and work directories; without them the mount is read-only.
fn mount_layers(lower: &[PathBuf], writable: Option<(&Path, &Path)>, target: &Path) -> Result<(), ShimError> {
    let release = rustix::system::uname();
    if !supports_lowerdir_append(&release.release().to_string_lossy()) {
        return mount_overlay_with_legacy_api(lower, writable, target);
    }
    match mount_overlay_with_fsconfig(lower, writable, target) {
        // The kernel's version is recent, but it lacks the feature.
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS) => {
            mount_overlay_with_legacy_api(lower, writable, target)
        }
        other => other.map_err(ShimError::for_failed_step(mount_error_context(writable))),
    }
}

fn mount_error_context(writable: Option<(&Path, &Path)>) -> &'static str {
    if writable.is_some() { "mount root filesystem" } else { "mount an image" }
}

fn mount_overlay_with_fsconfig(
    lower: &[PathBuf],
    writable: Option<(&Path, &Path)>,
    target: &Path,
) -> rustix::io::Result<()> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let mut kept_open = Vec::new();
    let mut set = |key: &str, path: &Path| -> rustix::io::Result<()> {
        if path.as_os_str().len() <= OPTION_LENGTH_MAX {
            return fsconfig_set_string(&context, key, path);
        }
        let fd = open_directory(path)?;
        let result = fsconfig_set_string(&context, key, format!("/proc/self/fd/{}", fd.as_raw_fd()));
        kept_open.push(fd);
        result
    };
    for lower in lower {
        set("lowerdir+", lower)?;
    }
    if let Some((upper, work)) = writable {
        set("upperdir", upper)?;
        set("workdir", work)?;
    }
    for (key, value) in PLAIN_LAYER_OPTIONS {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let mounted = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    move_mount(&mounted, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
}

/// Mounts an overlayfs with mount(2). All options must fit in one page, so layers are named by descriptor numbers,
/// which are short.
fn mount_overlay_with_legacy_api(
    lower: &[PathBuf],
    writable: Option<(&Path, &Path)>,
    target: &Path,
) -> Result<(), ShimError> {
    let mut kept_open = Vec::new();
    let mut name = |path: &Path| -> rustix::io::Result<String> {
        let fd = open_directory(path)?;
        let text = fd.as_raw_fd().to_string();
        kept_open.push(fd);
        Ok(text)
    };
    let lower = lower
        .iter()
        .map(|path| name(path))
        .collect::<rustix::io::Result<Vec<_>>>()
        .map_err(ShimError::for_failed_step("open image layer"))?;
    let mut options = format!("lowerdir={}", lower.join(":"));
    if let Some((upper, work)) = writable {
        let upper = name(upper).map_err(ShimError::for_failed_step("open writable layer"))?;
        let work = name(work).map_err(ShimError::for_failed_step("open work directory"))?;
        options.push_str(&format!(",upperdir={upper},workdir={work}"));
    }
    for (key, value) in PLAIN_LAYER_OPTIONS {
        options.push_str(&format!(",{key}={value}"));
    }
    // Relative paths are resolved from the working directory.
    std::env::set_current_dir("/proc/self/fd").map_err(ShimError::for_failed_step("enter /proc/self/fd"))?;
    let mounted = mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()));
    std::env::set_current_dir("/").map_err(ShimError::for_failed_step("leave /proc/self/fd"))?;
    mounted.map_err(|errno: Errno| ShimError::System { step: mount_error_context(writable), source: errno.into() })
}

fn open_directory(path: &Path) -> rustix::io::Result<OwnedFd> {
    open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}
