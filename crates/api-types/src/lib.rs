//! The JSON types of the Docker Engine API and of skep's extensions, shared by the server and the CLI.
//!
//! The types are handwritten because clients depend on the order of fields, and on which are `null`, `{}` or absent.
//!
//! Reading is lenient, because the CLI also talks to Docker and to other versions of skep. A field that is missing or
//! `null` gets its zero value, as in Go, unknown fields are ignored, and states are plain strings. Unknown fields are
//! therefore lost: a client that sends an object back must hold it in a [`Lossless`].

// Lets `wire!` name this crate in the same way here and in other crates.
extern crate self as skep_api_types;

pub mod access;
pub mod alert;
pub mod certificate;
pub mod container;
pub mod container_config;
pub mod disk;
pub mod fork;
pub mod host_config;
pub mod image;
mod lossless;
pub mod mount;
pub mod network;
pub mod network_endpoint;
pub mod node;
pub mod object_metadata;
pub mod operation;
pub mod packet_trace;
pub mod paths;
pub mod ports;
pub mod rebalance_and_explain;
pub mod redaction;
pub mod release;
pub mod resource_usage;
pub mod secret;
pub mod service;
pub mod swarm;
pub mod system;
pub mod task;
pub mod timeline;
pub mod usage_history;
pub mod variable;
pub mod volume;

pub use lossless::Lossless;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Declares an API struct with PascalCase field names. Every field is optional, and `null` is treated as absent.
#[macro_export]
macro_rules! wire {
    ($(#[$meta:meta])* $vis:vis $name:ident { $( $(#[$field_meta:meta])* $field:ident : $ty:ty ),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        $vis struct $name {
            $(
                #[serde(deserialize_with = "skep_api_types::deserialize_null_as_default")]
                $(#[$field_meta])*
                $vis $field: $ty,
            )*
        }
    };
}

/// Reads `null` as the type's zero value.
pub fn deserialize_null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Whether a value equals its default. Used with `skip_serializing_if` to mimic Go's `omitempty`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The value type of a JSON object that is used as a set. Serializes as `{}` and deserializes from anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EmptyJsonObject;

impl Serialize for EmptyJsonObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap;
        serializer.serialize_map(Some(0))?.end()
    }
}

impl<'de> Deserialize<'de> for EmptyJsonObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde::de::IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// A string that is hidden from `Debug` output, such as a token or key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RedactedString(pub String);

impl std::fmt::Debug for RedactedString {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(redacted)")
    }
}

/// Serializes a value with the keys of all its JSON objects in alphabetical order, so that the response stays identical
/// to that of earlier skep releases.
fn serialize_with_sorted_keys<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serde_json::to_value(value).map_err(serde::ser::Error::custom)?.serialize(serializer)
}

#[cfg(test)]
mod tests {
    use crate::node::Node;
    use crate::service::{PortConfig, Service};
    use crate::task::{PortStatus, TaskStatus};
    use serde_json::json;

    #[test]
    fn missing_and_null_fields_get_their_zero_values() {
        let nulls = json!({"ID": null, "Version": null, "Spec": null, "Endpoint": {"Ports": null}, "Skep": null});
        assert_eq!(serde_json::from_value::<Service>(nulls).unwrap(), Service::default());
        assert_eq!(serde_json::from_value::<Service>(json!({})).unwrap(), Service::default());
    }

    #[test]
    fn unknown_fields_and_states_are_accepted() {
        let node = json!({"ID": "n", "Version": {"Index": 7}, "Future": [1], "Status": {"State": "asleep"}});
        let node: Node = serde_json::from_value(node).unwrap();
        assert_eq!((node.id.as_str(), node.meta.version.index, node.status.state.as_str()), ("n", 7, "asleep"));
    }

    #[test]
    fn swarm_objects_start_with_their_id_and_metadata() {
        let written = serde_json::to_string(&Service::default()).unwrap();
        assert!(written.starts_with(r#"{"ID":"","Version":{"Index":0},"CreatedAt":"","UpdatedAt":"","Spec":{"#));
    }

    #[test]
    fn the_ports_of_a_task_have_sorted_keys() {
        let port = PortConfig { target_port: 80, published_port: 8080, ..PortConfig::default() };
        let status = TaskStatus { port_status: PortStatus { ports: vec![port] }, ..TaskStatus::default() };
        assert_eq!(
            serde_json::to_string(&status).unwrap(),
            r#"{"Timestamp":"","State":"","PortStatus":{"Ports":[{"PublishedPort":8080,"TargetPort":80}]}}"#
        );
    }
}
