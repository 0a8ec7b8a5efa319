//! Converts a service's `x-skep` extension and its HTTPS ports to `skep.*` labels.

use super::list_to_strings;
use crate::error::Result;
use crate::mounted_paths::PATHS_KEY;
use crate::yaml_tree::Node;
use skep_settings::{HTTPS, PREFIX, Setting, ValueType};
use std::collections::BTreeMap;

pub(super) fn is_https_route(port: &Node) -> bool {
    port.get_string_or_empty("protocol") == "https"
}

/// Returns the `skep.*` labels for a service. The managers validate their values.
///
/// # Errors
/// A key is unknown, or a value is neither a scalar nor a list of scalars.
pub(super) fn convert_x_skep_to_labels(service: &Node) -> Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    let given = service.get("x-skep").filter(|own| !own.is_null());
    if let Some(own) = given.filter(|own| own.as_map().is_none()) {
        return Err(own.error_at_node("x-skep must be a mapping"));
    }
    for (key, value) in given.into_iter().flat_map(Node::entries).filter(|(key, _)| *key != PATHS_KEY) {
        let (name, place) = key.split_at(key.find('@').filter(|_| key.starts_with("https")).unwrap_or(key.len()));
        // Accept underscores too, as in Compose's own keys.
        let name = name.replace('_', "-");
        let setting = skep_settings::find(&format!("{PREFIX}{name}{place}"));
        let Some(setting) = setting.filter(|setting| setting.is_in_x_skep) else {
            return Err(value.error_at_node(&unknown_key_message(key, &name)));
        };
        let values = match value.as_text() {
            Some(text) => Some(vec![text]),
            None if setting.value_type == ValueType::Headers => header_lines(value),
            None if value.as_map().is_some() || !value.list_items().iter().all(Node::is_scalar) => None,
            None => Some(list_to_strings(Some(value))),
        };
        let values = values
            .ok_or_else(|| value.error_at_node(&format!("x-skep: {key} must be a value, or a list of values")))?;
        if values.len() > 1 && [skep_settings::FORK_SCRUB, skep_settings::DRILL_COMMAND].contains(&setting.label) {
            return Err(value.error_at_node(&format!("x-skep: {key} is a shell command: write it as one string")));
        }
        let mut lists = BTreeMap::<&str, Vec<&str>>::new();
        for text in &values {
            // As in a flag, a value may begin with its place. Variables are interpolated there, and not in a key.
            let has_place = setting.is_per_route() && text.starts_with('@');
            let (place, text) = text.split_once('=').filter(|_| has_place).unwrap_or((place, text));
            lists.entry(place).or_default().push(text);
        }
        if lists.is_empty() {
            lists.insert(place, Vec::new());
        }
        let separator = setting.value_type.separator().unwrap_or(",");
        for (place, list) in lists {
            labels.insert(format!("{}{place}", setting.label), list.join(separator));
        }
    }
    let ports = service.get("ports").map_or(&[][..], Node::list_items).iter().filter(|port| is_https_route(port));
    let mut routes: Vec<String> = ports
        .map(|port| format!("{}:{}", port.get_string_or_empty("host_ip"), port.get_string_or_empty("target")))
        .collect();
    if !routes.is_empty() {
        routes.extend(labels.get(HTTPS).cloned());
        labels.insert(HTTPS.into(), routes.join(","));
    }
    Ok(labels)
}

fn unknown_key_message(key: &str, name: &str) -> String {
    let mut keys: Vec<&str> = skep_settings::all().filter(|setting| setting.is_in_x_skep).map(Setting::name).collect();
    keys.push(PATHS_KEY);
    keys.sort_unstable();
    match skep_settings::closest_name(name, keys.iter().copied()) {
        Some(known) => format!("x-skep has no key \"{key}\": did you mean \"{known}\"?"),
        None => format!("x-skep has no key \"{key}\": it has {}", keys.join(", ")),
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
