//! A YAML document tree in which every value records its source position.

use crate::error::{Error, Result, SourcePosition};
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// A YAML mapping. Keys are sorted, so the same file always produces the same objects.
pub(crate) type Map = BTreeMap<String, MappingEntry>;

/// One key of a mapping with its value.
#[derive(Debug, Clone)]
pub(crate) struct MappingEntry {
    pub(crate) key_at: SourcePosition,
    pub(crate) node: Node,
}

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) at: SourcePosition,
    pub(crate) value: Value,
    pub(crate) merge: MergeMode,
}

/// How a value is merged with the corresponding value of an earlier file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum MergeMode {
    #[default]
    Together,
    /// `!override`: replaces the earlier value.
    Replace,
    /// `!reset`: removes the earlier value.
    Reset,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

/// Compares two nodes without regard to their source positions.
impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl PartialEq for MappingEntry {
    fn eq(&self, other: &Self) -> bool {
        self.node == other.node
    }
}

impl Node {
    pub(crate) fn new(at: &SourcePosition, value: Value) -> Self {
        Self { at: at.clone(), value, merge: MergeMode::Together }
    }

    pub(crate) fn new_string(at: &SourcePosition, text: impl Into<String>) -> Self {
        Self::new(at, Value::Text(text.into()))
    }

