//! Managed plugins, which are pulled from a registry and each run in a container that `ps` does not show.
//!
//! A plugin's state file is written last on installation and deleted first on removal. An interrupted operation
//! therefore leaves only a container or image without a state file, which the next startup removes.

mod lifecycle;

use crate::container::{ContainerIndex, ContainerLifecycle, ContainerLogReader, RemoveOptions};
use crate::events::EventBus;
use crate::id::generate_id;
use crate::paths::EnginePaths;
use crate::plugin::{InstalledPlugins, PluginConfig, PluginInfo, Privilege, config, run_dir};
use crate::shared_engine_context::SharedEngineContext;
use crate::tag_and_remove_images::ImageManager;
use crate::task_spawner::AsyncTaskSpawner;
use crate::volume::VolumeManager;
use serde_json::{Value, json};
use skep_fs::dedicated_thread;
use skep_fs::state_file;
use skep_image::progress::ProgressSender;
use skep_image::{NewImage, PLUGIN_COMMENT, RegistryAuth, decompress, unpack};
use skep_model::container::ContainerConfig;
use skep_model::id::ContainerId;
use skep_model::image::ImageReference;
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
struct PluginImageAndConfig {
    image: String,
    config: Vec<u8>,
}

/// Installs, runs and removes managed plugins.
pub(crate) struct PluginManager {
    /// Serializes the operations that change a plugin.
    turn: tokio::sync::Mutex<()>,
    installed: Arc<InstalledPlugins>,
    registry: Arc<ContainerIndex>,
    containers: Arc<ContainerLifecycle>,
    logs: Arc<ContainerLogReader>,
    images: Arc<ImageManager>,
    volumes: Arc<VolumeManager>,
    paths: Arc<EnginePaths>,
    events: Arc<EventBus>,
    tasks: Arc<AsyncTaskSpawner>,
}

