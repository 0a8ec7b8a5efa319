//! Decides which networks and volumes to create, recreate or keep. Does no I/O.

use super::{config_hash, labels};
use anyhow::{Result, anyhow};
use serde_json::Value;
use skep_api_types::network::Network;
use skep_api_types::volume::Volume;
use skep_compose::{SingleHostNetwork, SingleHostVolume};
use std::collections::BTreeMap;

/// The planned action for a network or volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NetworkOrVolumeAction {
    /// The network or volume is left as it is, because it is up to date or external.
    Stays,
    Made,
    /// The network or volume must be recreated, because it differs from its definition in the compose files.
    Changed,
}

/// The daemon's predefined networks, which belong to no project.
const PREDEFINED_NETWORKS: [&str; 3] = ["host", "none", "bridge"];

/// Decides the action for a network. `definition` comes from the compose files, and `found` is the existing network of
/// that name.
///
/// # Errors
/// An external network does not exist.
pub(super) fn choose_network_action(
    spec: &SingleHostNetwork,
    definition: &Value,
    found: Option<&Network>,
) -> Result<NetworkOrVolumeAction> {
    let Some(body) = &spec.body else {
        return match found {
            None if !PREDEFINED_NETWORKS.contains(&spec.name.as_str()) => {
                Err(anyhow!("network {} declared as external, but could not be found", spec.name))
            }
            _ => Ok(NetworkOrVolumeAction::Stays),
        };
    };
    let Some(found) = found else { return Ok(NetworkOrVolumeAction::Made) };
    let hash = label_or_empty(found.labels.as_ref(), labels::HASH);
    let same = match hash {
        // Without a config hash, compare only the settings that the daemon does not fill with defaults.
        "" => {
            let has_subnet = |subnet: &str| found.ipam.config.iter().any(|pool| pool.subnet == subnet);
            let mut subnets = body.ipam.iter().flat_map(|ipam| &ipam.config).map(|pool| &pool.subnet);
            body.driver == found.driver
                && body.internal == found.internal
                && contains_all_entries(found.options.as_ref(), &body.options)
                && contains_all_entries(found.labels.as_ref(), &body.labels)
                && subnets.all(|subnet| subnet.is_empty() || has_subnet(subnet))
        }
        hash => hash == config_hash::hash_network(definition),
    };
    Ok(if same { NetworkOrVolumeAction::Stays } else { NetworkOrVolumeAction::Changed })
}

/// Decides whether to create, recreate or keep a volume. Recreating destroys data, so a different config hash is not
/// enough: the volume's actual settings must differ too.
///
/// # Errors
/// An external volume does not exist.
pub(super) fn choose_volume_action(
    spec: &SingleHostVolume,
    definition: &Value,
    found: Option<&Volume>,
) -> Result<NetworkOrVolumeAction> {
    let (body, found) = match (&spec.body, found) {
        (None, None) => return Err(anyhow!("external volume \"{}\" not found", spec.name)),
        (None, Some(_)) => return Ok(NetworkOrVolumeAction::Stays),
        (Some(_), None) => return Ok(NetworkOrVolumeAction::Made),
        (Some(body), Some(found)) => (body, found),
    };
    let hash = label_or_empty(found.labels.as_ref(), labels::HASH);
    let same = hash == config_hash::hash_volume(definition)
        || body.driver == found.driver
            && found.options.clone().unwrap_or_default() == body.driver_opts
            // Without a config hash, differing labels do not justify recreating the volume.
            && (hash.is_empty() || contains_all_entries(found.labels.as_ref(), &body.labels));
    Ok(if same { NetworkOrVolumeAction::Stays } else { NetworkOrVolumeAction::Changed })
}

/// Whether `map` contains all entries of `pairs`.
fn contains_all_entries(map: Option<&BTreeMap<String, String>>, pairs: &BTreeMap<String, String>) -> bool {
    pairs.iter().all(|(key, value)| map.and_then(|map| map.get(key)) == Some(value))
}

