//! Merges compose files according to the Compose Specification.

use crate::error::{Error, Result};
use crate::yaml_tree::{Map, MergeMode, Node, Value};
use std::collections::{BTreeMap, BTreeSet, btree_map};

/// Merges the compose file `over` onto the earlier file `base`. Both must already be rewritten to the long syntax.
///
/// # Errors
/// A value overrides one of a different kind (scalar, list or mapping).
pub(crate) fn merge(base: Node, over: Node) -> Result<Node> {
    merge_at_path(base, over, &mut Vec::new())
}

/// Merges the service `over` onto the service `base`, for `extends`.
///
/// # Errors
/// A value overrides one of a different kind (scalar, list or mapping).
pub(crate) fn merge_service(base: Node, over: Node) -> Result<Node> {
    merge_at_path(base, over, &mut vec!["services".into(), "*".into()])
}

/// Removes the `!reset` entries that remain after merging because they had no earlier value to reset.
pub(crate) fn remove_reset_entries(node: &mut Node) {
    match &mut node.value {
        Value::Map(map) => {
            map.retain(|_, entry| entry.node.merge != MergeMode::Reset);
            map.values_mut().for_each(|entry| remove_reset_entries(&mut entry.node));
        }
        Value::List(items) => items.iter_mut().for_each(remove_reset_entries),
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) | Value::Text(_) => {}
    }
}

fn merge_at_path(base: Node, over: Node, path: &mut Vec<String>) -> Result<Node> {
    if over.merge != MergeMode::Together || over.is_null() && !null_overrides_earlier_value(path) {
        // A null does not override the base value, but it may be the only value that a mapping key has.
        return Ok(if over.is_null() && over.merge == MergeMode::Together { base } else { over });
    }
    let at = over.at.clone();
    let value = match (base.value, over.value) {
        (Value::Map(below), Value::Map(above)) if is_logging_section(path) && log_drivers_differ(&below, &above) => {
            Value::Map(above)
        }
        (Value::Map(below), Value::Map(above)) => Value::Map(merge_maps(below, above, path)?),
        (_, above) if is_command_field(path) => above,
        (Value::List(below), Value::List(above)) if is_ipam_subnets_field(path) => {
            Value::List(merge_subnets(&below, above, path)?)
        }
        (Value::List(below), Value::List(above)) => Value::List(merge_lists(below, above, path)),
        (Value::Null, above) => above,
        (below, above) if value_kind(&below) != value_kind(&above) => {
            return Err(Error::at_position(
                &at,
                format!("cannot override {}: the values have different types", path.join(".")),
            ));
        }
        (_, above) => above,
    };
    Ok(Node { at, value, merge: MergeMode::Together })
}

fn value_kind(value: &Value) -> u8 {
    match value {
        Value::List(_) => 1,
        Value::Map(_) => 2,
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) | Value::Text(_) => 0,
    }
}

fn merge_maps(mut below: Map, above: Map, path: &mut Vec<String>) -> Result<Map> {
    for (key, mut entry) in above {
        if entry.node.merge == MergeMode::Reset {
            below.remove(&key);
            continue;
        }
        match below.remove(&key) {
            // An `x-` extension may have a different kind of value in each file.
            Some(old) if !key.starts_with("x-") || value_kind(&old.node.value) == value_kind(&entry.node.value) => {
                path.push(key.clone());
                entry.node = merge_at_path(old.node, entry.node, path)?;
                path.pop();
            }
            _ => {}
        }
        below.insert(key, entry);
    }
    Ok(below)
}

