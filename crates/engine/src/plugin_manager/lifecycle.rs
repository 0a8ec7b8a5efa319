//! Runs a managed plugin in a container built from its config, with its socket directory and propagated mount shared
//! with the host.

use crate::container::{LogOptions, mounts};
use crate::id::generate_id;
use crate::plugin::{PluginInfo, config, log_unreadable_state_file, run_dir};
use crate::plugin_manager::PluginManager;
use futures_util::future::join_all;
use skep_model::container::{
    ContainerConfig, ContainerSpec, DeviceMapping, HostConfig, LogConfig, Mount, MountKind, RestartMode, RestartPolicy,
};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The socket directory inside a plugin's container.
const SOCKETS: &str = "/run/docker/plugins";
/// The default time for a plugin to respond after it starts.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to poll a starting plugin's socket.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many restarts of a starting plugin are tolerated before giving up.
const RESTARTS_MAX: u32 = 2;
/// Number of a plugin's output lines included in the error of a failed start.
const LINES_SHOWN: u64 = 5;
/// Log rotation options for plugins, whose logs would otherwise be unbounded.
const LOG_OPTIONS: [(&str, &str); 2] = [("max-size", "1m"), ("max-file", "2")];

impl PluginManager {
    /// Builds a plugin's container spec from its config and settings.
    pub(super) fn plugin_container_spec(&self, plugin: &PluginInfo, image: &str) -> Result<ContainerSpec> {
        let config = &plugin.config;
        let settings = &plugin.settings;
        let place = self.paths.plugin_run_dir(&plugin.id);
        let bind = |source: PathBuf, target: &str, propagation: &str| Mount {
            source: source.to_string_lossy().into_owned(),
            target: target.to_owned(),
            propagation: propagation.to_owned(),
            ..Mount::default()
        };
        let mut wanted = vec![bind(place.join("s"), SOCKETS, "")];
        if !config.propagated_mount.is_empty() {
            wanted.push(bind(place.join("m"), &config.propagated_mount, "rshared"));
        }
        for own in &settings.mounts {
            wanted.extend(to_container_mount(own)?);
        }
        run_dir::create_socket_and_mount_dirs(&self.paths, &plugin.id)?;
        let device = |device: &config::PluginDevice| {
            let path = device.path.clone().filter(|path| !path.is_empty())?;
            Some(DeviceMapping {
                path_in_container: path.clone(),
                path_on_host: path,
                cgroup_permissions: "rwm".into(),
                unknown: UnknownFields::NONE,
            })
        };
        let host_or_own = |is_host: bool| if is_host { "host".to_owned() } else { String::new() };
        let host = HostConfig {
            mounts: wanted,
            devices: settings.devices.iter().filter_map(device).collect(),
            device_cgroup_rules: if config.linux.allow_all_devices { vec!["a *:* rwm".into()] } else { Vec::new() },
            cap_add: config.linux.capabilities.clone(),
            network_mode: match config.network.kind.as_str() {
                "" | "null" => "none".into(),
                kind => kind.to_owned(),
            },
            ipc_mode: host_or_own(config.ipc_host),
            pid_mode: host_or_own(config.pid_host),
            restart_policy: RestartPolicy {
                mode: RestartMode::UnlessStopped,
                maximum_retry_count: 0,
                unknown: UnknownFields::NONE,
            },
            log_config: LogConfig {
                options: LOG_OPTIONS.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect(),
                ..LogConfig::default()
            },
            ..HostConfig::default()
        };
        let user = &config.user;
        let config = ContainerConfig {
            image: image.to_owned(),
            entrypoint: Some(config.entrypoint.clone()),
            cmd: Some(settings.args.clone()),
            env: settings.env.clone(),
            working_dir: config.working_dir.clone(),
            user: if user.uid == 0 && user.gid == 0 { String::new() } else { format!("{}:{}", user.uid, user.gid) },
            ..ContainerConfig::default()
        };
        // Use a random name, because a plugin has two containers during an upgrade.
        let name = format!("plugin-{}", generate_id());
        Ok(ContainerSpec { name, config, host, plugin: plugin.id.clone(), ..ContainerSpec::default() })
    }

