//! A container's root file system: an overlay of its writable layer on the image's layers.

use crate::config::EngineConfig;
use crate::container::user::{self, ProcessUser};
use crate::container::{image_mounts, shim_client, spec};
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use skep_fs::detached_mounts::RootfsHandle;
use skep_image::ImageStore;
use skep_model::Result;
use skep_model::container::{ContainerInfo, MountKind};
use skep_model::shim_protocol::{ImageMount, OverlayMount};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const PASSWD_BYTES_MAX: u64 = 16 << 20;

/// Finds the overlayfs layers of containers and opens their root file systems.
pub(crate) struct ContainerRootfsProvider {
    images: ImageStore,
    config: Arc<EngineConfig>,
    paths: Arc<EnginePaths>,
}

impl ContainerRootfsProvider {
    pub(crate) fn new(shared: &SharedEngineContext, images: ImageStore) -> Self {
        Self { images, config: shared.config.clone(), paths: shared.paths.clone() }
    }

    /// Returns the directories that make up a container's overlayfs. The lower layers are looked up in the image store,
    /// because the paths in `info` are only for display.
    pub(super) fn overlay_dirs(&self, info: &ContainerInfo) -> Result<OverlayMount> {
        let mut lower = self.images.layer_dirs(&info.image_id)?;
        let overlay = self.paths.overlay_dir(&info.id);
        lower.push(ensure_dockerenv_layer(&self.config.data_root)?);
        Ok(OverlayMount { lower, upper: overlay.join("diff"), work: overlay.join("work") })
    }

    /// Opens the container's file system: the live root if it is running, otherwise its overlay.
    pub(super) fn open_rootfs(&self, info: &ContainerInfo) -> Result<RootfsHandle> {
        if let Some(tree) = self.open_running_rootfs(info)? {
            return Ok(tree);
        }
        let overlay = self.overlay_dirs(info)?;
        Ok(RootfsHandle::mount_writable_overlay(&overlay.lower, &overlay.upper, &overlay.work)?)
    }

    /// Opens the root directory of a container's main process. Returns `None` if the container is not running.
    pub(super) fn open_running_rootfs(&self, info: &ContainerInfo) -> Result<Option<RootfsHandle>> {
        let runs = info.state.status.is_running() && info.state.pid != 0;
        runs.then(|| shim_client::open_container_root_dir(&self.paths.container_run_dir(&info.id), info)).transpose()
    }

    /// Returns the owner for `cp --archive`: the container's user, if it has one.
    pub(super) fn owner_for_copied_files(&self, info: &ContainerInfo) -> Result<Option<(u32, u32)>> {
        if info.config.user.is_empty() {
            return Ok(None);
        }
        self.resolve_container_user(info).map(|user| Some((user.uid, user.gid)))
    }

    pub(super) fn resolve_container_user(&self, info: &ContainerInfo) -> Result<ProcessUser> {
        let tree = self.open_readonly(info)?;
        let passwd = tree.read_passwd_or_group_file(&info.id.0, "etc/passwd");
        let group = tree.read_passwd_or_group_file(&info.id.0, "etc/group");
        let mut user = user::resolve_user(&info.config.user, &info.host.group_add, &passwd, &group)?;
        if let Some(passwd) = read_mounted_passwd(info) {
            user.home = user::resolve_user(&user.uid.to_string(), &[], &passwd, "")?.home;
        }
        Ok(user)
    }

    /// Returns, for each tmpfs without an explicit mode, the mode of the image directory that it is mounted over.
    pub(super) fn tmpfs_mount_point_modes(&self, info: &ContainerInfo) -> Result<BTreeMap<String, u32>> {
        let mut wanted = spec::tmpfs_targets_without_mode(info).peekable();
        if wanted.peek().is_none() {
            return Ok(BTreeMap::new());
        }
        let tree = self.open_readonly(info)?;
        let mode = |target: &str| {
            let directory = tree.open_in_root(target, rustix::fs::OFlags::PATH | rustix::fs::OFlags::DIRECTORY).ok()?;
            Some((target.to_owned(), rustix::fs::fstat(directory).ok()?.st_mode & 0o7777))
        };
        Ok(wanted.filter_map(mode).collect())
    }

    /// Opens a container's own layers for reading, without its mounts.
    pub(super) fn open_readonly(&self, info: &ContainerInfo) -> Result<RootfsHandle> {
        let overlay = self.overlay_dirs(info)?;
        Ok(RootfsHandle::mount_layers(&[vec![overlay.upper], overlay.lower].concat())?)
    }

    /// Prepares the container's image mounts (`type=image`).
    pub(super) fn prepare_image_mounts(&self, info: &ContainerInfo) -> Result<Vec<ImageMount>> {
        image_mounts::prepare_image_mounts(&self.images, info, &self.paths.container_run_dir(&info.id))
    }
}

/// Returns the directory that is used as the bottom overlayfs layer of every container, creating it if needed. It
/// provides `/.dockerenv` and `/etc/mtab`, which programs expect in a container.
fn ensure_dockerenv_layer(data_root: &Path) -> Result<PathBuf> {
    let layer = data_root.join("base-layer");
    let mark = layer.join(".dockerenv");
    let mounts = layer.join("etc/mtab");
    if mark.exists() && mounts.is_symlink() {
        return Ok(layer);
    }
    std::fs::create_dir_all(layer.join("etc"))?;
    for directory in [&layer, &layer.join("etc")] {
        std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o755))?;
    }
    match std::os::unix::fs::symlink("/proc/mounts", &mounts) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error.into()),
        _ => {}
    }
    std::fs::write(&mark, "")?;
    std::fs::set_permissions(&mark, std::fs::Permissions::from_mode(0o755))?;
    Ok(layer)
}

/// People mount the host's accounts to give their own user a name and a home.
fn read_mounted_passwd(info: &ContainerInfo) -> Option<String> {
    let mount = info.mounts.iter().find(|mount| mount.kind == MountKind::Bind && mount.destination == "/etc/passwd")?;
    // The start itself reports a source that cannot be mounted.
    std::fs::metadata(&mount.source)
        .ok()
        .filter(|file| file.is_file() && (1..=PASSWD_BYTES_MAX).contains(&file.len()))?;
    std::fs::read_to_string(&mount.source).ok()
}
