//! Verbs on volumes.

use super::Engine;
use skep_model::Result;
use skep_model::volume::VolumeInfo;
use std::collections::BTreeMap;

impl Engine {
    pub async fn volume_create(
        &self,
        name: &str,
        driver: &str,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeInfo> {
        let volumes = self.volumes.clone();
        let (name, driver) = (name.to_owned(), driver.to_owned());
        self.shared.tasks.run(async move { volumes.create(&name, &driver, options, labels).await }).await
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
        self.shared.tasks.run(async move { volumes.remove(&name, force, &*users).await }).await
    }
}