/// Merges the list `above`, from an overriding compose file, into the list `below`. An entry replaces an earlier entry
/// for the same thing, such as a mount with the same target.
fn merge_lists(below: Vec<Node>, above: Vec<Node>, path: &[String]) -> Vec<Node> {
    let within =
        if path.first().is_some_and(|first| first == "services") { path.get(2..).unwrap_or(&[]) } else { path };
    let within: Vec<&str> = within.iter().map(String::as_str).collect();
    let identity = match within.as_slice() {
        [key] => dedup_key_fn_for_list(key),
        _ => whole_value_dedup_key,
    };
    let mut places: BTreeMap<String, usize> = below.iter().enumerate().map(|(i, node)| (identity(node), i)).collect();
    let mut merged = below;
    for item in above {
        match places.entry(identity(&item)) {
            btree_map::Entry::Occupied(place) => merged[*place.get()] = item,
            btree_map::Entry::Vacant(place) => {
                place.insert(merged.len());
                merged.push(item);
            }
        }
    }
    merged
}

/// Removes duplicate entries from one of a service's lists, keeping the last of each. `key` names the list, such as
/// `ports`, and determines which entries count as duplicates.
pub(crate) fn deduplicate(key: &str, items: Vec<Node>) -> Vec<Node> {
    merge_lists(Vec::new(), items, &[key.to_owned()])
}

/// Returns the first entry of `items` that duplicates an earlier one. `key` names the service's list, such as `ports`,
/// and determines which entries count as duplicates.
pub(crate) fn first_duplicate<'n>(key: &str, items: &'n [Node]) -> Option<&'n Node> {
    let identity = dedup_key_fn_for_list(key);
    let mut seen = BTreeSet::new();
    items.iter().find(|item| !seen.insert(identity(item)))
}

/// Returns a function that maps a list entry to the string by which duplicates are detected, such as a mount's target
/// path. `key` names the service's list, such as `volumes`.
fn dedup_key_fn_for_list(key: &str) -> fn(&Node) -> String {
    match key {
        "ports" => |node| list_entry_dedup_key(node, port_dedup_key),
        "volumes" => |node| list_entry_dedup_key(node, |node| normalize_path(&node.get_string_or_empty("target"))),
        "devices" => |node| list_entry_dedup_key(node, |node| node.get_string_or_empty("target")),
        "secrets" => |node| list_entry_dedup_key(node, |node| secret_or_config_dedup_key(node, "/run/secrets")),
        "configs" => |node| list_entry_dedup_key(node, |node| secret_or_config_dedup_key(node, "")),
        "env_file" => |node| list_entry_dedup_key(node, |node| node.get_string_or_empty("path")),
        _ => whole_value_dedup_key,
    }
}

/// Returns a list entry's whole value as the string by which duplicates are detected, so `80` and `"80"` are the same
/// entry.
fn whole_value_dedup_key(node: &Node) -> String {
    node.as_text().unwrap_or_else(|| node.to_json().to_string())
}

/// Returns the string by which duplicates of a list entry are detected. For an entry in compose's long syntax this is
/// the result of `identity`, and for one in the short syntax it is the whole value. An entry remains in the short
/// syntax only if it is invalid or its variables are not substituted yet.
fn list_entry_dedup_key(node: &Node, identity: fn(&Node) -> String) -> String {
    if node.is_scalar() { whole_value_dedup_key(node) } else { identity(node) }
}

fn port_dedup_key(node: &Node) -> String {
    let part = |key: &str, default: &str| {
        Some(node.get_string_or_empty(key)).filter(|t| !t.is_empty()).unwrap_or_else(|| default.into())
    };
    let address = part("host_ip", "0.0.0.0");
    let protocol = part("protocol", "tcp");
    format!("{address}:{}:{}/{protocol}", part("published", ""), part("target", ""))
}

/// Returns the mount path of a secret or config. A relative name is resolved against `directory`.
fn secret_or_config_dedup_key(node: &Node, directory: &str) -> String {
    let target = node.get_string_or_empty("target");
    let name = if target.is_empty() { node.get_string_or_empty("source") } else { target };
    normalize_path(&if name.starts_with('/') { name } else { format!("{directory}/{name}") })
}

