//! Finds the other containers whose namespaces or volumes a container uses, and normalizes mount paths.

use crate::table_cell::format_cell;
use serde_json::Value;
use std::collections::BTreeSet;

/// The `HostConfig` fields that can join another container's namespace.
pub(super) const NAMESPACE_FIELDS: [&str; 3] = ["NetworkMode", "PidMode", "IpcMode"];

/// Returns the IDs or names of the containers whose namespaces or volumes `container` was created to use.
pub(super) fn containers_providing_namespaces_or_volumes(container: &Value) -> BTreeSet<String> {
    let host = &container["HostConfig"];
    let spaces = NAMESPACE_FIELDS
        .iter()
        .filter_map(|field| format_cell(&host[*field]).strip_prefix("container:").map(str::to_owned));
    spaces.chain(json_to_strings(&host["VolumesFrom"]).iter().map(|source| text_before_colon(source))).collect()
}

/// Normalizes a container path to the form that the daemon reports.
pub(super) fn normalize_path(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    format!("/{}", parts.join("/"))
}

pub(super) fn text_before_colon(text: &str) -> String {
    text.split(':').next().unwrap_or_default().to_owned()
}

pub(super) fn json_to_strings(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().map(format_cell).collect()
}
