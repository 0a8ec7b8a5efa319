//! Converts a service's `x-skep` extension and its HTTPS ports to `skep.*` labels.

use super::list_to_strings;
use crate::error::Result;
use crate::yaml_tree::Node;
use serde_json::{Map, Value as Json};
use std::collections::BTreeMap;

/// The keys of `x-skep`. Each becomes the label `skep.KEY`, whose value the managers validate. A key that
/// begins with `https-` may be followed by `@PLACE`.
pub const KEYS: [&str; 58] = [
    "autoscale-cpu",
    "autoscale-delay",
    "autoscale-max",
    "autoscale-min",
    "autoscale-requests",
    "backup",
    "backup-check",
    "backup-command",
    "backup-keep",
    "backup-keep-daily",
    "backup-keep-monthly",
    "backup-keep-weekly",
    "backup-password-secret",
    "backup-pause",
    "backup-secret",
    "backup-to",
    "bind-mounts",
    "devices",
    "failover",
    "failover-max-age",
    "follow-tag",
    "follow-tag-nodes",
    "gpus",
    "https",
    "https-access-log",
    "https-allow",
    "https-basic-auth",
    "https-challenge",
    "https-compress",
    "https-dns",
    "https-error-page",
    "https-forward-auth",
    "https-forward-auth-headers",
    "https-hsts",
    "https-maintenance",
    "https-max-body",
    "https-plain",
    "https-redirect",
    "https-request-headers",
    "https-response-headers",
    "https-secret",
    "https-sticky-cookie",
    "https-strip-prefix",
    "https-task-protocol",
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
    "standby",
    "standby-interval",
    "volumes",
];
/// Maximum number of edits between an unknown key and the one that is suggested for it.
const TYPO_DISTANCE_MAX: usize = 3;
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
        let (name, place) = key.split_at(key.find('@').filter(|_| key.starts_with("https")).unwrap_or(key.len()));
        // Accept underscores too, as in Compose's own keys.
        let name = name.replace('_', "-");
        if !KEYS.contains(&name.as_str()) || (name == "https" && !place.is_empty()) {
            return Err(value.error_at_node(&unknown_key_message(key, &name)));
        }
        let is_headers = matches!(name.as_str(), "https-request-headers" | "https-response-headers");
        let values = match value.as_text() {
            Some(text) => Some(vec![text]),
            None if is_headers => header_lines(value),
            None if value.as_map().is_some() || !value.list_items().iter().all(Node::is_scalar) => None,
            None => Some(list_to_strings(Some(value))),
        };
        let values = values
            .ok_or_else(|| value.error_at_node(&format!("x-skep: {key} must be a value, or a list of values")))?;
        let mut lists = BTreeMap::<&str, Vec<&str>>::new();
        for text in &values {
            // As in a flag, a value may begin with its place. Variables are interpolated there, and not in a key.
            let has_place = name.starts_with("https-") && text.starts_with('@');
            let (place, text) = text.split_once('=').filter(|_| has_place).unwrap_or((place, text));
            lists.entry(place).or_default().push(text);
        }
        if lists.is_empty() {
            lists.insert(place, Vec::new());
        }
        for (place, list) in lists {
            labels.insert(format!("skep.{name}{place}"), list.join(if is_headers { "\n" } else { "," }).into());
        }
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

fn unknown_key_message(key: &str, name: &str) -> String {
    let closest = KEYS.into_iter().map(|known| (strsim::damerau_levenshtein(name, known), known)).min();
    match closest.filter(|(distance, _)| *distance <= TYPO_DISTANCE_MAX) {
        Some((_, known)) => format!("x-skep has no key \"{key}\": did you mean \"{known}\"?"),
        None => format!("x-skep has no key \"{key}\": it has {}", KEYS.join(", ")),
    }
}

/// Lists headers as `Name: value`. YAML reads such a line as a mapping unless it is quoted, so both are accepted.
fn header_lines(node: &Node) -> Option<Vec<String>> {
    let header = |(name, value): (&String, &Node)| match value.is_null() {
        true => Some(format!("{name}:")),
        false => Some(format!("{name}: {}", value.as_text()?)),
    };
    match node.as_text() {
        Some(text) => Some(vec![text]),
        None if node.as_map().is_some() => node.entries().map(header).collect(),
        None => Some(node.list_items().iter().map(header_lines).collect::<Option<Vec<_>>>()?.concat()),
    }
}