impl PluginManager {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        installed: Arc<InstalledPlugins>,
        registry: Arc<ContainerIndex>,
        containers: Arc<ContainerLifecycle>,
        logs: Arc<ContainerLogReader>,
        images: Arc<ImageManager>,
        volumes: Arc<VolumeManager>,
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
    pub(crate) async fn fetch_required_privileges(
        &self,
        remote: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<Vec<Privilege>> {
        let reference = ImageReference::parse(remote)?.with_default_tag();
        let config: PluginConfig = config::parse_json_case_insensitive(
            &self.images.store().fetch_plugin_config(&reference, auth.as_ref()).await?,
        )?;
        config.validate()?;
        Ok(config.required_privileges())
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
        self.require_unused_plugin_name(wanted)?;
        // Pull before taking the lock, so that other plugins do not wait for a registry.
        let (reference, material) = self.fetch_plugin(remote, granted, auth, progress).await?;
        let _turn = self.turn.lock().await;
        let plugin = self.add_plugin(wanted, reference, material).await?;
        self.events.emit_object_event("plugin", "pull", &plugin.name, &[("name", &plugin.name)]);
        Ok(plugin.name)
    }

    /// Pulls a plugin's image and config after checking its privileges. Also returns its full reference.
    async fn fetch_plugin(
        &self,
        remote: &str,
        granted: &[Privilege],
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<(String, PluginImageAndConfig)> {
        let reference = ImageReference::parse(remote)?.with_default_tag();
        let wanted: PluginConfig = config::parse_json_case_insensitive(
            &self.images.store().fetch_plugin_config(&reference, auth.as_ref()).await?,
        )?;
        wanted.validate()?;
        wanted.check_privileges_granted(granted)?;
        let pulled = self.images.store().pull_plugin(&reference, auth.as_ref(), &progress).await?;
        let material = PluginImageAndConfig { image: pulled.image.to_string(), config: pulled.config };
        // Check again: the tag may have moved to another plugin in between.
        config::parse_json_case_insensitive::<PluginConfig>(&material.config)?.check_privileges_granted(granted)?;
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
        self.require_disabled_plugin(name)?;
        let (reference, material) = self.fetch_plugin(remote, granted, auth, progress).await?;
        let _turn = self.turn.lock().await;
        let before = self.require_disabled_plugin(name)?;
        let config: PluginConfig = config::parse_json_case_insensitive(&material.config)?;
        let settings = config.settings_after_upgrade(&before.settings);
        let mut plugin = PluginInfo { reference, config, settings, ..before.clone() };
        let old_image = self.registry.find_container_info(before.container.as_str())?.image_id.clone();
        plugin.container = self.containers.create(self.plugin_container_spec(&plugin, &material.image)?).await?.0;
        // Once the record is saved, the old container is orphaned and can be swept.
        state_file::write_state_file(
            &self.installed.plugin_dir(&plugin.id).join(CONFIG),
            &material.config,
            Durability::Durable,
        )?;
        self.installed.save(plugin.clone())?;
        self.remove_container_and_image(&before.container, &old_image).await;
        self.events.emit_object_event("plugin", "upgrade", &plugin.name, &[("name", &plugin.name)]);
        Ok(())
    }

    fn require_disabled_plugin(&self, name: &str) -> Result<PluginInfo> {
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
        let full_name = self.require_unused_plugin_name(name)?;
        let directory = self.images.store().new_temp_path();
        let path = directory.path().to_owned();
        let bridge = SyncIoBridge::new(archive);
        let read = dedicated_thread::spawn("plugin", move || unpack_plugin(bridge, &path))?;
        let config = read.await.map_err(|error| Error::internal(error.to_string()))??;
        config::parse_json_case_insensitive::<PluginConfig>(&config)?.validate()?;
        let layer = self.images.store().commit_upper_dir(None, &directory.path().join("rootfs")).await?;
        let config = set_rootfs_layer_in_config(&config, &layer.diff_id)?;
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
        let reference = ImageReference::parse(&full_name)?;
        let full = format!("{}/{}:{}", reference.registry, reference.repository, reference.tag.unwrap_or_default());
        let _turn = self.turn.lock().await;
        let plugin = self.add_plugin(name, full, PluginImageAndConfig { image, config }).await?;
        self.events.emit_object_event("plugin", "create", &plugin.name, &[("name", &plugin.name)]);
        Ok(plugin.name)
    }

    fn require_unused_plugin_name(&self, wanted: &str) -> Result<String> {
        let reference = ImageReference::parse(wanted)?.with_default_tag();
        if reference.digest.is_some() {
            return Err(Error::invalid("a plugin's name has a tag, not a digest: give it one with --alias"));
        }
        let name = reference.to_familiar_string();
        match self.installed.get(&name) {
            Ok(_) => Err(Error::conflict(format!("plugin \"{name}\" already exists"))),
            Err(_) => Ok(name),
        }
    }

    async fn add_plugin(
        self: &Arc<Self>,
        name: &str,
        reference: String,
        material: PluginImageAndConfig,
    ) -> Result<PluginInfo> {
        // The name may have been taken while the plugin was fetched.
        let name = self.require_unused_plugin_name(name).inspect_err(|_| {
            if let Err(error) = self.images.remove(&material.image, false) {
                tracing::debug!(%error, "cannot remove the image of a plugin that was not installed");
            }
        })?;
        let config: PluginConfig = config::parse_json_case_insensitive(&material.config)?;
        let settings = config.default_settings();
        let mut plugin = PluginInfo { id: generate_id(), name, reference, settings, config, ..PluginInfo::default() };
        let spec = self.plugin_container_spec(&plugin, &material.image);
        let made = match spec {
            Ok(spec) => self.containers.create(spec).await,
            Err(error) => Err(error),
        };
        let saved = made.and_then(|(id, _)| {
            plugin.container = id;
            let directory = self.installed.plugin_dir(&plugin.id);
            std::fs::create_dir_all(&directory)?;
            state_file::write_state_file(&directory.join(CONFIG), &material.config, Durability::Durable)?;
            self.installed.save(plugin.clone())
        });
        if let Err(error) = saved {
            self.remove_container_and_image(&plugin.container, &material.image).await;
            run_dir::clear_plugin_run_dir(&self.paths, &plugin.id);
            return Err(error);
        }
        Ok(plugin)
    }

    /// Removes a plugin's container and image. If that fails, they are removed at the next daemon startup.
    async fn remove_container_and_image(self: &Arc<Self>, container: &ContainerId, image: &str) {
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
    pub(crate) async fn update_settings(self: &Arc<Self>, name: &str, assignments: &[String]) -> Result<()> {
        let _turn = self.turn.lock().await;
        let mut plugin = self.installed.get(name)?;
        if plugin.enabled {
            return Err(Error::conflict(format!(
                "cannot set on an active plugin, disable plugin \"{}\" first",
                plugin.name
            )));
        }
        plugin.settings = plugin.config.apply_setting_changes(&plugin.settings, assignments)?;
        self.containers
            .reconfigure(&plugin.container, |before| self.plugin_container_spec(&plugin, &before.image_id))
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
        self.installed.remove(&plugin.id)?;
        self.remove_container_and_image(&plugin.container, &image.unwrap_or_default()).await;
        run_dir::clear_plugin_run_dir(&self.paths, &plugin.id);
        self.events.emit_object_event("plugin", "remove", &plugin.name, &[("name", &plugin.name)]);
        Ok(plugin)
    }

    pub(crate) async fn push(&self, name: &str, auth: Option<RegistryAuth>, progress: ProgressSender) -> Result<()> {
        let plugin = self.installed.get(name)?;
        let reference = ImageReference::parse(&plugin.name)?;
        let config = std::fs::read(self.installed.plugin_dir(&plugin.id).join(CONFIG))?;
        let image = self.registry.find_container_info(plugin.container.as_str())?.image_id.clone();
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
    let (compression, stream) = decompress::detect_compression(stream)?;
    unpack::unpack_layer(decompress::decompressing_reader(compression, stream)?.take(CONTENT_BYTES_MAX), directory)?;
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
fn set_rootfs_layer_in_config(config: &[u8], diff_id: &str) -> Result<Vec<u8>> {
    let bad = |error: serde_json::Error| Error::invalid(format!("invalid plugin config: {error}"));
    let mut value: Value = serde_json::from_slice(config).map_err(bad)?;
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| !name.eq_ignore_ascii_case("rootfs"));
        fields.insert("rootfs".into(), json!({"type": "layers", "diff_ids": [diff_id]}));
    }
    serde_json::to_vec(&value).map_err(bad)
}
