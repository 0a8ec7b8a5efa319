//! Remounts the daemon's API socket in running containers. This is needed after a daemon restart, because a bind mount
//! still refers to the old daemon's socket file, on which nothing listens.

use super::ContainerLifecycle;
use crate::container::shim_client;
use crate::sys::socket_remount::{ContainerMountNamespace, replace_socket_mount};
use futures_util::future::join_all;
use skep_fs::dedicated_thread;
use skep_model::Result;
use skep_model::container::{ContainerInfo, MountKind};
use skep_os::lock_ignoring_poison;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout for remounting the daemon's API socket in a container. Remounting also inspects the sources of the
/// container's other bind mounts, which can hang if one is on an unresponsive remote host.
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

impl ContainerLifecycle {
    /// Remounts the daemon's API `sockets` in each running container that bind-mounts one of them, even if the mount
    /// names the socket by a different path.
    pub(crate) async fn remount_api_sockets(&self, sockets: &[PathBuf]) {
        *lock_ignoring_poison(&self.api_socket) = sockets.first().cloned();
        let has_binds = |info: &ContainerInfo| info.mounts.iter().any(|point| point.kind == MountKind::Bind);
        let running =
            self.registry.list_container_infos().into_iter().filter(|info| info.state.pid != 0 && has_binds(info));
        join_all(running.map(|info| async move {
            let run_dir = self.paths.container_run_dir(&info.id);
            let sockets = sockets.to_vec();
            let container = info.clone();
            let work = move || remount_sockets_in_container(&container, &run_dir, &sockets);
            if let Err(error) = dedicated_thread::run_with_timeout(REMOUNT_TIMEOUT, "mount", work).await.flatten() {
                tracing::warn!(
                    container = info.name,
                    %error,
                    "cannot renew mounts of the API socket in a container: restart it if it uses the socket"
                );
            }
        }))
        .await;
    }
}

fn remount_sockets_in_container(info: &ContainerInfo, run_dir: &Path, sockets: &[PathBuf]) -> Result<()> {
    let inode = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    for point in info.mounts.iter().filter(|point| point.kind == MountKind::Bind) {
        let Some(source) = inode(Path::new(&point.source)) else { continue };
        let Some(socket) = sockets.iter().find(|socket| inode(socket) == Some(source)) else { continue };
        // Opened before the root, whose opening confirms that the pid is still the container's.
        let namespace = std::fs::File::open(format!("/proc/{}/ns/mnt", info.state.pid))?;
        let inside = ContainerMountNamespace {
            mount_namespace: namespace.as_fd(),
            root: &shim_client::open_container_root_dir(run_dir, info)?,
        };
        if replace_socket_mount(&inside, socket, &point.destination, !point.rw)? {
            tracing::info!(container = info.name, at = point.destination, "mounted the new API socket in a container");
        }
    }
    Ok(())
}
