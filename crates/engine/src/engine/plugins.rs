//! The engine's operations on managed plugins. `name` is a name, an ID or a unique ID prefix.

use super::Engine;
use crate::plugin::{PluginInfo, Privilege};
use skep_image::RegistryAuth;
use skep_image::progress::ProgressSender;
use skep_model::Result;
use tokio::io::AsyncRead;

impl Engine {
    pub fn plugin_list(&self) -> Vec<PluginInfo> {
        self.installed.list()
    }

    /// Returns a plugin's state. Fails with `plugin "x" not found`.
    pub fn plugin_inspect(&self, name: &str) -> Result<PluginInfo> {
        self.installed.get(name)
    }

    /// Returns the privileges that a plugin in a registry requires.
    pub async fn plugin_privileges(&self, remote: &str, auth: Option<RegistryAuth>) -> Result<Vec<Privilege>> {
        self.plugins.fetch_required_privileges(remote, auth).await
    }

    /// Pulls a plugin and leaves it disabled. `granted` must include every privilege it requires.
    pub async fn plugin_install(
        &self,
        remote: &str,
        alias: &str,
        granted: Vec<Privilege>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<String> {
        let plugins = self.plugins.clone();
        let remote = remote.to_owned();
        let alias = alias.to_owned();
        self.shared
            .tasks
            .run_to_completion(async move { plugins.install(&remote, &alias, &granted, auth, progress).await })
            .await
    }

    /// Replaces a disabled plugin with another version.
    pub async fn plugin_upgrade(
        &self,
        name: &str,
        remote: &str,
        granted: Vec<Privilege>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<()> {
        let plugins = self.plugins.clone();
        let name = name.to_owned();
        let remote = remote.to_owned();
        self.shared
            .tasks
            .run_to_completion(async move { plugins.upgrade(&name, &remote, &granted, auth, progress).await })
            .await
    }

    /// Creates a plugin from an archive that contains `config.json` and `rootfs/`.
    pub async fn plugin_create(&self, name: &str, archive: impl AsyncRead + Send + Unpin + 'static) -> Result<String> {
        let plugins = self.plugins.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { plugins.create(&name, archive).await }).await
    }

    /// Starts a plugin and waits up to `timeout_s` for its first response; 0 means 30 seconds.
    pub async fn plugin_enable(&self, name: &str, timeout_s: u64) -> Result<()> {
        let plugins = self.plugins.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { plugins.enable(&name, timeout_s).await }).await
    }

    /// Stops a plugin. With `force`, does so even while volumes use it.
    pub async fn plugin_disable(&self, name: &str, force: bool) -> Result<()> {
        let plugins = self.plugins.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { plugins.disable(&name, force).await }).await
    }

    pub async fn plugin_configure(&self, name: &str, settings: Vec<String>) -> Result<()> {
        let plugins = self.plugins.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { plugins.update_settings(&name, &settings).await }).await
    }

    pub async fn plugin_remove(&self, name: &str, force: bool) -> Result<PluginInfo> {
        let plugins = self.plugins.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { plugins.remove(&name, force).await }).await
    }

    pub async fn plugin_push(&self, name: &str, auth: Option<RegistryAuth>, progress: ProgressSender) -> Result<()> {
        self.plugins.push(name, auth, progress).await
    }
}
