//! Computes the `config-hash` label of networks and volumes exactly like docker compose, so that neither tool sees the
//! other's objects as changed. The hash is the SHA-256 of the definition as JSON, with fields in a fixed order and
//! empty ones omitted. Does no I/O.

use crate::table_cell::format_cell;
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The default volume driver.
const VOLUME_DRIVER: &str = "local";

/// Hashes a network's definition, including its name.
pub(super) fn hash_network(definition: &Value) -> String {
    let ipam = &definition["ipam"];
    let pools = ipam["config"].as_array().into_iter().flatten();
    let pools: Vec<String> = pools
        .map(|pool| {
            encode_object(&[
                ("subnet", encode_string(&pool["subnet"])),
                ("gateway", encode_string(&pool["gateway"])),
                ("ip_range", encode_string(&pool["ip_range"])),
                ("aux_addresses", encode_string_map(&pool["aux_addresses"])),
            ])
        })
        .collect();
    let pools = (!pools.is_empty()).then(|| format!("[{}]", pools.join(",")));
    let said = |key: &str| definition[key].as_bool().map(|on| on.to_string());
    hash_json(&encode_object(&[
        ("name", encode_string(&definition["name"])),
        ("driver", encode_string(&definition["driver"])),
        ("driver_opts", encode_string_map(&definition["driver_opts"])),
        // The only field that is included even when empty.
        ("ipam", Some(encode_object(&[("driver", encode_string(&ipam["driver"])), ("config", pools)]))),
        ("internal", encode_bool(&definition["internal"])),
        ("attachable", encode_bool(&definition["attachable"])),
        ("labels", encode_string_map(&definition["labels"])),
        ("enable_ipv4", said("enable_ipv4")),
        ("enable_ipv6", said("enable_ipv6")),
    ]))
}

/// Hashes a volume's definition, including its name.
pub(super) fn hash_volume(definition: &Value) -> String {
    hash_json(&encode_object(&[
        ("name", encode_string(&definition["name"])),
        ("driver", encode_string(&definition["driver"]).or_else(|| Some(encode_go_json_string(VOLUME_DRIVER)))),
        ("driver_opts", encode_string_map(&definition["driver_opts"])),
        ("labels", encode_string_map(&definition["labels"])),
    ]))
}

fn hash_json(json: &str) -> String {
    hex::encode(Sha256::digest(json.as_bytes()))
}

/// Encodes the fields that are present as a JSON object, in the given order.
fn encode_object(fields: &[(&str, Option<String>)]) -> String {
    let present = fields.iter().filter_map(|(name, value)| Some(format!("\"{name}\":{}", value.as_ref()?)));
    format!("{{{}}}", present.collect::<Vec<_>>().join(","))
}

fn encode_string(value: &Value) -> Option<String> {
    Some(format_cell(value)).filter(|word| !word.is_empty()).map(|word| encode_go_json_string(&word))
}

fn encode_bool(value: &Value) -> Option<String> {
    (value.as_bool() == Some(true)).then(|| "true".to_owned())
}

/// Encodes a string map as JSON, sorted by key. Returns `None` if it is empty.
fn encode_string_map(value: &Value) -> Option<String> {
    let map = value.as_object().filter(|map| !map.is_empty())?;
    let mut pairs: Vec<(&String, String)> =
        map.iter().map(|(key, value)| (key, encode_go_json_string(&format_cell(value)))).collect();
    pairs.sort();
    let pairs = pairs.iter().map(|(key, value)| format!("{}:{value}", encode_go_json_string(key)));
    Some(format!("{{{}}}", pairs.collect::<Vec<_>>().join(",")))
}

/// Encodes a JSON string like Go does, with HTML-sensitive characters escaped.
fn encode_go_json_string(word: &str) -> String {
    let mut go_json_string = Value::from(word).to_string();
    for (character, escaped) in
        [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")]
    {
        go_json_string = go_json_string.replace(character, escaped);
    }
    go_json_string
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fields_stand_in_their_order_and_empty_ones_are_left_out() {
        let definition = json!({"labels": {"b": 1, "a": "<&>"}, "name": "x_front", "internal": false,
            "enable_ipv6": false, "ipam": {"config": [{"gateway": "10.0.0.1", "subnet": "10.0.0.0/24"}]}});
        let expect = r#"{"name":"x_front","ipam":{"config":[{"subnet":"10.0.0.0/24","gateway":"10.0.0.1"}]},"labels":{"a":"\u003c\u0026\u003e","b":"1"},"enable_ipv6":false}"#;
        assert_eq!(hash_network(&definition), hash_json(expect));
        assert_eq!(hash_network(&json!({"name": "x_default"})), hash_json(r#"{"name":"x_default","ipam":{}}"#));
        assert_eq!(hash_volume(&json!({"name": "x_data"})), hash_json(r#"{"name":"x_data","driver":"local"}"#));
    }
}
