//! The engine's volume operations.

use super::Engine;
use super::volume_restore_and_move::MOVE_LABEL;
use crate::container::{ContainerHandles, ContainerStartGuard, RemoveOptions};
use crate::volume::VolumeUsageLookup;
use crate::volume::locks::VolumeLockPurpose;
use async_trait::async_trait;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::task::SERVICE_ID_LABEL;
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result, Timestamp};
use skep_os::lock_ignoring_poison;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// The swarm's interest in this node's named volumes.
#[async_trait]
pub trait VolumeWatcher: Send + Sync {
    /// Called before the API responds to the request that made the change, so that the swarm's managers already know of
    /// the change if the client queries them next.
    async fn on_volumes_changed(&self);

    /// Returns the volumes that must not be removed, each with the reason. Returns `None` if the leader does not answer.
    async fn needed_volumes(&self) -> Option<BTreeMap<String, String>>;
}

impl Engine {
    /// Registers `watcher` for volume changes until the watcher is dropped.
    pub fn set_volume_watcher(&self, watcher: Weak<dyn VolumeWatcher>) {
        *lock_ignoring_poison(&self.volume_watcher) = Some(watcher);
    }

    pub(super) fn registered_volume_watcher(&self) -> Option<Arc<dyn VolumeWatcher>> {
        lock_ignoring_poison(&self.volume_watcher).as_ref().and_then(Weak::upgrade)
    }

    pub(super) async fn notify_volume_watcher(&self, volume: &VolumeInfo) {
        let watcher = self.registered_volume_watcher();
        if let Some(watcher) = watcher.filter(|_| !volume.anonymous && volume.is_stored_in_data_root()) {
            watcher.on_volumes_changed().await;
        }
    }

    /// Registers `guard` for container starts until the guard is dropped.
    pub fn set_container_start_guard(&self, guard: Weak<dyn ContainerStartGuard>) {
        self.containers.set_start_guard(guard);
    }

    /// Runs `work` with the running containers that use `volumes`. No other such container starts meanwhile.
    pub async fn with_volume_users<T, F: Future<Output = T>>(
        &self,
        volumes: &BTreeSet<String>,
        work: impl FnOnce(Vec<(Arc<ContainerInfo>, ContainerHandles)>) -> F,
    ) -> T {
        let _lock = self.volumes.locks.acquire(VolumeLockPurpose::Mirror, volumes.clone()).await;
        let with_handles = |info: Arc<ContainerInfo>| {
            let handles = self.containers.handles_of_running_container(&info);
            (info, handles)
        };
        work(self.running_containers_with_volumes(volumes).into_iter().map(with_handles).collect()).await
    }

