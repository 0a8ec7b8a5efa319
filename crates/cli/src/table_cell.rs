//! Converts JSON values to plain text for table cells and messages.

use serde_json::Value;

/// Formats a JSON value as a table cell. Strings are unquoted and `null` is empty.
pub(crate) fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