    /// Returns the value of a key, or `None` if it is missing or null.
    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.as_map().and_then(|map| map.get(key)).map(|entry| &entry.node).filter(|node| !node.is_null())
    }

    pub(crate) fn as_map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub(crate) fn as_map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    /// Returns the items of a list. Empty for any other kind of value.
    pub(crate) fn list_items(&self) -> &[Node] {
        match &self.value {
            Value::List(items) => items,
            _ => &[],
        }
    }

    /// Returns the items of the list at `key`, if there is one.
    pub(crate) fn items_at(&self, key: &str) -> &[Node] {
        self.get(key).map_or(&[], Node::list_items)
    }

    /// Removes `key` from a mapping, and returns its value.
    pub(crate) fn remove(&mut self, key: &str) -> Option<Node> {
        self.as_map_mut()?.remove(key).map(|entry| entry.node)
    }

    /// Returns the keys and values of a mapping. Empty for any other kind of value.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&String, &Node)> {
        self.as_map().into_iter().flatten().map(|(key, entry)| (key, &entry.node))
    }

    pub(crate) fn is_null(&self) -> bool {
        self.value == Value::Null
    }

    pub(crate) fn is_scalar(&self) -> bool {
        !matches!(self.value, Value::List(_) | Value::Map(_))
    }

    /// Returns a scalar as a string, or `None` for null, lists and mappings.
    pub(crate) fn as_text(&self) -> Option<String> {
        match &self.value {
            Value::Bool(flag) => Some(flag.to_string()),
            Value::Int(number) => Some(number.to_string()),
            Value::Float(number) => Some(format_float(*number)),
            Value::Text(text) => Some(text.clone()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Returns the value of a key as a string, which is empty if the key is missing.
    pub(crate) fn get_string_or_empty(&self, key: &str) -> String {
        self.get(key).and_then(Node::as_text).unwrap_or_default()
    }

    /// Returns the value as an integer.
    ///
    /// # Errors
    /// The value is not an integer.
    pub(crate) fn as_int(&self) -> Result<i64> {
        match &self.value {
            Value::Int(number) => Ok(*number),
            Value::Text(text) => match parse_unquoted_scalar(text.trim()) {
                Value::Int(number) => Ok(number),
                _ => Err(self.error_at_node(&format!("\"{text}\" is not a whole number"))),
            },
            Value::Float(number) if number.fract() == 0.0 && number.abs() < 1e15 => Ok(*number as i64),
            _ => Err(self.error_at_node("a whole number is expected here")),
        }
    }

    /// Returns the value as an unsigned integer.
    ///
    /// # Errors
    /// The value is negative or not an integer.
    pub(crate) fn as_unsigned(&self) -> Result<u64> {
        u64::try_from(self.as_int()?).map_err(|_| self.error_at_node("a number below zero makes no sense here"))
    }

    /// Returns the value as a float.
    ///
    /// # Errors
    /// The value is not a finite number.
    pub(crate) fn as_float(&self) -> Result<f64> {
        let number = match &self.value {
            Value::Int(number) => Some(*number as f64),
            Value::Float(number) => Some(*number),
            Value::Text(text) => text.trim().parse().ok(),
            _ => None,
        };
        number.filter(|n: &f64| n.is_finite()).ok_or_else(|| self.error_at_node("a number is expected here"))
    }

    /// Returns the value as a boolean.
    ///
    /// # Errors
    /// The value is not one of YAML's spellings of true or false.
    pub(crate) fn as_bool(&self) -> Result<bool> {
        let word = self.as_text().unwrap_or_default().to_ascii_lowercase();
        match word.as_str() {
            "true" | "yes" | "on" | "y" | "1" => Ok(true),
            "false" | "no" | "off" | "n" | "0" => Ok(false),
            _ => Err(self.error_at_node("true or false is expected here")),
        }
    }

    /// Returns the boolean value of a key, or `false` if the key is missing.
    pub(crate) fn get_bool_or_false(&self, key: &str) -> Result<bool> {
        self.get(key).map_or(Ok(false), Node::as_bool)
    }

    pub(crate) fn error_at_node(&self, message: &str) -> Error {
        Error::at_position(&self.at, message)
    }

    /// Names the kind of value, for error messages.
    pub(crate) fn type_name(&self) -> &'static str {
        match &self.value {
            Value::Null => "nothing",
            Value::Bool(_) => "a truth value",
            Value::Int(_) | Value::Float(_) => "a number",
            Value::Text(_) => "a text",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }

    pub(crate) fn to_json(&self) -> Json {
        match &self.value {
            Value::Null => Json::Null,
            Value::Bool(flag) => (*flag).into(),
            Value::Int(number) => (*number).into(),
            Value::Float(number) => (*number).into(),
            Value::Text(text) => text.clone().into(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Map(map) => Json::Object(map.iter().map(|(k, e)| (k.clone(), e.node.to_json())).collect()),
        }
    }
}

/// Formats a float as Go does, so that a file gives the same result as with Docker.
fn format_float(number: f64) -> String {
    let size = number.abs();
    if size != 0.0 && !(1e-4..1e21).contains(&size) {
        let text = format!("{number:e}");
        let (digits, power) = text.split_once('e').unwrap_or((&text, "0"));
        let (sign, power) = power.strip_prefix('-').map_or(("+", power), |power| ("-", power));
        return format!("{digits}e{sign}{power:0>2}");
    }
    number.to_string()
}

/// Parses an unquoted scalar. A leading zero means octal, as in file modes (`0440`). `yes` and `no` stay strings.
pub(crate) fn parse_unquoted_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "true" | "True" | "TRUE" => return Value::Bool(true),
        "false" | "False" | "FALSE" => return Value::Bool(false),
        _ => {}
    }
    if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '-' | '+' | '.')) {
        return Value::Text(text.to_owned());
    }
    if let Some(number) = parse_integer(text) {
        return Value::Int(number);
    }
    // A float would lose the last digits of a long number.
    if text.trim_start_matches(['-', '+']).starts_with(|c: char| ('1'..='9').contains(&c))
        && text[1..].bytes().all(|b| b.is_ascii_digit())
    {
        return Value::Text(text.to_owned());
    }
    let numeric = text.chars().all(|c| c.is_ascii_digit() || matches!(c, '-' | '+' | '.' | 'e' | 'E'));
    match text.parse::<f64>() {
        Ok(number) if numeric && number.is_finite() => Value::Float(number),
        _ => Value::Text(text.to_owned()),
    }
}

fn parse_integer(text: &str) -> Option<i64> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
        [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
        [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
        [b'0', _, ..] => (8, &digits[1..]),
        _ => (10, digits),
    };
    if !digits.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return None;
    }
    i64::from_str_radix(&digits.replace('_', ""), radix).ok().map(|number| sign * number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_read_as_go_prints_them() {
        for (number, text) in [(1.5, "1.5"), (1e21, "1e+21"), (0.00001, "1e-05"), (3.0, "3"), (0.0, "0")] {
            assert_eq!(format_float(number), text);
        }
    }
}
