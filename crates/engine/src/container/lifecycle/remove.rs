//! Removes a container and all its files (`rm`).

use super::ContainerLifecycle;
use crate::container::index::Container;
use crate::container::mounts::volumes_not_named_by_user;
use crate::container::shim_launcher::remove_run_dir;
use crate::container::{RemoveOptions, containers_using_image, memory_storage};
use crate::dir_cleanup::remove_dir_tree;
use skep_fs::dedicated_thread;
use skep_model::container::{ContainerInfo, ContainerStatus, MountKind};
use skep_model::task::SERVICE_ID_LABEL;
use skep_model::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum attempts of `rm --force`. More than one may be needed, because the container can restart between being
/// killed and being removed.
const FORCE_TRIES: usize = 5;

impl ContainerLifecycle {
    pub(crate) async fn remove(self: &Arc<Self>, name: &str, options: RemoveOptions) -> Result<()> {
        let container = self.registry.find_container_including_unreadable(name)?;
        let info = container.info();
        if info.unreadable.is_some() {
            return self.remove_unreadable_container(&container, options).await;
        }
        if info.state.status.is_running() && !options.force {
            return Err(not_stopped_error(&info));
        }
        let mut tries = 0;
        loop {
            if container.info().state.status.is_running() {
                self.stop_without_event(&container, Some(0), Some(libc::SIGKILL)).await?;
            }
            let removed = self.remove_stopped_container(&container, options.volumes, options.force).await;
            tries += 1;
            // A concurrent start, by policy or by a user, may have completed in the meantime.
            let runs_now = removed.is_err() && container.info().state.status.is_running();
            if !(options.force && runs_now && tries < FORCE_TRIES) {
                return removed;
            }
        }
    }

    /// Removes an exited `--rm` container and its anonymous volumes. It is not an error if a user has removed the
    /// container first.
    pub(super) async fn auto_remove_after_exit(self: &Arc<Self>, container: &Arc<Container>) {
        if let Err(error) = self.remove_stopped_container(container, true, false).await {
            tracing::debug!(id = %container.info().id, %error, "not removed after exit");
        }
    }

    async fn remove_stopped_container(
        self: &Arc<Self>,
        container: &Arc<Container>,
        volumes: bool,
        force: bool,
    ) -> Result<()> {
        let _owned = container.lock().await;
        let info = container.info();
        match info.state.status {
            ContainerStatus::Created | ContainerStatus::Exited | ContainerStatus::Dead => {}
            // `--rm` already removed the container, which satisfies the request.
            ContainerStatus::Removing if force && info.host.auto_remove => return Ok(()),
            ContainerStatus::Removing => {
                return Err(Error::conflict(format!("removal of container {} is already in progress", info.id)));
            }
            // The container was restarted while we waited for its lock.
            _ if force => return Err(Error::conflict(format!("container {} was started again", info.id))),
            _ => return Err(not_stopped_error(&info)),
        }
        let before = info.state.status;
        container.update_info(|info| info.state.status = ContainerStatus::Removing);
        drop(container.take_pending_stdio_clients());
        self.shipper.flush_before_removal(container).await;
        self.keep_log(&info).await;
        let removed = match self.preserve_anonymous_volumes(&info, volumes) {
            Ok(()) => self.delete_files(&info).await,
            failed => failed,
        };
        if let Err(error) = removed {
            // Docker marks a container that could not be removed as dead.
            container.update_info(|info| {
                info.state.status = if before == ContainerStatus::Created { before } else { ContainerStatus::Dead };
                info.state.error.clone_from(&error.message);
            });
            return Err(error.context(format!("container {}", info.id)));
        }
        self.registry.remove(&info.id);
        if volumes {
            for name in self.removable_volumes(&info) {
                self.volumes.remove_if_anonymous(&name, &*self.registry).await;
            }
        }
        self.release_retained_images().await;
        self.events.emit_container_event(&info, "destroy", &[]);
        container.mark_removed();
        Ok(())
    }