fn normalize_path(path: &str) -> String {
    let trimmed = path.trim_end_matches('/');
    if trimmed.is_empty() { path.to_owned() } else { trimmed.to_owned() }
}

/// Returns whether the value at `path` is a command, which is replaced rather than merged.
fn is_command_field(path: &[String]) -> bool {
    let within: Vec<&str> = path.iter().skip(2).map(String::as_str).collect();
    matches!(within.as_slice(), ["command" | "entrypoint"] | ["healthcheck", "test"])
}

fn is_ipam_subnets_field(path: &[String]) -> bool {
    path.len() == 4 && path[0] == "networks" && path[2] == "ipam" && path[3] == "config"
}

/// Merges the IPAM subnets of an earlier compose file (`below`) and an overriding one (`above`). Only the subnets in
/// `above` are kept, and each inherits unset options from the same subnet in `below`.
fn merge_subnets(below: &[Node], above: Vec<Node>, path: &mut Vec<String>) -> Result<Vec<Node>> {
    let mut known: BTreeMap<String, &Node> =
        below.iter().map(|node| (node.get_string_or_empty("subnet"), node)).collect();
    let one = |node: Node| match known.remove(&node.get_string_or_empty("subnet")) {
        Some(old) => merge_at_path(old.clone(), node, path),
        None => Ok(node),
    };
    above.into_iter().map(one).collect()
}

/// Returns whether `path` is a `logging` section. That section is a special case when merging files, because its
/// options are not merged if the log drivers differ.
fn is_logging_section(path: &[String]) -> bool {
    path.len() == 3 && path[2] == "logging"
}

fn log_drivers_differ(below: &Map, above: &Map) -> bool {
    match (below.get("driver"), above.get("driver")) {
        (Some(below), Some(above)) => below != above,
        _ => false,
    }
}

