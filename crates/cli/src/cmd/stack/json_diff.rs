//! Computes a human-readable diff between two JSON objects. Does no I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use std::collections::BTreeSet;

/// A removed or added line of a diff.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DiffLine {
    Removed(String),
    Added(String),
}

/// Lists the differences from `old` to `new`, one line per value, prefixed with the field's path.
pub(crate) fn diff_fields(old: &Value, new: &Value) -> Vec<DiffLine> {
    let mut lines = Vec::new();
    diff_values("", old, new, &mut lines);
    lines
}

fn diff_values(path: &str, old: &Value, new: &Value, lines: &mut Vec<DiffLine>) {
    match (old, new) {
        (old, new) if old == new => {}
        (Value::Object(_) | Value::Null, Value::Object(_)) | (Value::Object(_), Value::Null) => {
            let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
            for key in keys.collect::<BTreeSet<_>>() {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                diff_values(&path, &old[key], &new[key], lines);
            }
        }
        (Value::Array(_) | Value::Null, Value::Array(_)) | (Value::Array(_), Value::Null) => {
            let old = array_items(old);
            let new = array_items(new);
            let gone = multiset_difference(old, new);
            let come = multiset_difference(new, old);
            // If only the order differs, show both lists: order matters for commands and name servers.
            let (gone, come) = if gone.is_empty() && come.is_empty() {
                (list_as_single_diff_item(old), list_as_single_diff_item(new))
            } else {
                (gone, come)
            };
            lines.extend(gone.iter().map(|item| DiffLine::Removed(format_field_line(path, item))));
            lines.extend(come.iter().map(|item| DiffLine::Added(format_field_line(path, item))));
        }
        (old, new) => {
            lines.extend((!old.is_null()).then(|| DiffLine::Removed(format_field_line(path, old))));
            lines.extend((!new.is_null()).then(|| DiffLine::Added(format_field_line(path, new))));
        }
    }
}

fn array_items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Wraps a list in a single JSON value, so that it is compared as a whole instead of item by item.
fn list_as_single_diff_item(items: &[Value]) -> Vec<Value> {
    vec![items.to_vec().into()]
}

/// Returns the values of `items` that are not in `others`. Each value in `others` cancels only one equal value in
/// `items`.
fn multiset_difference(items: &[Value], others: &[Value]) -> Vec<Value> {
    let mut others: Vec<&Value> = others.iter().collect();
    let is_new = |item: &&Value| match others.iter().position(|other| other == item) {
        Some(found) => {
            others.swap_remove(found);
            false
        }
        None => true,
    };
    items.iter().filter(is_new).cloned().collect()
}

fn format_field_line(path: &str, value: &Value) -> String {
    match value {
        Value::String(text) => format!("{path}: {}", escape_control_chars(text)),
        other => format!("{path}: {other}"),
    }
}

/// Escapes text that contains control characters, so that it cannot affect the terminal.
fn escape_control_chars(text: &str) -> String {
    if text.chars().any(char::is_control) { Value::from(text).to_string() } else { text.to_owned() }
}

/// Diffs two base64-encoded config contents by line. For binary content, only the sizes are shown.
pub(super) fn diff_config_content(old: &Value, new: &Value) -> Vec<DiffLine> {
    let read = |value: &Value| STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default();
    let old = read(old);
    let new = read(new);
    if old == new {
        return Vec::new();
    }
    let (Ok(before), Ok(after)) = (std::str::from_utf8(&old), std::str::from_utf8(&new)) else {
        return vec![
            DiffLine::Removed(format!("{} bytes", old.len())),
            DiffLine::Added(format!("{} bytes", new.len())),
        ];
    };
    let changes = similar::TextDiff::from_lines(before, after);
    let line = |change: similar::Change<&str>| {
        let text = escape_control_chars(change.value().trim_end_matches(['\r', '\n']));
        match change.tag() {
            similar::ChangeTag::Delete => Some(DiffLine::Removed(text)),
            similar::ChangeTag::Insert => Some(DiffLine::Added(text)),
            similar::ChangeTag::Equal => None,
        }
    };
    changes.iter_all_changes().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(lines: Vec<DiffLine>, expect: &[&str]) {
        let text = |line| match line {
            DiffLine::Removed(text) => format!("-{text}"),
            DiffLine::Added(text) => format!("+{text}"),
        };
        assert_eq!(lines.into_iter().map(text).collect::<Vec<_>>(), expect);
    }

    #[test]
    fn fields_are_named_by_their_path() {
        check(
            diff_fields(
                &json!({"A": {"Image": "x:1", "Env": ["K=1", "L=1"], "Same": 1}, "Mode": {"Replicas": 1}}),
                &json!({"A": {"Image": "x:2", "Env": ["K=1", "L=2"], "Same": 1, "Labels": {"a.b": ""}}}),
            ),
            &["-A.Env: L=1", "+A.Env: L=2", "-A.Image: x:1", "+A.Image: x:2", "+A.Labels.a.b: ", "-Mode.Replicas: 1"],
        );
        check(diff_fields(&json!({"A": 1}), &json!({"A": 1})), &[]);
    }

    #[test]
    fn another_order_is_a_difference_and_doubles_count() {
        let args = |words: &[&str]| json!({ "Args": words });
        check(diff_fields(&args(&["a", "b"]), &args(&["b", "a"])), &["-Args: [\"a\",\"b\"]", "+Args: [\"b\",\"a\"]"]);
        check(diff_fields(&args(&["a"]), &args(&["a", "a"])), &["+Args: a"]);
        check(diff_fields(&json!({}), &json!({"Mounts": [{"Target": "/d"}]})), &["+Mounts: {\"Target\":\"/d\"}"]);
    }

    #[test]
    fn texts_command_no_terminal() {
        check(diff_fields(&json!({}), &json!({"A": "\u{1b}[31m"})), &["+A: \"\\u001b[31m\""]);
    }

    #[test]
    fn contents_are_compared_by_lines() {
        let data = |bytes: &[u8]| Value::from(STANDARD.encode(bytes));
        check(diff_config_content(&data(b"a\nb\nc\n"), &data(b"a\nx\nc\n")), &["-b", "+x"]);
        check(diff_config_content(&data(b"a\n"), &data(b"a\n")), &[]);
        check(diff_config_content(&data(b"\xff"), &data(b"ab")), &["-1 bytes", "+2 bytes"]);
    }
}