    /// Starts a plugin and waits until it responds.
    pub(crate) async fn enable(self: &Arc<Self>, name: &str, timeout_s: u64) -> Result<()> {
        let _turn = self.turn.lock().await;
        let mut plugin = self.installed.get(name)?;
        if plugin.enabled {
            return Err(Error::conflict(format!("plugin {} is already enabled", plugin.name)));
        }
        let limit = if timeout_s == 0 { START_TIMEOUT } else { Duration::from_secs(timeout_s) };
        let started = match self.containers.start(plugin.container.as_str()).await {
            Ok(()) => self.wait_until_ready(&plugin, limit).await,
            Err(error) => Err(error),
        };
        if let Err(error) = started {
            let said = self.last_log_lines(&plugin).await;
            // Fails if the container is not running, which is the desired state.
            let _ = self.containers.stop(plugin.container.as_str(), Some(0), None).await;
            return Err(Error { message: format!("{}{said}", error.message), ..error });
        }
        plugin.enabled = true;
        self.installed.save(plugin.clone())?;
        self.events.emit_object_event("plugin", "enable", &plugin.name, &[("name", &plugin.name)]);
        Ok(())
    }

    async fn wait_until_ready(&self, plugin: &PluginInfo, limit: Duration) -> Result<()> {
        let callable = self.installed.plugin_client(plugin);
        let container = self.registry.find(plugin.container.as_str())?;
        let restarts = container.info().restart_count;
        let wait = async {
            loop {
                let handshake = callable.implements_subsystem(crate::plugin::volume_driver::SUBSYSTEM).await;
                let info = container.info();
                let ends = !info.state.status.is_running() || info.restart_count > restarts + RESTARTS_MAX;
                match handshake {
                    Ok(true) => return Ok(()),
                    Ok(false) => return Err(Error::invalid(format!("plugin {} is not a volume driver", plugin.name))),
                    Err(error) if ends => return Err(error),
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        let late =
            |_| Error::unavailable(format!("plugin {} did not respond within {} s", plugin.name, limit.as_secs()));
        tokio::time::timeout(limit, wait).await.map_err(late)?
    }

    /// Returns the last lines of a plugin's output, to explain a failed start.
    async fn last_log_lines(self: &Arc<Self>, plugin: &PluginInfo) -> String {
        let options = LogOptions { stdout: true, stderr: true, tail: Some(LINES_SHOWN), ..LogOptions::default() };
        let Ok(mut lines) = self.logs.read(plugin.container.as_str(), options).await else { return String::new() };
        let mut text = String::new();
        while let Some(line) = lines.recv().await {
            text += &String::from_utf8_lossy(&line.data);
        }
        if text.trim().is_empty() { String::new() } else { format!("; its last output: {}", text.trim()) }
    }

    pub(crate) async fn disable(self: &Arc<Self>, name: &str, force: bool) -> Result<()> {
        let _turn = self.turn.lock().await;
        let mut plugin = self.installed.get(name)?;
        if !plugin.enabled {
            return Err(Error::conflict(format!("plugin {} is already disabled", plugin.name)));
        }
        if !force {
            self.check_plugin_unused(&plugin)?;
        }
        plugin.enabled = false;
        self.installed.save(plugin.clone())?;
        let stopped = self.containers.stop(plugin.container.as_str(), None, None).await;
        if let Err(error) = stopped
            && error.kind != skep_model::ErrorKind::NotModified
        {
            return Err(error);
        }
        self.events.emit_object_event("plugin", "disable", &plugin.name, &[("name", &plugin.name)]);
        Ok(())
    }

    /// At engine startup, removes the leftovers of plugins that have no `plugin.json`, and stops the containers of
    /// disabled plugins.
    pub(crate) async fn clean_up_at_startup(self: &Arc<Self>) {
        let plugins = self.installed.list();
        let known: BTreeSet<&str> = plugins.iter().map(|plugin| plugin.container.as_str()).collect();
        let containers = self.registry.list_all();
        for id in self.installed.ids_without_state_file() {
            let mut own = containers.iter().map(|container| container.info()).filter(|info| info.plugin == id);
            // An interrupted install never started its container, so a started one means a lost record.
            if own.any(|info| info.state.started_at.is_set()) {
                log_unreadable_state_file(&self.installed.plugin_dir(&id), "it is missing");
            } else if let Err(error) = self.installed.remove(&id) {
                tracing::warn!(plugin = id, %error, "cannot remove the leftovers of an interrupted plugin installation");
            }
        }
        for info in containers.iter().map(|container| container.info()).filter(|info| !info.plugin.is_empty()) {
            // An interrupted upgrade leaves a second container.
            if !known.contains(info.id.as_str()) && !self.installed.has_unreadable_state_file(&info.plugin) {
                self.remove_container_and_image(&info.id, &info.image_id).await;
            }
        }
        for entry in std::fs::read_dir(self.paths.plugin_run_dirs_parent()).into_iter().flatten().flatten() {
            let place = entry.file_name().to_string_lossy().into_owned();
            let has_plugin = plugins.iter().any(|plugin| plugin.id.starts_with(&place));
            if !has_plugin && !self.installed.has_unreadable_state_file(&place) {
                run_dir::clear_plugin_run_dir(&self.paths, &place);
            }
        }
        let used: BTreeSet<String> = self.registry.list_all().iter().map(|one| one.info().image_id.clone()).collect();
        // A container whose record is lost may be using any image.
        let spared = |image: &String| used.contains(image) || used.contains("");
        for image in self.images.store().plugin_image_ids().iter().filter(|image| !spared(image)) {
            if let Err(error) = self.images.remove(image, true) {
                tracing::debug!(%image, %error, "cannot remove an unused plugin image");
            }
        }
        for plugin in plugins.iter().filter(|plugin| !plugin.enabled) {
            // Fails if the container is not running, which is the desired state.
            let _ = self.containers.stop(plugin.container.as_str(), Some(0), None).await;
        }
    }

    /// Starts the enabled plugins at engine startup. Cancels the token `ready` once all of them have responded or timed
    /// out. That is the signal to start containers, which can depend on plugin volumes.
    pub(crate) fn start_enabled_plugins(self: &Arc<Self>, ready: CancellationToken) {
        let enabled: Vec<PluginInfo> = self.installed.list().into_iter().filter(|plugin| plugin.enabled).collect();
        if enabled.is_empty() {
            return ready.cancel();
        }
        let this = self.clone();
        self.tasks.spawn_task_delaying_shutdown(async move {
            // Start concurrently, since each may be slow to respond.
            let starts = enabled.iter().map(async |plugin| {
                if let Err(error) = this.restart_at_startup(plugin).await {
                    tracing::error!(plugin = plugin.name, %error, "a plugin does not run; its volumes cannot be mounted");
                }
            });
            join_all(starts).await;
            ready.cancel();
        });
    }

    async fn restart_at_startup(self: &Arc<Self>, plugin: &PluginInfo) -> Result<()> {
        let info = self.registry.find_container_info(plugin.container.as_str())?;
        let place = self.paths.plugin_run_dir(&plugin.id).join("m");
        let cut_off = !crate::sys::mount_propagation::is_shared_mount(&place).unwrap_or(false);
        if info.state.status.is_running() && cut_off {
            // This daemon is in a new mount namespace, so the plugin's mounts would not reach it. Restart the plugin.
            self.containers.stop(plugin.container.as_str(), None, None).await?;
        }
        match self.containers.start(plugin.container.as_str()).await {
            Err(error) if error.kind != skep_model::ErrorKind::NotModified => return Err(error),
            _ => {}
        }
        self.wait_until_ready(plugin, START_TIMEOUT).await
    }
}

/// Converts a plugin's mount to a container mount. Returns `None` for a bind mount without a source.
fn to_container_mount(own: &config::PluginMount) -> Result<Option<Mount>> {
    let has = |word: &str| own.options.iter().any(|option| option == word);
    let propagation = own.options.iter().find(|option| mounts::is_propagation_mode(option));
    let mut mount = Mount {
        target: own.destination.clone(),
        readonly: has("ro"),
        propagation: propagation.cloned().unwrap_or_default(),
        ..Mount::default()
    };
    match own.kind.as_str() {
        "tmpfs" => mount.kind = MountKind::Tmpfs,
        "bind" | "" => {
            let Some(source) = own.source.clone().filter(|source| !source.is_empty()) else { return Ok(None) };
            if !std::path::Path::new(&source).exists() {
                std::fs::create_dir_all(&source)?;
            }
            mount.source = source;
        }
        other => {
            return Err(Error::not_implemented(format!("mounts of the type {other} are not supported in plugins")));
        }
    }
    Ok(Some(mount))
}
