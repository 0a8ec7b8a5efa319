//! Decodes the daemon's JSON responses into the types of `skep_api_types`.

use crate::CommandResult;
use anyhow::Context;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Decodes a response. `null` and an empty body give the type's default, such as an empty list.
///
/// # Errors
/// A field has another JSON type than expected.
pub(crate) fn decode<T: DeserializeOwned + Default>(json: &Value) -> CommandResult<T> {
    let decoded = Option::<T>::deserialize(json).context("the daemon's response has an unexpected format")?;
    Ok(decoded.unwrap_or_default())
}

/// Returns `id`, taken from the daemon's response to a create request, or an error if it is empty. `kind` names the
/// object type in the error.
pub(crate) fn require_non_empty_id(id: String, kind: &str) -> anyhow::Result<String> {
    anyhow::ensure!(!id.is_empty(), "the daemon returned no {kind} ID");
    Ok(id)
}

/// Decodes a test's JSON literal, runs `edit` on the result, and writes the changes back.
#[cfg(test)]
pub(crate) fn edit_test_json<T, R>(json: &mut Value, edit: impl FnOnce(&mut T) -> R) -> R
where
    T: DeserializeOwned + serde::Serialize + Clone,
{
    let mut object: skep_api_types::Lossless<T> = decode_test_json(json.take());
    let result = edit(&mut object);
    *json = object.to_json();
    result
}

/// Decodes a test's JSON literal.
#[cfg(test)]
pub(crate) fn decode_test_json<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_api_types::Lossless;
    use skep_api_types::node::Node;

    #[test]
    fn null_is_an_empty_list_and_a_wrong_type_is_an_error() {
        assert!(decode::<Vec<Node>>(&Value::Null).unwrap().is_empty());
        assert!(decode::<Node>(&json!({"ID": 1})).is_err());
    }

    #[test]
    fn the_json_of_a_spec_keeps_unknown_fields() {
        let spec = json!({"Role": "worker", "Future": true});
        let node = decode::<Lossless<Node>>(&json!({"Spec": spec})).unwrap();
        assert_eq!((node.spec.role.as_str(), &node.editable_spec().to_json()), ("worker", &spec));
    }
}
