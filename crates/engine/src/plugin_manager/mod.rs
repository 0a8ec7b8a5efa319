//! Managed plugins, which are pulled from a registry and each run in a container that `ps` does not show.
//!
//! A plugin's state file is written last on installation and deleted first on removal. An interrupted operation
//! therefore leaves only a container or image without a state file, which the next startup removes.

mod run;

use crate::container::{Containers, Logs, Registry, RemoveOptions};
use crate::events::Events;
use crate::id::new_id;
use crate::image::{NewImage, PLUGIN_COMMENT, RegistryAuth, compress, unpack};
use crate::image_usage::Images;
use crate::paths::Paths;
use crate::plugin::{InstalledPlugins, PluginConfig, PluginInfo, Privilege, config, run_dir};
use crate::progress::ProgressSender;
use crate::shared::Shared;
use crate::tasks::Tasks;
use crate::volume::Volumes;
use crate::{dedicated_thread, state_file};
use serde_json::{Value, json};
use skep_model::container::ContainerConfig;
use skep_model::id::ContainerId;
use skep_model::image::Reference;
use skep_model::{Error, Result};
use skep_os::{Durability, now};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use tokio::io::AsyncRead;
use tokio_util::io::SyncIoBridge;

const CONFIG: &str = "config.json";
const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of a plugin archive for `plugin create`.
const CONTENT_BYTES_MAX: u64 = 8 << 30;

/// A plugin's image ID and its raw `config.json`.
struct PluginContent {
    image: String,
    config: Vec<u8>,
}

/// Installs, runs and removes managed plugins.
pub(crate) struct PluginManager {
    /// Serializes the operations that change a plugin.
    turn: tokio::sync::Mutex<()>,
    installed: Arc<InstalledPlugins>,
    registry: Arc<Registry>,
    containers: Arc<Containers>,
    logs: Arc<Logs>,
    images: Arc<Images>,
    volumes: Arc<Volumes>,
    paths: Arc<Paths>,
    events: Arc<Events>,
    tasks: Arc<Tasks>,
}

impl PluginManager {
    pub(crate) fn new(
        shared: &Shared,
        installed: Arc<InstalledPlugins>,
        registry: Arc<Registry>,
        containers: Arc<Containers>,
        logs: Arc<Logs>,
        images: Arc<Images>,
        volumes: Arc<Volumes>,
    ) -> Self {
        Self {
            turn: tokio::sync::Mutex::default(),
            installed,
            registry,
            containers,
            logs,
            images,
            volumes,
            paths: shared.paths.clone(),
            events: shared.events.clone(),
            tasks: shared.tasks.clone(),
        }
    }

    /// Returns the privileges that a plugin in a registry requires.
    pub(crate) async fn privileges(&self, remote: &str, auth: Option<RegistryAuth>) -> Result<Vec<Privilege>> {
        let reference = Reference::parse(remote)?.with_default_tag();
        let config: PluginConfig = config::read(&self.images.store().plugin_config(&reference, auth.as_ref()).await?)?;
        config.check()?;
        Ok(config.privileges())
    }

