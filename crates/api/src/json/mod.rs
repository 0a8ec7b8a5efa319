//! Pure conversions between the model and the API's JSON types.
//!
//! The types that the CLI also reads are defined in `skep_api_types`. Those that only the server needs are defined
//! here.

pub(crate) mod build_event;
pub(crate) mod container;
pub(crate) mod container_config;
pub(crate) mod container_list;
pub(crate) mod disk_usage_summary;
pub(crate) mod endpoint_settings;
pub(crate) mod event;
pub(crate) mod exec;
pub(crate) mod host_config;
pub(crate) mod image;
pub(crate) mod mount;
pub(crate) mod network;
pub(crate) mod network_status;
pub(crate) mod node;
pub(crate) mod plugin;
pub(crate) mod privileges;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod service_from_model;
mod service_omitted_fields;
mod service_skep_extensions;
pub(crate) mod service_to_model;
pub(crate) mod stats;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod task;
pub(crate) mod task_rebalancing_and_diagnosis;
pub(crate) mod volume;

pub(crate) use skep_api_types::container_config::StringOrList;
pub(crate) use skep_api_types::{EmptyJsonObject, RedactedString, is_default, wire};

use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::time::Duration;

/// Builds a JSON type of `skep_api_types` from its counterpart in `skep_model`. Both types belong to other crates, so
/// the orphan rule requires a local trait instead of `From`.
pub(crate) trait FromModel {
    type Model;

    fn from_model(model: &Self::Model) -> Self;
}

/// Converts a type of `skep_api_types` to its counterpart in the model.
pub(crate) trait IntoModel {
    type Model;

    /// Converts the API type to its model type.
    ///
    /// # Errors
    /// A field is malformed or unsupported.
    fn into_model(self) -> Result<Self::Model>;
}

/// Declares a newtype around a type of `skep_api_types`, so that this crate can add methods to it. The newtype
/// serializes to the same JSON and dereferences to the wrapped type.
macro_rules! wrapper {
    ($name:ident($shared:ty)) => {
        #[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub(crate) struct $name(pub(super) $shared);

        impl std::ops::Deref for $name {
            type Target = $shared;

            fn deref(&self) -> &$shared {
                &self.0
            }
        }

        impl std::ops::DerefMut for $name {
            fn deref_mut(&mut self) -> &mut $shared {
                &mut self.0
            }
        }
    };
}
pub(crate) use wrapper;

/// Maps an empty list to `None`, which serializes as `null` like a nil slice in Go.
pub(crate) fn none_if_empty_list<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Maps an empty map to `None`, which serializes as `null`.
pub(crate) fn none_if_empty_map<V>(map: BTreeMap<String, V>) -> Option<BTreeMap<String, V>> {
    (!map.is_empty()).then_some(map)
}

/// Converts a duration to nanoseconds, saturating at about 292 years.
pub(crate) fn duration_to_nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts nanoseconds to a duration.
///
/// # Errors
/// The value is negative. The message names the field `what`.
pub(crate) fn duration_from_nanos(what: &str, nanos: i64) -> Result<Duration> {
    match u64::try_from(nanos) {
        Ok(nanos) => Ok(Duration::from_nanos(nanos)),
        Err(_) => Err(Error::invalid(format!("{what} cannot be negative"))),
    }
}

/// Returns the error for a field that is set but that skep does not support.
pub(crate) fn unsupported_field_error(field: &str) -> Error {
    Error::not_implemented(format!("{field} is not supported"))
}

/// Fails if the client set a field that skep does not support. `fields` pairs the name of each such field with whether
/// it is set, and the error names the first one that is.
pub(crate) fn reject_unsupported_fields(fields: &[(&str, bool)]) -> Result<()> {
    match fields.iter().find(|(_, set)| *set) {
        Some((name, _)) => Err(unsupported_field_error(name)),
        None => Ok(()),
    }
}

/// Validates an object name. Very long names are truncated in the error message.
pub(crate) fn validate_object_name(kind: &str, name: &str) -> Result<()> {
    const NAME_SHOWN_MAX: usize = 300;
    skep_model::name_validation::validate_object_name(kind, name).map_err(|error| {
        if name.len() == 1 {
            return Error { message: format!("{}; use at least two characters", error.message), ..error };
        }
        if name.chars().count() <= NAME_SHOWN_MAX {
            return error;
        }
        let shown: String = name.chars().take(NAME_SHOWN_MAX).collect();
        Error { message: error.message.replace(name, &format!("{shown}...")), ..error }
    })
}

#[cfg(any(test, fuzzing))]
pub(crate) mod body_fuzzing;
#[cfg(test)]
mod random_tests;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    wire!(pub(crate) Sample { name: String, words: StringOrList, number: Option<u64>, #[serde(skip_serializing_if = "crate::json::is_default")] set: BTreeMap<String, EmptyJsonObject> });

    #[test]
    fn null_and_absent_are_zero() {
        let read = |text: &str| serde_json::from_str::<Sample>(text).unwrap();
        assert_eq!(read("{}"), Sample::default());
        assert_eq!(read(r#"{"Name":null,"Words":null,"Number":null,"Set":null,"Unknown":1}"#), Sample::default());
        let sample = read(r#"{"Words":"sh","Set":{"a":null}}"#);
        assert_eq!(sample.words, StringOrList(vec!["sh".into()]));
        let written = serde_json::to_string(&sample).unwrap();
        assert_eq!(written, r#"{"Name":"","Words":["sh"],"Number":null,"Set":{"a":{}}}"#);
    }

    #[test]
    fn a_name_of_one_character_is_reported_as_too_short() {
        assert!(super::validate_object_name("volume", "v").unwrap_err().message.ends_with("at least two characters"));
    }
}