    pub async fn volume_create(
        &self,
        name: &str,
        driver: &str,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeInfo> {
        let volumes = self.volumes.clone();
        let name = name.to_owned();
        let driver = driver.to_owned();
        let created = self
            .shared
            .tasks
            .run_to_completion(async move { volumes.create(&name, &driver, options, labels).await })
            .await?;
        self.notify_volume_watcher(&created).await;
        Ok(created)
    }

    /// Returns a volume's state, also querying volume plugins.
    pub async fn volume_inspect(&self, name: &str) -> Result<VolumeInfo> {
        self.volumes.find_locally_or_in_plugins(name).await
    }

    /// Lists the volumes that were created on this host.
    pub fn volume_list(&self) -> Vec<VolumeInfo> {
        self.volumes.list()
    }

    /// Lists all volumes, including those known only to plugins. Also returns a warning for each unresponsive plugin.
    pub async fn list_local_and_plugin_volumes(&self) -> (Vec<VolumeInfo>, Vec<String>) {
        self.volumes.list_local_and_plugin_volumes().await
    }

    /// Returns the names of the plugins currently available as volume drivers, without contacting them.
    pub fn volume_plugin_names(&self) -> Vec<String> {
        self.volumes.plugin_names()
    }

    /// Removes a volume for a user, unless the swarm needs it. No container may mount such a volume for a while, as during
    /// a move, a failover or a restore.
    pub async fn remove_unneeded_volume(&self, name: &str, force: bool) -> Result<()> {
        let volume = self.find_volume_on_this_host(name).filter(|volume| !volume.anonymous);
        if let Some((volume, watcher)) = volume.zip(self.registered_volume_watcher()) {
            let reason = match watcher.needed_volumes().await {
                Some(mut needed) => needed.remove(name),
                None => self.may_await_its_task(&volume).then(|| {
                    "a move or a restore may still need it: try again when this node reaches the leader".to_owned()
                }),
            };
            if let Some(reason) = reason {
                // Clients match on the error that names the containers.
                let users = self.registry.containers_using_volume(name);
                let reason = if users.is_empty() { reason } else { format!("[{}]", users.join(", ")) };
                return Err(Error::conflict(format!("remove {name}: volume is in use - {reason}")));
            }
        }
        self.volume_remove(name, force).await
    }

    /// Returns those of `volumes` that a prune must spare. Without the leader's answer, these are all that may have a
    /// service's current data.
    pub async fn volumes_to_keep(&self, volumes: &[VolumeInfo]) -> BTreeSet<String> {
        let mut kept = BTreeSet::from_iter(self.volumes_being_restored());
        let has_named = volumes.iter().any(|volume| !volume.anonymous);
        let Some(watcher) = self.registered_volume_watcher().filter(|_| has_named) else { return kept };
        match watcher.needed_volumes().await {
            Some(needed) => kept.extend(needed.into_keys()),
            None => {
                let is_current = |volume: &VolumeInfo| !volume.used_by.is_empty() && !volume.stale_since.is_set();
                let doubtful = volumes.iter().filter(|volume| is_current(volume) || self.may_await_its_task(volume));
                kept.extend(doubtful.map(|volume| volume.name.clone()));
            }
        }
        kept
    }

    fn may_await_its_task(&self, volume: &VolumeInfo) -> bool {
        let has_just_arrived =
            volume.labels.contains_key(MOVE_LABEL) && volume.used_by.is_empty() && !volume.stale_since.is_set();
        has_just_arrived || self.volumes_being_restored().contains(&volume.name)
    }

    /// Removes a volume without asking the swarm, as its own jobs do.
    pub async fn volume_remove(&self, name: &str, force: bool) -> Result<()> {
        if self.find_volume_on_this_host(name).is_some_and(|volume| volume.stale_since.is_set()) {
            self.remove_ended_tasks_of_volume(name).await?;
        }
        let volumes = self.volumes.clone();
        let name = name.to_owned();
        let users = self.registry.clone();
        let known = self.find_volume_on_this_host(&name);
        self.shared.tasks.run_to_completion(async move { volumes.remove(&name, force, &*users).await }).await?;
        if let Some(removed) = known {
            self.notify_volume_watcher(&removed).await;
        }
        Ok(())
    }

    /// Removes the containers that use a volume, if all of them are ended tasks. The swarm keeps those only as history.
    async fn remove_ended_tasks_of_volume(&self, volume: &str) -> Result<()> {
        let mut users = self.list_containers();
        users.retain(|info| info.mounts.iter().any(|mount| mount.name == volume));
        let is_ended_task = |info: &Arc<ContainerInfo>| {
            info.state.status == ContainerStatus::Exited && info.config.labels.contains_key(SERVICE_ID_LABEL)
        };
        if users.iter().all(is_ended_task) {
            for info in users {
                self.remove_container(info.id.as_str(), RemoveOptions { force: false, volumes: true }).await?;
            }
        }
        Ok(())
    }

    /// Finds a volume that was created on this host, without querying plugins.
    pub fn find_volume_on_this_host(&self, name: &str) -> Option<VolumeInfo> {
        self.volumes.find_on_this_host(name)
    }

    /// Marks this node's volume `name` as outdated by setting [`VolumeInfo::stale_since`] to `since`. This is done when
    /// services have switched to the volume of that name on another node. The volume's creation time must equal
    /// `created`, so that a recreated volume is not marked by mistake.
    pub async fn mark_volume_copy_stale(&self, name: &str, created: Timestamp, since: Timestamp) -> Result<()> {
        let volume = self.volumes.update_record(name, created, |volume| volume.stale_since = since)?;
        self.notify_volume_watcher(&volume).await;
        Ok(())
    }

    /// Records in [`VolumeInfo::used_by`] which service replica (`slot`) uses a volume. Does nothing for a volume whose
    /// data is stored outside the data root.
    pub fn record_slot_using_volume(&self, name: &str, slot: &str) -> Result<()> {
        if let Some(volume) = self.find_volume_on_this_host(name).filter(VolumeInfo::is_stored_in_data_root) {
            self.volumes.update_record(name, volume.created, |volume| slot.clone_into(&mut volume.used_by))?;
        }
        Ok(())
    }
}
