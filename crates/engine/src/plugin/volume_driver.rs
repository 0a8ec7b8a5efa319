//! Calls to volume plugins: the subsystem `VolumeDriver`.

use super::PluginClient;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) const SUBSYSTEM: &str = "VolumeDriver";
/// The timeout for creating, removing or mounting a volume, which may involve other hosts.
const WORK_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for read-only queries to a volume plugin.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A volume as reported by its plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct PluginVolume {
    pub(crate) name: String,
    #[serde(deserialize_with = "deserialize_null_as_empty")]
    pub(crate) mountpoint: String,
    #[serde(deserialize_with = "deserialize_null_as_empty")]
    created_at: String,
}

impl PluginVolume {
    pub(crate) fn creation_time(&self) -> Timestamp {
        Timestamp::parse_rfc3339(&self.created_at).unwrap_or(Timestamp::NEVER)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct GetResponse {
    volume: Option<PluginVolume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ListResponse {
    volumes: Option<Vec<PluginVolume>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MountResponse {
    mountpoint: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CapabilitiesResponse {
    capabilities: VolumeDriverCapabilities,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VolumeDriverCapabilities {
    scope: String,
}

/// Asks a plugin to create a volume.
pub(crate) async fn create_volume(plugin: &PluginClient, name: &str, options: &BTreeMap<String, String>) -> Result<()> {
    let _: Value = call_driver(plugin, "Create", &json!({"Name": name, "Opts": options}), WORK_TIMEOUT).await?;
    Ok(())
}

pub(crate) async fn remove_volume(plugin: &PluginClient, name: &str) -> Result<()> {
    let _: Value = call_driver(plugin, "Remove", &json!({"Name": name}), WORK_TIMEOUT).await?;
    Ok(())
}

/// Asks a plugin to mount a volume, and returns the host path of its content. `id` identifies this mount to the plugin,
/// and must be passed again to unmount it.
pub(crate) async fn mount_volume(plugin: &PluginClient, name: &str, id: &str) -> Result<PathBuf> {
    let reply: MountResponse = call_driver(plugin, "Mount", &json!({"Name": name, "ID": id}), WORK_TIMEOUT).await?;
    match reply.mountpoint.filter(|path| path.starts_with('/')) {
        Some(path) => plugin.to_host_path(path.into()),
        None => Err(Error::internal(format!("plugin \"{}\" returned no mount point for volume {name}", plugin.name))),
    }
}

pub(crate) async fn unmount_volume(plugin: &PluginClient, name: &str, id: &str) -> Result<()> {
    let _: Value = call_driver(plugin, "Unmount", &json!({"Name": name, "ID": id}), WORK_TIMEOUT).await?;
    Ok(())
}

/// Looks up a volume. Returns `None` if the plugin does not have it, which plugins report as an error.
pub(crate) async fn get_volume(plugin: &PluginClient, name: &str) -> Result<Option<PluginVolume>> {
    match call_driver::<GetResponse>(plugin, "Get", &json!({"Name": name}), QUERY_TIMEOUT).await {
        Ok(reply) => Ok(reply.volume.filter(|volume| volume.name == name)),
        Err(error) if error.kind == skep_model::ErrorKind::Unavailable => Err(error),
        Err(_) => Ok(None),
    }
}

pub(crate) async fn list_volumes(plugin: &PluginClient) -> Result<Vec<PluginVolume>> {
    let reply: ListResponse = call_driver(plugin, "List", &json!({}), QUERY_TIMEOUT).await?;
    Ok(reply.volumes.unwrap_or_default())
}

/// Whether the plugin's volumes have global scope, meaning that they are the same on every host. Old plugins that do
/// not implement the `Capabilities` call count as local.
pub(crate) async fn has_global_scope(plugin: &PluginClient) -> bool {
    let reply = call_driver::<CapabilitiesResponse>(plugin, "Capabilities", &json!({}), QUERY_TIMEOUT).await;
    reply.is_ok_and(|reply| reply.capabilities.scope == "global")
}

async fn call_driver<T: serde::de::DeserializeOwned>(
    plugin: &PluginClient,
    method: &str,
    request: &impl Serialize,
    limit: Duration,
) -> Result<T> {
    plugin.call(&format!("{SUBSYSTEM}.{method}"), request, limit).await
}

fn deserialize_null_as_empty<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.unwrap_or_default())
}