/// Returns a label of a network or volume, or an empty string if it is not set.
pub(super) fn label_or_empty<'a>(labels: Option<&'a BTreeMap<String, String>>, name: &str) -> &'a str {
    labels.and_then(|labels| labels.get(name)).map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    fn check_network(definition: Value, labels: Value, expect: NetworkOrVolumeAction) {
        let body = json!({"Driver": "bridge", "Labels": {"a": "1"}, "Options": {}, "Internal": false,
            "IPAM": {"Config": [{"Subnet": "10.0.0.0/24"}]}});
        let spec = SingleHostNetwork { key: "n".into(), name: "x_n".into(), body: Some(decode_test_json(body)) };
        let found = json!({"Driver": "bridge", "Labels": labels, "Options": {"more": "there"}, "Internal": false,
            "IPAM": {"Config": [{"Subnet": "10.0.0.0/24", "Gateway": "10.0.0.1"}]}});
        assert_eq!(
            choose_network_action(&spec, &definition, Some(&decode_test_json(found.clone()))).unwrap(),
            expect,
            "{definition} {found}"
        );
    }

    #[test]
    fn a_network_is_what_its_hash_says_and_without_one_what_is_seen() {
        let definition = json!({"name": "x_n", "labels": {"a": "1"}});
        let hash = config_hash::hash_network(&definition);
        check_network(definition.clone(), json!({labels::HASH: hash}), NetworkOrVolumeAction::Stays);
        check_network(json!({"name": "x_n"}), json!({labels::HASH: hash, "a": "1"}), NetworkOrVolumeAction::Changed);
        check_network(
            definition.clone(),
            json!({"a": "1", "com.docker.compose.project": "x"}),
            NetworkOrVolumeAction::Stays,
        );
        check_network(definition, json!({"a": "2"}), NetworkOrVolumeAction::Changed);
    }

    #[test]
    fn external_ones_must_be_there_and_are_never_changed() {
        let external = |name: &str| SingleHostNetwork { key: "n".into(), name: name.into(), body: None };
        assert_eq!(choose_network_action(&external("host"), &json!({}), None).unwrap(), NetworkOrVolumeAction::Stays);
        assert_eq!(
            choose_network_action(&external("x"), &json!({}), Some(&decode_test_json(json!({"Driver": "other"}))))
                .unwrap(),
            NetworkOrVolumeAction::Stays
        );
        assert!(
            choose_network_action(&external("x"), &json!({}), None)
                .unwrap_err()
                .to_string()
                .contains("could not be found")
        );
        let volume_spec = SingleHostVolume { key: "v".into(), name: "v".into(), body: None };
        assert!(choose_volume_action(&volume_spec, &json!({}), None).is_err());
    }

    fn check_volume(found_labels: Value, options: Value, expect: NetworkOrVolumeAction) {
        let body = json!({"Driver": "local", "DriverOpts": {"o": "size=1m"}, "Labels": {"a": "1"}});
        let spec = SingleHostVolume { key: "v".into(), name: "x_v".into(), body: Some(decode_test_json(body)) };
        let definition = json!({"name": "x_v", "driver_opts": {"o": "size=1m"}, "labels": {"a": "1"}});
        let found = json!({"Driver": "local", "Labels": found_labels, "Options": options});
        assert_eq!(
            choose_volume_action(&spec, &definition, Some(&decode_test_json(found.clone()))).unwrap(),
            expect,
            "{found}"
        );
    }

    #[test]
    fn a_volume_changed_only_where_it_can_be_seen() {
        let same = json!({"o": "size=1m"});
        check_volume(Value::Null, same.clone(), NetworkOrVolumeAction::Stays);
        check_volume(Value::Null, json!({"o": "size=2m"}), NetworkOrVolumeAction::Changed);
        check_volume(Value::Null, json!({"o": "size=1m", "type": "tmpfs"}), NetworkOrVolumeAction::Changed);
        // A hash computed in a different way.
        check_volume(json!({labels::HASH: "77", "a": "1"}), same.clone(), NetworkOrVolumeAction::Stays);
        check_volume(json!({labels::HASH: "77", "a": "2"}), same, NetworkOrVolumeAction::Changed);
    }
}
