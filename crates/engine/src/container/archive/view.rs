//! A container's files as its processes see them, running or not: for `cp`.

use crate::container::registry::{Container, Owned};
use crate::container::subpaths::{Subpaths, VolumeSource};
use crate::container::{Archives, shim, sources};
use crate::own_thread;
use crate::sys::mounts::Tree;
use crate::sys::stopped::{self, Bind};
use crate::volume::Volumes;
use skep_model::container::{BindReach, ContainerInfo, MountKind};
use skep_model::shim::UserRange;
use skep_model::{Error, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// How long the shim of the last run may take to let go of the root filesystem.
const LAST_SHIM_MAX: Duration = Duration::from_secs(10);
/// A source may be on a machine that does not answer.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// A container's files, with all that is mounted there.
pub(crate) struct View {
    pub(crate) tree: Tree,
    /// Set where owners are seen from outside of the container's users.
    pub(crate) users: Option<UserRange>,
    /// Two mounts of one writable layer would not see each other's changes: a start waits.
    _turn: Option<OwnedMutexGuard<Owned>>,
}

impl Archives {
    /// `to_write`: a mount whose source is gone is an error, as what was written there would vanish
    /// below it. Who only reads gets the rest.
    pub(super) async fn view(&self, container: &Container, to_write: bool) -> Result<View> {
        let users = self.config.defaults.user_range(&container.info().host);
        if let Some(tree) = self.overlays.running_tree(&container.info())? {
            return Ok(View { tree, users, _turn: None });
        }
        let owned = container.lock().await;
        let info = container.info();
        if let Some(tree) = self.overlays.running_tree(&info)? {
            return Ok(View { tree, users, _turn: None });
        }
        if let Some((pid, ticks)) = owned.last_shim {
            let _ = tokio::time::timeout(LAST_SHIM_MAX, shim::wait_gone(pid, ticks)).await;
        }
        self.volumes.acquire_all(&info).await?;
        let tree = self.stopped_tree(&info, to_write).await;
        // What was mounted stays usable: the kernel unmounts it with the last who has it open.
        self.volumes.release_all(&info).await;
        Ok(View { tree: tree?, users: None, _turn: Some(owned) })
    }

    async fn stopped_tree(&self, info: &ContainerInfo, to_write: bool) -> Result<Tree> {
        if to_write {
            let subpaths = Subpaths::of(&self.volumes, info, Path::new("")).await?;
            sources::check(&info.mounts, &subpaths).await?;
        }
        let overlay = self.overlays.overlay_of(info)?;
        let readonly_root = info.host.readonly_rootfs;
        let binds = binds(&self.volumes, info)?;
        let mount = move || {
            // Its own files come with the first start.
            let there = binds.into_iter().filter(|bind| bind.open().is_ok()).collect();
            stopped::tree(&overlay, readonly_root, there)
        };
        let mounted = own_thread::within(MOUNT_TIMEOUT, "mount", mount).await?;
        mounted.map_err(|error| Error::from(error).context(format!("show the files of container {}", info.name)))
    }
}

/// Returns the mounts that a start would make, except tmpfs, which starts empty, and images.
fn binds(volumes: &Volumes, info: &ContainerInfo) -> Result<Vec<Bind>> {
    let mut binds = Vec::new();
    for point in info.mounts.iter().filter(|point| point.kind.has_path()) {
        let (source, subpath) = if point.kind == MountKind::Volume {
            VolumeSource::of(volumes, info, point).map(|source| (source.root, source.subpath))?
        } else {
            (PathBuf::from(&point.source), PathBuf::new())
        };
        binds.push(Bind {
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
            let (source, target) = (source.into(), target.into());
            binds.push(Bind { source, subpath: PathBuf::new(), target, readonly, reach: BindReach::Whole });
        }
    }
    Ok(binds)
}
