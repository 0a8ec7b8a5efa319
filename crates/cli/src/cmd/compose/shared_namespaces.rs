//! Finds the other containers whose namespaces or volumes a container uses, and normalizes mount paths.

use skep_api_types::host_config::HostConfig;
use std::collections::BTreeSet;

/// Returns the IDs or names of the containers whose namespaces or volumes a container with `host` uses.
pub(super) fn containers_providing_namespaces_or_volumes(host: &HostConfig) -> BTreeSet<String> {
    let mut containers = BTreeSet::new();
    for mode in host.namespace_modes() {
        containers.extend(mode.strip_prefix("container:").map(str::to_owned));
    }
    for source in host.volumes_from.iter().flatten() {
        containers.insert(text_before_colon(source));
    }
    containers
}

/// Normalizes a container path to the form that the daemon reports.
pub(super) fn normalize_path(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    format!("/{}", parts.join("/"))
}

pub(super) fn text_before_colon(text: &str) -> String {
    text.split(':').next().unwrap_or_default().to_owned()
}
