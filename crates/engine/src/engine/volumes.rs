//! Verbs on volumes.

use super::Engine;
use crate::mutex::lock;
use async_trait::async_trait;
use skep_model::volume::VolumeInfo;
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;
use std::sync::Weak;

/// Is told of a change of a named volume before the user who made it gets a response, so that the user's next request
/// to a manager meets a swarm that knows of it.
#[async_trait]
pub trait VolumeWatcher: Send + Sync {
    async fn volumes_changed(&self);
}

impl Engine {
    /// Has `watcher` told of changes, for as long as it lives.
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
        let (name, driver) = (name.to_owned(), driver.to_owned());
        let created =
            self.shared.tasks.run(async move { volumes.create(&name, &driver, options, labels).await }).await?;
        self.announce_volume(&created).await;
        Ok(created)
    }

    /// Plugins are asked too.
    pub async fn volume_inspect(&self, name: &str) -> Result<VolumeInfo> {
        self.volumes.find_anywhere(name).await
    }

    /// Lists the volumes that were created here.
    pub fn volume_list(&self) -> Vec<VolumeInfo> {
        self.volumes.list()
    }

    /// Also those that only plugins know, and a warning for each plugin that does not answer.
    pub async fn volume_list_everywhere(&self) -> (Vec<VolumeInfo>, Vec<String>) {
        self.volumes.list_everywhere().await
    }

    /// Names of the plugins that volumes may have as their driver now. None of them is asked.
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

    /// Finds a volume that was created here. No plugin is asked.
    pub fn volume_find(&self, name: &str) -> Option<VolumeInfo> {
        self.volumes.find_created(name)
    }

    /// Stores [`VolumeInfo::stale_since`] with the volume, if that is still the one that was `created` then.
    pub async fn volume_mark_stale(&self, name: &str, created: Timestamp, since: Timestamp) -> Result<()> {
        let volume = self.volumes.edit(name, created, |volume| volume.stale_since = since)?;
        self.announce_volume(&volume).await;
        Ok(())
    }

    /// Stores [`VolumeInfo::used_by`] with a volume in the data root. Other volumes are left as they are.
    pub fn volume_note_user(&self, name: &str, slot: &str) -> Result<()> {
        if let Some(volume) = self.volume_find(name).filter(VolumeInfo::is_on_this_disk) {
            self.volumes.edit(name, volume.created, |volume| slot.clone_into(&mut volume.used_by))?;
        }
        Ok(())
    }
}
