//! JSON values as the text of a table cell or a message.

use serde_json::Value;

/// Formats a JSON value as a table cell. Strings are unquoted and `null` is empty.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
