//! Records of managed plugins.
//!
//! `<data root>/plugins/<id>/` holds our record, `plugin.json`, and an exact copy of the registry's `config.json`.

use super::client::{PluginAddress, PluginClient};
use super::config::{self, PluginConfig, PluginSettings};
use crate::dir_cleanup::{has_removal_suffix, list_subdirectories, remove_dir_tree};
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use serde::{Deserialize, Serialize};
use skep_fs::state_file::{self, UnreadableFileError};
use skep_model::id::ContainerId;
use skep_model::image::ImageReference;
use skep_model::{Error, Result};
use skep_os::Durability;
use skep_os::lock_ignoring_poison;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const RECORD: &str = "plugin.json";

/// The record of an installed plugin.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PluginInfo {
    pub id: String,
    /// The plugin's name including its tag, which volumes use as their driver name.
    pub name: String,
    /// The full reference that the plugin was pulled from.
    pub reference: String,
    pub enabled: bool,
    pub settings: PluginSettings,
    pub config: PluginConfig,
    /// The container that the plugin runs in.
    pub container: ContainerId,
}

/// The installed managed plugins, by ID.
#[derive(Debug)]
pub(crate) struct InstalledPlugins {
    root: PathBuf,
    table: Mutex<BTreeMap<String, PluginInfo>>,
    /// The IDs of the plugins whose `plugin.json` cannot be read. Their data is never cleaned up automatically.
    unreadable: Mutex<BTreeSet<String>>,
    paths: Arc<EnginePaths>,
}

impl InstalledPlugins {
    pub(crate) fn open(shared: &SharedEngineContext) -> Result<Self> {
        let root = shared.config.data_root.join("plugins");
        let paths = shared.paths.clone();
        crate::data_dir_permissions::create_private_dir(&root)?;
        let mut table = BTreeMap::new();
        let mut unreadable = BTreeSet::new();
        let (names, complete) = list_subdirectories(&root);
        if let Err(error) = complete {
            tracing::error!(directory = %root.display(), %error, "plugins may be missing until the daemon starts again");
            unreadable.insert(String::new());
        }
        for name in names {
            let directory = root.join(&name);
            match load_plugin_record(&directory.join(RECORD)) {
                Ok(Some(plugin)) if plugin.id == name => {
                    table.insert(name, plugin);
                }
                _ if has_removal_suffix(&name) => {
                    if let Err(error) = remove_dir_tree(&directory) {
                        tracing::warn!(%error, "cannot delete the files of a removed plugin");
                    }
                }
                Ok(None) => {
                    unreadable.insert(name);
                }
                other => {
                    let reason = other.err().map_or_else(|| "it is another plugin's".to_owned(), |error| error.why);
                    log_unreadable_state_file(&directory, &reason);
                    unreadable.insert(name);
                }
            }
        }
        Ok(Self { root, table: Mutex::new(table), unreadable: Mutex::new(unreadable), paths })
    }

    /// Whether `id`, a full ID or a prefix, could belong to a plugin whose `plugin.json` cannot be read.
    pub(crate) fn has_unreadable_state_file(&self, id: &str) -> bool {
        lock_ignoring_poison(&self.unreadable).iter().any(|known| known.is_empty() || known.starts_with(id))
    }

    /// Returns the IDs of the plugins whose directory has no `plugin.json`, because the installation was interrupted or
    /// the file was lost.
    pub(crate) fn ids_without_state_file(&self) -> Vec<String> {
        let unreadable = lock_ignoring_poison(&self.unreadable);
        unreadable.iter().filter(|id| !id.is_empty() && !self.plugin_dir(id).join(RECORD).exists()).cloned().collect()
    }

    pub(crate) fn list(&self) -> Vec<PluginInfo> {
        lock_ignoring_poison(&self.table).values().cloned().collect()
    }

    /// Finds a plugin by ID, name (with or without `:latest`) or unique ID prefix.
    ///
    /// # Errors
    /// No installed plugin matches (`plugin "x" not found`).
    pub(crate) fn get(&self, name: &str) -> Result<PluginInfo> {
        let table = lock_ignoring_poison(&self.table);
        let full = ImageReference::parse(name).map(|reference| reference.with_default_tag().to_familiar_string());
        let by_name = table.values().find(|plugin| full.as_ref().is_ok_and(|full| plugin.name == *full));
        let mut by_prefix = table.values().filter(|plugin| !name.is_empty() && plugin.id.starts_with(name));
        let found = by_name.or_else(|| by_prefix.next().filter(|_| by_prefix.next().is_none()));
        found.cloned().ok_or_else(|| Error::not_found(format!("plugin \"{name}\" not found")))
    }

    pub(crate) fn plugin_dir(&self, id: &str) -> PathBuf {
        self.root.join(id)
    }

    pub(crate) fn save(&self, plugin: PluginInfo) -> Result<()> {
        let bytes = serde_json::to_vec(&plugin).map_err(|error| Error::internal(error.to_string()))?;
        state_file::write_state_file(&self.plugin_dir(&plugin.id).join(RECORD), &bytes, Durability::Durable)?;
        lock_ignoring_poison(&self.table).insert(plugin.id.clone(), plugin);
        Ok(())
    }

    pub(crate) fn remove(&self, id: &str) -> Result<()> {
        lock_ignoring_poison(&self.table).remove(id);
        lock_ignoring_poison(&self.unreadable).remove(id);
        remove_dir_tree(&self.plugin_dir(id))
    }

    /// Returns the managed plugin that a volume driver name refers to, if any.
    ///
    /// # Errors
    /// The plugin is disabled.
    pub(crate) fn client_for_driver_name(&self, name: &str) -> Result<Option<PluginClient>> {
        let Ok(plugin) = self.get(name) else { return Ok(None) };
        if !plugin.enabled {
            return Err(Error::conflict(format!("plugin {} found but disabled", plugin.name)));
        }
        Ok(Some(self.plugin_client(&plugin)))
    }

    /// Returns handles for all enabled plugins.
    pub(crate) fn enabled_plugins(&self) -> Vec<PluginClient> {
        self.list().iter().filter(|plugin| plugin.enabled).map(|plugin| self.plugin_client(plugin)).collect()
    }

    pub(crate) fn plugin_client(&self, plugin: &PluginInfo) -> PluginClient {
        let dir = self.paths.plugin_run_dir(&plugin.id);
        PluginClient {
            name: plugin.name.clone(),
            address: PluginAddress::Unix(dir.join("s").join(&plugin.config.interface.socket)),
            mounts: Some((plugin.config.propagated_mount.clone().into(), dir.join("m"))),
        }
    }
}

pub(crate) fn log_unreadable_state_file(directory: &Path, reason: &str) {
    tracing::error!(
        file = %directory.join(RECORD).display(), reason,
        "the record of a plugin cannot be read: the plugin is left as it is and cannot be used. \
         Put the file back and start the daemon again, or reinstall the plugin and delete the directory"
    );
}

fn load_plugin_record(path: &Path) -> Result<Option<PluginInfo>, UnreadableFileError> {
    let Some(bytes) = state_file::read_bytes(path)? else { return Ok(None) };
    config::parse_json_case_insensitive(&bytes).map(Some).map_err(|error| UnreadableFileError::new(path, error, bytes))
}
