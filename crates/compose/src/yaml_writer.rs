//! Serializes a tree as YAML that any parser reads back as the same tree.

use crate::yaml_tree::parse_unquoted_scalar;
use crate::yaml_tree::{Node, Value};
use std::fmt::Write as _;

/// Serializes a document with sorted keys and two-space indentation.
pub(crate) fn serialize_yaml(root: &Node) -> String {
    let mut text = String::new();
    write_block(root, 0, &mut text);
    text
}

fn write_block(node: &Node, level: usize, text: &mut String) {
    match &node.value {
        Value::Map(map) if !map.is_empty() => {
            for (key, entry) in map {
                write_indent(level, text);
                text.push_str(&quote_if_needed(key));
                text.push(':');
                write_inline_or_block_value(&entry.node, level, text);
            }
        }
        Value::List(items) if !items.is_empty() => {
            for item in items {
                write_indent(level, text);
                text.push('-');
                if item.as_map().is_some_and(|map| !map.is_empty()) {
                    // The first key goes on the same line as the dash.
                    let mut inner = String::new();
                    write_block(item, level + 1, &mut inner);
                    text.push(' ');
                    text.push_str(inner.trim_start_matches(' '));
                } else {
                    write_inline_or_block_value(item, level, text);
                }
            }
        }
        _ => {
            write_indent(level, text);
            text.push_str(&format_inline(node));
            text.push('\n');
        }
    }
}

/// Writes the value after a key or dash, either inline or as an indented block.
fn write_inline_or_block_value(node: &Node, level: usize, text: &mut String) {
    match &node.value {
        Value::Map(map) if !map.is_empty() => {
            text.push('\n');
            write_block(node, level + 1, text);
        }
        Value::List(items) if !items.is_empty() => {
            text.push('\n');
            write_block(node, level + 1, text);
        }
        _ => {
            text.push(' ');
            text.push_str(&format_inline(node));
            text.push('\n');
        }
    }
}

fn format_inline(node: &Node) -> String {
    match &node.value {
        Value::Null => "null".into(),
        Value::Bool(flag) => flag.to_string(),
        Value::Int(number) => number.to_string(),
        Value::Float(number) => format!("{number:?}"),
        Value::Text(text) => quote_if_needed(text),
        Value::List(_) => "[]".into(),
        Value::Map(_) => "{}".into(),
    }
}

/// Formats a string as a plain scalar if that is unambiguous, otherwise in double quotes.
fn quote_if_needed(text: &str) -> String {
    let safe = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '/' | '.' | '-' | '@' | '=' | '+' | '$');
    // Other parsers may read text that starts with a digit, dot or sign as a number, date or infinity.
    let plain_word = (text.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '/')) || text.starts_with("./"))
        && text.chars().all(safe)
        && matches!(parse_unquoted_scalar(text), Value::Text(_))
        // YAML 1.1 parsers read these as booleans.
        && !matches!(text.to_ascii_lowercase().as_str(), "yes" | "no" | "on" | "off" | "y" | "n");
    if plain_word {
        return text.to_owned();
    }
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            c if c.is_control() || matches!(c, '\u{feff}' | '\u{2028}' | '\u{2029}') => {
                // Every such character is below 2^16.
                let _ = write!(out, "\\u{:04x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

fn write_indent(level: usize, text: &mut String) {
    for _ in 0..level {
        text.push_str("  ");
    }
}
