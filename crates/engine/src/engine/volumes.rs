//! The engine's volume operations.

use super::Engine;
use crate::mutex::lock;
use async_trait::async_trait;
use skep_model::volume::VolumeInfo;
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;
use std::sync::Weak;

/// A listener for changes to named volumes. It is called before the API responds to the request that made the change,
/// so that the swarm's managers already know of it if the client queries them next.
#[async_trait]
pub trait VolumeWatcher: Send + Sync {
    async fn volumes_changed(&self);
}

impl Engine {
    /// Registers `watcher` for volume changes until the watcher is dropped.
    pub fn watch_volumes(&self, watcher: Weak<dyn VolumeWatcher>) {
        *lock(&self.volume_watcher) = Some(watcher);
    }

    pub(super) async fn announce_volume(&self, volume: &VolumeInfo) {
        let watcher = lock(&self.volume_watcher).as_ref().and_then(Weak::upgrade);
        if let Some(watcher) = watcher.filter(|_| !volume.anonymous && volume.is_on_this_disk()) {
            watcher.volumes_changed().await;
        }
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
        let created =
            self.shared.tasks.run(async move { volumes.create(&name, &driver, options, labels).await }).await?;
        self.announce_volume(&created).await;
        Ok(created)
    }

    /// Returns a volume's state, also querying volume plugins.
    pub async fn volume_inspect(&self, name: &str) -> Result<VolumeInfo> {
        self.volumes.find_anywhere(name).await
    }

    /// Lists the volumes that were created on this host.
    pub fn volume_list(&self) -> Vec<VolumeInfo> {
        self.volumes.list()
    }

    /// Lists all volumes, including those known only to plugins. Also returns a warning for each unresponsive plugin.
    pub async fn volume_list_everywhere(&self) -> (Vec<VolumeInfo>, Vec<String>) {
        self.volumes.list_everywhere().await
    }

    /// Returns the names of the plugins currently available as volume drivers, without contacting them.
    pub fn volume_plugins(&self) -> Vec<String> {
        self.volumes.plugin_names()
    }

    pub async fn volume_remove(&self, name: &str, force: bool) -> Result<()> {
        let volumes = self.volumes.clone();
        let name = name.to_owned();
        let users = self.registry.clone();
        let known = self.volume_find(&name);
        self.shared.tasks.run(async move { volumes.remove(&name, force, &*users).await }).await?;
        if let Some(removed) = known {
            self.announce_volume(&removed).await;
        }
        Ok(())
    }

    /// Finds a volume that was created on this host, without querying plugins.
    pub fn volume_find(&self, name: &str) -> Option<VolumeInfo> {
        self.volumes.find_created(name)
    }

    /// Marks the local volume as outdated by setting [`VolumeInfo::stale_since`], because services now use the volume
    /// of that name on another node. The volume's creation time must equal `created`, so that a recreated volume is not
    /// marked by mistake.
    pub async fn volume_mark_stale(&self, name: &str, created: Timestamp, since: Timestamp) -> Result<()> {
        let volume = self.volumes.edit(name, created, |volume| volume.stale_since = since)?;
        self.announce_volume(&volume).await;
        Ok(())
    }

    /// Records in [`VolumeInfo::used_by`] which service replica (`slot`) uses a volume. Does nothing for a volume whose
    /// data is stored outside the data root.
    pub fn volume_set_used_by(&self, name: &str, slot: &str) -> Result<()> {
        if let Some(volume) = self.volume_find(name).filter(VolumeInfo::is_on_this_disk) {
            self.volumes.edit(name, volume.created, |volume| slot.clone_into(&mut volume.used_by))?;
        }
        Ok(())
    }
}
