//! `rm`: nothing of a container remains.

use super::Containers;
use crate::container::RemoveOptions;
use crate::container::launcher::clear_run_dir;
use crate::container::registry::Container;
use crate::folders::delete_tree;
use skep_model::container::{ContainerInfo, ContainerStatus, MountKind};
use skep_model::{Error, Result};
use std::path::Path;
use std::sync::Arc;

/// Attempts of a forced removal, which may race with restarts.
const FORCE_TRIES: usize = 5;

impl Containers {
    pub(crate) async fn remove(self: &Arc<Self>, name: &str, options: RemoveOptions) -> Result<()> {
        let container = self.registry.find_any(name)?;
        let info = container.info();
        if info.unreadable.is_some() {
            return self.remove_unreadable(&container, options).await;
        }
        if info.state.status.is_running() && !options.force {
            let hint = match info.state.status {
                ContainerStatus::Paused => {
                    "a paused container {id}. Unpause and then stop the container before attempting removal or force remove"
                }
                ContainerStatus::Restarting => {
                    "a restarting container {id}. Stop the container before attempting removal or force remove"
                }
                _ => "a running container {id}. Stop the container before attempting removal or force remove",
            };
            return Err(Error::conflict(format!("You cannot remove {}", hint.replace("{id}", &info.id.0))));
        }
        let mut tries = 0;
        loop {
            if container.info().state.status.is_running() {
                self.stop_container(&container, Some(0), Some(libc::SIGKILL)).await?;
            }
            let removed = self.remove_stopped(&container, options.volumes, options.force).await;
            tries += 1;
            // One that was just being started, by its policy or by a user, runs only now.
            let runs_now = removed.is_err() && container.info().state.status.is_running();
            if !(options.force && runs_now && tries < FORCE_TRIES) {
                return removed;
            }
        }
    }

    /// `--rm`: with its anonymous volumes. A user's `rm` may be faster, which is fine.
    pub(super) async fn remove_after_exit(self: &Arc<Self>, container: &Arc<Container>) {
        if let Err(error) = self.remove_stopped(container, true, false).await {
            tracing::debug!(id = %container.info().id, %error, "not removed after exit");
        }
    }

    async fn remove_stopped(self: &Arc<Self>, container: &Arc<Container>, volumes: bool, force: bool) -> Result<()> {
        let _owned = container.lock().await;
        let info = container.info();
        match info.state.status {
            ContainerStatus::Created | ContainerStatus::Exited | ContainerStatus::Dead => {}
            // `--rm` had the turn before: it is gone, which is what was asked for.
            ContainerStatus::Removing if force && info.host.auto_remove => return Ok(()),
            ContainerStatus::Removing => {
                return Err(Error::conflict(format!("removal of container {} is already in progress", info.id)));
            }
            // It was started again while we waited for our turn.
            _ if force => return Err(Error::conflict(format!("container {} was started again", info.id))),
            _ => {
                return Err(Error::conflict(format!(
                    "You cannot remove a running container {}. Stop the container before attempting removal or force remove",
                    info.id
                )));
            }
        }
        let before = info.state.status;
        container.change(|info| info.state.status = ContainerStatus::Removing);
        drop(container.take_pending());
        self.shipper.ship_last_lines(container).await;
        let removed = match self.keep_volumes(&info, volumes) {
            Ok(()) => self.delete_files(&info).await,
            failed => failed,
        };
        if let Err(error) = removed {
            // Docker's word for a container that could not be taken apart.
            container.change(|info| {
                info.state.status = if before == ContainerStatus::Created { before } else { ContainerStatus::Dead };
                info.state.error.clone_from(&error.message);
            });
            return Err(error.context(format!("container {}", info.id)));
        }
        self.registry.remove(&info.id);
        if volumes {
            for point in info.mounts.iter().filter(|point| point.kind == MountKind::Volume) {
                self.volumes.remove_if_anonymous(&point.name, &*self.registry).await;
            }
        }
        self.events.emit_container(&info, "destroy", &[]);
        container.mark_removed();
        Ok(())
    }

    /// Without `-v` the container's anonymous volumes stay, and must survive a crash from now on.
    fn keep_volumes(&self, info: &ContainerInfo, remove: bool) -> Result<()> {
        let mut volumes = info.mounts.iter().filter(|point| point.kind == MountKind::Volume && !remove);
        volumes.try_for_each(|point| self.volumes.keep(&point.name))
    }

    /// The record goes first: after a crash in between, the rest belongs to nobody and is
    /// swept at the next start.
    pub(super) async fn delete_files(&self, info: &ContainerInfo) -> Result<()> {
        clear_run_dir(&self.paths.run_dir(&info.id));
        let dirs = [self.paths.container_dir(&info.id), self.paths.overlay_dir(&info.id)];
        let groups = self.paths.cgroup_path(info);
        let work = move || {
            // What its shim could not remove: nobody will know later whose they were.
            skep_cgroup::Groups::of_path(Path::new(&groups)).remove();
            dirs.iter().try_for_each(|dir| delete_tree(dir))
        };
        tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(e.to_string()))?
    }
}
