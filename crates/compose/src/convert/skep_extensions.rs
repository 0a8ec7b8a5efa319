//! Converts a service's `x-skep` extension and its HTTPS ports to `skep.*` labels.

use super::list_to_strings;
use crate::error::Result;
use crate::yaml_tree::Node;
use serde_json::{Map, Value as Json};

/// The keys of `x-skep`. Each becomes the label `skep.KEY`, whose value the managers validate.
const KEYS: [&str; 24] = [
    "backup",
    "backup-command",
    "backup-keep",
    "backup-secret",
    "backup-to",
    "devices",
    "follow-tag",
    "follow-tag-nodes",
    "gpus",
    "https",
    "https-max-body",
    "https-secret",
    "https-timeout",
    "ipc",
    "pid",
    "privileged",
    "schedule",
    "schedule-missed",
    "schedule-overlap",
    "schedule-zone",
    "security-opt",
    "session-affinity",
    "shm-size",
    "volumes",
];
const ROUTES_LABEL: &str = "skep.https";

pub(super) fn is_https_route(port: &Node) -> bool {
    port.get_string_or_empty("protocol") == "https"
}

/// Returns the `skep.*` labels for a service.
///
/// # Errors
/// A key is unknown, or a value is neither a scalar nor a list of scalars.
pub(super) fn convert_x_skep_to_labels(service: &Node) -> Result<Map<String, Json>> {
    let mut labels = Map::new();
    let given = service.get("x-skep").filter(|own| !own.is_null());
    if let Some(own) = given.filter(|own| own.as_map().is_none()) {
        return Err(own.error_at_node("x-skep must be a mapping"));
    }
    for (key, value) in given.into_iter().flat_map(Node::entries) {
        // Accept underscores too, as in Compose's own keys.
        let name = key.replace('_', "-");
        if !KEYS.contains(&name.as_str()) {
            return Err(value.error_at_node(&format!("x-skep has no key \"{key}\": it has {}", KEYS.join(", "))));
        }
        if value.as_map().is_some() || !value.list_items().iter().all(Node::is_scalar) {
            return Err(value.error_at_node(&format!("x-skep: {key} must be a value, or a list of values")));
        }
        labels.insert(
            format!("skep.{name}"),
            value.as_text().unwrap_or_else(|| list_to_strings(Some(value)).join(",")).into(),
        );
    }
    let ports = service.get("ports").map_or(&[][..], Node::list_items).iter().filter(|port| is_https_route(port));
    let mut routes: Vec<String> = ports
        .map(|port| format!("{}:{}", port.get_string_or_empty("host_ip"), port.get_string_or_empty("target")))
        .collect();
    if !routes.is_empty() {
        routes.extend(labels.get(ROUTES_LABEL).and_then(Json::as_str).map(str::to_owned));
        labels.insert(ROUTES_LABEL.into(), routes.join(",").into());
    }
    Ok(labels)
}
