//! Fuzzing entry points for `--format` templates.

use crate::template::FormatTemplate;

/// Parses a template and renders it with a sample object.
pub fn fuzz_format_template(text: &str) {
    let value = serde_json::json!({"Name": "web", "List": [1, "a", null], "Map": {"a": {"b": -1}}, "Null": null});
    if let Ok(format) = FormatTemplate::parse(text) {
        let _ = format.render("container.InspectResponse", &value);
    }
}
