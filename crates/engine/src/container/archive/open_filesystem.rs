//! Opens the file system of a running or stopped container for `docker cp`, with its mounts, as the container's
//! processes see it.

use crate::container::index::{Container, LockedContainerState};
use crate::container::volume_subpaths::{VolumeMountSource, VolumeSubpathMounts};
use crate::container::{ContainerFileOperations, mount_sources, shim_client};
use crate::sys::stopped_container_rootfs::{self, BindMount};
use crate::volume::VolumeManager;
use skep_fs::dedicated_thread;
use skep_fs::detached_mounts::RootfsHandle;
use skep_model::container::{BindRecursion, ContainerInfo, MountKind};
use skep_model::shim_protocol::UserNamespaceIdRange;
use skep_model::{Error, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// How long to wait for a stopped container's shim process to exit, because it keeps the root file system mounted until
/// then.
const PREVIOUS_SHIM_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for mounting, since a source may be on an unresponsive remote host.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// A container's file system, including its mounts.
pub(crate) struct OpenContainerFilesystem {
    pub(crate) tree: RootfsHandle,
    /// The user namespace range, if file owners must be translated between host and container IDs.
    pub(crate) users: Option<UserNamespaceIdRange>,
    /// The container's lock, held so that the container cannot start while its files are open. Starting it would mount
    /// the writable layer a second time, and the two mounts would not see each other's changes.
    _lock: Option<OwnedMutexGuard<LockedContainerState>>,
}

impl ContainerFileOperations {
    /// Opens a container's file system, including its volume and bind mounts.
    ///
    /// If the source of a mount is missing, that mount is skipped for reading. For writing (`to_write`) it is an error,
    /// because files written below the mount point would be hidden once the mount works again.
    pub(super) async fn open_filesystem(
        &self,
        container: &Container,
        to_write: bool,
    ) -> Result<OpenContainerFilesystem> {
        let users = self.config.defaults.userns_remap_id_range(&container.info().host);
        if let Some(tree) = self.overlays.open_running_rootfs(&container.info())? {
            return Ok(OpenContainerFilesystem { tree, users, _lock: None });
        }
        let owned = container.lock().await;
        let info = container.info();
        if let Some(tree) = self.overlays.open_running_rootfs(&info)? {
            return Ok(OpenContainerFilesystem { tree, users, _lock: None });
        }
        if let Some((pid, ticks)) = owned.last_shim {
            // A shim that is stuck must not block the request for ever.
            let _ = tokio::time::timeout(PREVIOUS_SHIM_TIMEOUT, shim_client::wait_for_pid_exit(pid, ticks)).await;
        }
        self.volumes.mount_container_volumes(&info).await?;
        let tree = self.mount_stopped_container(&info, to_write).await;
        // The mounts stay usable: the kernel releases them when the last descriptor is closed.
        self.volumes.release_container_volumes(&info).await;
        Ok(OpenContainerFilesystem { tree: tree?, users: None, _lock: Some(owned) })
    }

    async fn mount_stopped_container(&self, info: &ContainerInfo, to_write: bool) -> Result<RootfsHandle> {
        if to_write {
            let subpaths = VolumeSubpathMounts::for_container(&self.volumes, info, Path::new("")).await?;
            mount_sources::check_mount_sources_exist(&info.mounts, &subpaths).await?;
        }
        let overlay = self.overlays.overlay_dirs(info)?;
        let readonly_root = info.host.readonly_rootfs;
        let binds = container_bind_mounts(&self.volumes, info)?;
        let mount = move || {
            // Skip missing sources: files such as `/etc/hosts` are created at the first start.
            let there = binds.into_iter().filter(|bind| bind.open_source().is_ok()).collect();
            stopped_container_rootfs::mount_rootfs(&overlay, readonly_root, there)
        };
        let mounted = dedicated_thread::run_with_timeout(MOUNT_TIMEOUT, "mount", mount).await?;
        mounted.map_err(|error| Error::from(error).context(format!("show the files of container {}", info.name)))
    }
}

/// Returns the mounts that the container would get if it were started. Image mounts are left out, and so are tmpfs
/// mounts, which start empty.
fn container_bind_mounts(volumes: &VolumeManager, info: &ContainerInfo) -> Result<Vec<BindMount>> {
    let mut binds = Vec::new();
    for point in info.mounts.iter().filter(|point| point.kind.has_host_path()) {
        let (source, subpath) = if point.kind == MountKind::Volume {
            VolumeMountSource::from_mount_point(volumes, info, point).map(|source| (source.root, source.subpath))?
        } else {
            (PathBuf::from(&point.source), PathBuf::new())
        };
        binds.push(BindMount {
            source,
            subpath,
            target: point.destination.clone(),
            readonly: !point.rw,
            reach: point.reach,
        });
    }
    let own = [
        (&info.resolv_conf_path, "/etc/resolv.conf"),
        (&info.hostname_path, "/etc/hostname"),
        (&info.hosts_path, "/etc/hosts"),
    ];
    for (source, target) in own {
        if binds.iter().all(|bind| bind.target != target) {
            let readonly = info.host.readonly_rootfs;
            let source = source.into();
            let target = target.into();
            binds.push(BindMount { source, subpath: PathBuf::new(), target, readonly, reach: BindRecursion::Whole });
        }
    }
    Ok(binds)
}