    /// Pulls and installs a plugin in the disabled state. Returns its name.
    pub(crate) async fn install(
        self: &Arc<Self>,
        remote: &str,
        alias: &str,
        granted: &[Privilege],
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<String> {
        let wanted = if alias.is_empty() { remote } else { alias };
        self.free_plugin_name(wanted)?;
        // Pull before taking the lock, so that other plugins do not wait for a registry.
        let (reference, material) = self.fetch_plugin(remote, granted, auth, progress).await?;
        let _turn = self.turn.lock().await;
        let plugin = self.add_plugin(wanted, reference, material).await?;
        self.events.emit_object("plugin", "pull", &plugin.name, &[("name", &plugin.name)]);
        Ok(plugin.name)
    }

    /// Pulls a plugin's image and config after checking its privileges. Also returns its full reference.
    async fn fetch_plugin(
        &self,
        remote: &str,
        granted: &[Privilege],
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<(String, PluginContent)> {
        let reference = Reference::parse(remote)?.with_default_tag();
        let wanted: PluginConfig = config::read(&self.images.store().plugin_config(&reference, auth.as_ref()).await?)?;
        wanted.check()?;
        wanted.check_granted(granted)?;
        let pulled = self.images.store().pull_plugin(&reference, auth.as_ref(), &progress).await?;
        let material = PluginContent { image: pulled.image.to_string(), config: pulled.config };
        // Check again: the tag may have moved to another plugin in between.
        config::read::<PluginConfig>(&material.config)?.check_granted(granted)?;
        let full = format!("{}/{}", reference.registry, reference.repository);
        Ok((format!("{full}:{}", reference.tag.as_deref().unwrap_or("latest")), material))
    }

    /// Replaces a disabled plugin with another version. Keeps its name, its files and the settings that the new version
    /// supports.
    pub(crate) async fn upgrade(
        self: &Arc<Self>,
        name: &str,
        remote: &str,
        granted: &[Privilege],
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<()> {
        self.disabled_plugin(name)?;
        let (reference, material) = self.fetch_plugin(remote, granted, auth, progress).await?;
        let _turn = self.turn.lock().await;
        let before = self.disabled_plugin(name)?;
        let config: PluginConfig = config::read(&material.config)?;
        let settings = config.settings_migrated_from(&before.settings);
        let mut plugin = PluginInfo { reference, config, settings, ..before.clone() };
        let old_image = self.registry.info(before.container.as_str())?.image_id.clone();
        plugin.container = self.containers.create(self.plugin_container(&plugin, &material.image)?).await?.0;
        // Once the record is saved, the old container is orphaned and can be swept.
        state_file::write(&self.installed.plugin_dir(&plugin.id).join(CONFIG), &material.config, Durability::Durable)?;
        self.installed.save(plugin.clone())?;
        self.discard_plugin(&before.container, &old_image).await;
        self.events.emit_object("plugin", "upgrade", &plugin.name, &[("name", &plugin.name)]);
        Ok(())
    }

    fn disabled_plugin(&self, name: &str) -> Result<PluginInfo> {
        let plugin = self.installed.get(name)?;
        if plugin.enabled {
            return Err(Error::conflict(format!("plugin {} must be disabled before upgrading", plugin.name)));
        }
        Ok(plugin)
    }

    /// Creates a plugin from an archive that contains `config.json` and `rootfs/`. Returns its name.
    pub(crate) async fn create(
        self: &Arc<Self>,
        name: &str,
        archive: impl AsyncRead + Send + Unpin + 'static,
    ) -> Result<String> {
        let full_name = self.free_plugin_name(name)?;
        let directory = self.images.store().temporary();
        let path = directory.path().to_owned();
        let bridge = SyncIoBridge::new(archive);
        let read = dedicated_thread::start("plugin", move || unpack_plugin(bridge, &path))?;
        let config = read.await.map_err(|error| Error::internal(error.to_string()))??;
        config::read::<PluginConfig>(&config)?.check()?;
        let layer = self.images.store().commit_dir(None, &directory.path().join("rootfs")).await?;
        let config = with_layer(&config, &layer.diff_id)?;
        let image = NewImage {
            parent: None,
            platform: String::new(),
            layer: Some(layer),
            config: ContainerConfig::default(),
            created: now(),
            created_by: String::new(),
            comment: PLUGIN_COMMENT.into(),
            author: String::new(),
        };
        let image = self.images.store().commit_image(image).await?;
        let reference = Reference::parse(&full_name)?;
        let full = format!("{}/{}:{}", reference.registry, reference.repository, reference.tag.unwrap_or_default());
        let _turn = self.turn.lock().await;
        let plugin = self.add_plugin(name, full, PluginContent { image, config }).await?;
        self.events.emit_object("plugin", "create", &plugin.name, &[("name", &plugin.name)]);
        Ok(plugin.name)
    }

    fn free_plugin_name(&self, wanted: &str) -> Result<String> {
        let reference = Reference::parse(wanted)?.with_default_tag();
        if reference.digest.is_some() {
            return Err(Error::invalid("a plugin's name has a tag, not a digest: give it one with --alias"));
        }
        let name = reference.familiar();
        match self.installed.get(&name) {
            Ok(_) => Err(Error::conflict(format!("plugin \"{name}\" already exists"))),
            Err(_) => Ok(name),
        }
    }

    async fn add_plugin(
        self: &Arc<Self>,
        name: &str,
        reference: String,
        material: PluginContent,
    ) -> Result<PluginInfo> {
        // The name may have been taken while the plugin was fetched.
        let name = self.free_plugin_name(name).inspect_err(|_| {
            if let Err(error) = self.images.remove(&material.image, false) {
                tracing::debug!(%error, "cannot remove the image of a plugin that was not installed");
            }
        })?;
        let config: PluginConfig = config::read(&material.config)?;
        let settings = config.settings();
        let mut plugin = PluginInfo { id: new_id(), name, reference, settings, config, ..PluginInfo::default() };
        let spec = self.plugin_container(&plugin, &material.image);
        let made = match spec {
            Ok(spec) => self.containers.create(spec).await,
            Err(error) => Err(error),
        };
        let saved = made.and_then(|(id, _)| {
            plugin.container = id;
            let directory = self.installed.plugin_dir(&plugin.id);
            std::fs::create_dir_all(&directory)?;
            state_file::write(&directory.join(CONFIG), &material.config, Durability::Durable)?;
            self.installed.save(plugin.clone())
        });
        if let Err(error) = saved {
            self.discard_plugin(&plugin.container, &material.image).await;
            run_dir::clear(&self.paths, &plugin.id);
            return Err(error);
        }
        Ok(plugin)
    }

    /// Removes a plugin's container and image. If that fails, they are removed at the next daemon startup.
    async fn discard_plugin(self: &Arc<Self>, container: &ContainerId, image: &str) {
        if !container.is_empty() {
            let options = RemoveOptions { force: true, volumes: true };
            if let Err(error) = self.containers.remove(container.as_str(), options).await {
                tracing::warn!(%container, %error, "cannot remove a plugin's container until the next start");
            }
        }
        // This fails harmlessly if another plugin uses the same image.
        let _ = self.images.remove(image, false);
    }

    /// Changes the settings of a disabled plugin.
    pub(crate) async fn set(self: &Arc<Self>, name: &str, assignments: &[String]) -> Result<()> {
        let _turn = self.turn.lock().await;
        let mut plugin = self.installed.get(name)?;
        if plugin.enabled {
            return Err(Error::conflict(format!(
                "cannot set on an active plugin, disable plugin \"{}\" first",
                plugin.name
            )));
        }
        plugin.settings = plugin.config.set(&plugin.settings, assignments)?;
        self.containers
            .reconfigure(&plugin.container, |before| self.plugin_container(&plugin, &before.image_id))
            .await?;
        self.installed.save(plugin)
    }

    pub(crate) async fn remove(self: &Arc<Self>, name: &str, force: bool) -> Result<PluginInfo> {
        let _turn = self.turn.lock().await;
        let plugin = self.installed.get(name)?;
        if !force {
            if plugin.enabled {
                return Err(Error::conflict(format!(
                    "plugin {} is enabled: disable it first, or use --force",
                    plugin.name
                )));
            }
            self.check_plugin_unused(&plugin)?;
        }
        let image = self.registry.find(plugin.container.as_str()).map(|container| container.info().image_id.clone());
        self.installed.forget(&plugin.id)?;
        self.discard_plugin(&plugin.container, &image.unwrap_or_default()).await;
        run_dir::clear(&self.paths, &plugin.id);
        self.events.emit_object("plugin", "remove", &plugin.name, &[("name", &plugin.name)]);
        Ok(plugin)
    }

    pub(crate) async fn push(&self, name: &str, auth: Option<RegistryAuth>, progress: ProgressSender) -> Result<()> {
        let plugin = self.installed.get(name)?;
        let reference = Reference::parse(&plugin.name)?;
        let config = std::fs::read(self.installed.plugin_dir(&plugin.id).join(CONFIG))?;
        let image = self.registry.info(plugin.container.as_str())?.image_id.clone();
        self.images.store().push_plugin(&reference, (&image, config), auth.as_ref(), &progress).await
    }

    /// Fails if any volume uses the plugin as its driver.
    fn check_plugin_unused(&self, plugin: &PluginInfo) -> Result<()> {
        match self.volumes.list().iter().filter(|volume| volume.driver == plugin.name).count() {
            0 => Ok(()),
            count => Err(Error::conflict(format!("plugin {} is in use by {count} volume(s)", plugin.name))),
        }
    }
}

fn unpack_plugin(stream: impl Read, directory: &Path) -> Result<Vec<u8>> {
    std::fs::create_dir(directory)?;
    let (compression, stream) = compress::detect(stream)?;
    unpack::unpack(compress::decoder(compression, stream)?.take(CONTENT_BYTES_MAX), directory)?;
    let missing = |what: &str| Error::invalid(format!("the directory of a plugin needs {what}"));
    // The archive is untrusted, so neither may be a symlink.
    let is = |name: &str, kind: fn(&std::fs::FileType) -> bool| {
        directory.join(name).symlink_metadata().is_ok_and(|metadata| kind(&metadata.file_type()))
    };
    if !is("rootfs", std::fs::FileType::is_dir) {
        return Err(missing("a directory rootfs"));
    }
    if !is(CONFIG, std::fs::FileType::is_file) {
        return Err(missing("a file config.json"));
    }
    let mut text = Vec::new();
    std::fs::File::open(directory.join(CONFIG))?.take(CONFIG_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

/// Sets the `rootfs` field of a plugin config to a single layer.
fn with_layer(config: &[u8], diff_id: &str) -> Result<Vec<u8>> {
    let bad = |error: serde_json::Error| Error::invalid(format!("invalid plugin config: {error}"));
    let mut value: Value = serde_json::from_slice(config).map_err(bad)?;
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| !name.eq_ignore_ascii_case("rootfs"));
        fields.insert("rootfs".into(), json!({"type": "layers", "diff_ids": [diff_id]}));
    }
    serde_json::to_vec(&value).map_err(bad)
}