    /// A failure stops no removal, which may be what frees the disk.
    async fn keep_log(&self, info: &Arc<ContainerInfo>) {
        if !info.config.labels.contains_key(SERVICE_ID_LABEL) {
            return;
        }
        let history = Arc::clone(&self.log_history);
        let path = self.paths.log_path(info);
        let container = Arc::clone(info);
        let kept = tokio::task::spawn_blocking(move || history.keep(&container, &path)).await;
        if let Err(error) = kept.unwrap_or_else(|error| Err(Error::internal(error.to_string()))) {
            tracing::warn!(container = info.name, %error, "cannot keep the log of an ended task");
        }
    }

    /// Deletes the images that were removed by force and were kept only for containers that are now gone. After a
    /// failure or a crash, the next removal of a container or an image does so.
    pub(super) async fn release_retained_images(&self) {
        // A container that is not loaded yet may need such an image.
        if !self.images.has_retained_images() || !self.are_all_loaded.load(Ordering::Acquire) {
            return;
        }
        let images = self.images.clone();
        let registry = Arc::clone(&self.registry);
        let release =
            move || images.release_retained_images(&|id| containers_using_image(&registry.list_container_infos(), id));
        if let Err(error) = dedicated_thread::spawn_and_wait("image", release).await {
            tracing::warn!(%error, "cannot delete the layers of a removed image");
        }
    }

    /// Marks the anonymous volumes of a container that is being removed as volumes to keep, so that crash recovery does
    /// not delete them as orphans. Does nothing if `remove` is set, which means that the user asked to delete them (`rm
    /// -v`).
    fn preserve_anonymous_volumes(&self, info: &ContainerInfo, remove: bool) -> Result<()> {
        let removed = if remove { self.removable_volumes(info) } else { Vec::new() };
        let mut volumes =
            info.mounts.iter().filter(|point| point.kind == MountKind::Volume && !removed.contains(&point.name));
        volumes.try_for_each(|point| self.volumes.keep_after_container_removal(&point.name))
    }

    /// An inherited volume stays if an earlier removal has kept it, since the other container may have named it.
    fn removable_volumes(&self, info: &ContainerInfo) -> Vec<String> {
        let mut names = volumes_not_named_by_user(info);
        if !info.host.volumes_from.is_empty() {
            let all = self.volumes.list();
            names.retain(|name| all.iter().any(|volume| volume.name == *name && !volume.made_for.is_empty()));
        }
        names
    }

    /// Deletes a container's files, starting with its state file. If the daemon crashes halfway, the next startup sees
    /// files without a state file and removes them as orphans.
    pub(super) async fn delete_files(&self, info: &ContainerInfo) -> Result<()> {
        remove_run_dir(&self.paths.container_run_dir(&info.id));
        let dirs = [self.paths.container_dir(&info.id), self.paths.overlay_dir(&info.id)];
        let groups = self.paths.cgroup_path(info);
        let memory_root = self.paths.memory_root(&info.id);
        let work = move || {
            // Remove cgroups that the shim left behind; without the record they could not be identified.
            skep_cgroup::CgroupDirs::from_cgroup_path(Path::new(&groups)).remove();
            memory_storage::remove(&memory_root);
            dirs.iter().try_for_each(|dir| remove_dir_tree(dir))
        };
        tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(e.to_string()))?
    }
}

/// Programs match on the words of Docker 20 and on those of Docker 28, so the message has both.
fn not_stopped_error(info: &ContainerInfo) -> Error {
    let status = info.state.status.as_str();
    let step = if info.state.status == ContainerStatus::Paused { "Unpause and then stop" } else { "Stop" };
    Error::conflict(format!(
        "You cannot remove a {status} container {}. {step} the container before attempting removal or force remove \
         (container is {status})",
        info.id
    ))
}