/// Returns whether a null at `path` overrides the earlier file's value. This holds only for environment variables,
/// where null means "take the value from the caller's environment".
fn null_overrides_earlier_value(path: &[String]) -> bool {
    path.len() == 4 && path[2] == "environment"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::long_syntax::{LongSyntaxRewriter, rewrite_to_long_syntax};
    use serde_json::Value as Json;
    use serde_json::json;

    fn merged(base: &str, over: &str) -> std::result::Result<Json, String> {
        let load = |text: &str| {
            let mut node = crate::yaml::parse("f.yml", text).unwrap().remove(0);
            rewrite_to_long_syntax(
                &mut node,
                &LongSyntaxRewriter::new(
                    std::path::Path::new("/p"),
                    None,
                    crate::schema_types::DeploymentTarget::Stack,
                ),
            )
            .unwrap();
            node
        };
        let mut node = merge(load(base), load(over)).map_err(|error| error.to_string())?;
        remove_reset_entries(&mut node);
        Ok(node.to_json()["services"]["a"].clone())
    }

    fn check(base: &str, over: &str, expect: Json) {
        let wrap = |text: &str| format!("services:\n  a: {text}\n");
        assert_eq!(merged(&wrap(base), &wrap(over)).unwrap(), expect, "{base} under {over}");
    }

    #[test]
    fn scalars_and_commands_are_replaced_lists_grow() {
        check("{image: x, command: a b}", "{image: y, command: [c]}", json!({"image": "y", "command": ["c"]}));
        check("{cap_add: [A, B]}", "{cap_add: [B, C]}", json!({"cap_add": ["A", "B", "C"]}));
        check("{image: x}", "{image: }", json!({"image": "x"}));
        check("{entrypoint: [a]}", "{entrypoint: []}", json!({"entrypoint": []}));
    }

    #[test]
    fn lists_with_an_identity_merge_by_it() {
        check(
            "{volumes: ['a:/x', 'b:/y']}",
            "{volumes: ['c:/x:ro']}",
            json!({"volumes": [
                {"type": "volume", "source": "c", "target": "/x", "read_only": true},
                {"type": "volume", "source": "b", "target": "/y"}]}),
        );
        check(
            "{environment: [A=1, B=2]}",
            "{environment: {B: 3, C: }}",
            json!({"environment": {"A": "1", "B": "3", "C": null}}),
        );
        check("{environment: [A=1]}", "{environment: [A]}", json!({"environment": {"A": null}}));
        check(
            "{secrets: [s]}",
            "{secrets: [{source: s, mode: 0400}]}",
            json!({"secrets": [{"source": "s", "mode": 256}]}),
        );
        let ports = merged("services: {a: {ports: ['80:80']}}", "services: {a: {ports: ['80:80', '81:81']}}").unwrap();
        assert_eq!(ports["ports"].as_array().unwrap().len(), 2);
    }

    #[test]
    fn later_entries_take_the_place_of_earlier_ones_whole() {
        check(
            "{volumes: ['./b:/b:ro'], configs: [c1]}",
            "{volumes: ['data:/b/'], configs: [{source: c2, target: /c1}]}",
            json!({
                "volumes": [{"type": "volume", "source": "data", "target": "/b/"}],
                "configs": [{"source": "c2", "target": "/c1"}],
            }),
        );
        check("{volumes: ['./b:/b']}", "{volumes: [/b]}", json!({"volumes": [{"type": "volume", "target": "/b"}]}));
        check(
            "{secrets: [a]}",
            "{secrets: [{source: b, target: /run/secrets/a}]}",
            json!({"secrets": [{"source": "b", "target": "/run/secrets/a"}]}),
        );
    }

    #[test]
    fn the_later_file_says_which_subnets_there_are() {
        let load = |text: &str| crate::yaml::parse("f.yml", text).unwrap().remove(0);
        let base = "networks: {n: {ipam: {config: [{subnet: a, gateway: g}, {subnet: b}]}}}\nx-a: {b: 1}";
        let over = "networks: {n: {ipam: {config: [{subnet: a, ip_range: r}, {subnet: c}]}}}\nx-a: [b]";
        let merged = merge(load(base), load(over)).unwrap().to_json();
        let expect = json!([{"subnet": "a", "gateway": "g", "ip_range": "r"}, {"subnet": "c"}]);
        assert_eq!((&merged["networks"]["n"]["ipam"]["config"], &merged["x-a"]), (&expect, &json!(["b"])));
    }

    #[test]
    fn logging_of_another_driver_replaces() {
        check("{logging: {driver: a, options: {x: 1}}}", "{logging: {driver: b}}", json!({"logging": {"driver": "b"}}));
        check(
            "{logging: {driver: a, options: {x: 1}}}",
            "{logging: {options: {y: 2}}}",
            json!({"logging": {"driver": "a", "options": {"x": 1, "y": 2}}}),
        );
    }

    #[test]
    fn tags_take_away_or_replace() {
        check("{cap_add: [A], image: x}", "{cap_add: !reset [], image: !reset null}", json!({}));
        check("{cap_add: [A]}", "{cap_add: !override [B]}", json!({"cap_add": ["B"]}));
        check("{image: x}", "{user: !reset null}", json!({"image": "x"}));
        check(
            "{labels: {a: 1, b: 2}, environment: [A=1, B=2], ulimits: {nofile: 1, nproc: 2}}",
            "{labels: {a: !reset null}, environment: {A: !reset null}, ulimits: {nofile: !reset null}}",
            json!({"labels": {"b": "2"}, "environment": {"B": "2"}, "ulimits": {"nproc": {"soft": 2, "hard": 2}}}),
        );
    }

    #[test]
    fn kinds_must_agree() {
        let said = merged("x-a: 1\nservices: {a: {deploy: {mode: x}}}", "services: {a: {deploy: [b]}}").unwrap_err();
        assert!(said.contains("f.yml:1:") && said.contains("services.a.deploy"), "{said}");
    }
}
