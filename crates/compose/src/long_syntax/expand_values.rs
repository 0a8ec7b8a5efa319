//! Converts compose values that have several notations, such as a list or a mapping, to a single notation.

use super::mapping_value_mut;
use crate::command_splitting;
use crate::error::Result;
use crate::schema_types::DeploymentTarget;
use crate::short_syntax::build_yaml_mapping;
use crate::yaml_tree::{Map, MappingEntry, MergeMode, Node, Value};

/// Converts `[A=b, C]` or `{A: b, C: null}` to a mapping of strings. A bare name maps to null.
pub(super) fn to_string_map(node: &Node) -> Value {
    let entry =
        |at: &crate::error::SourcePosition, value| MappingEntry { key_at: at.clone(), node: Node::new(at, value) };
    let text = |node: &Node| node.as_text().map_or(Value::Null, Value::Text);
    if let Some(map) = node.as_map() {
        // Modify in place, so that `!reset` and `!override` tags stay with their values.
        let mut map = map.clone();
        map.values_mut().for_each(|entry| entry.node.value = text(&entry.node));
        return Value::Map(map);
    }
    let split = |item: &Node| {
        let line = item.as_text().unwrap_or_default();
        match line.split_once('=') {
            Some((key, value)) => (key.to_owned(), entry(&item.at, Value::Text(value.to_owned()))),
            None => (line, entry(&item.at, Value::Null)),
        }
    };
    Value::Map(node.list_items().iter().map(split).collect())
}

/// Converts labels, given as a list or a mapping, to a mapping of strings. A name without a value maps to an empty
/// string.
pub(super) fn to_label_map(node: &Node) -> Value {
    let mut all = Node::new(&node.at, to_string_map(node));
    for (_, entry) in all.as_map_mut().into_iter().flatten() {
        if entry.node.is_null() && entry.node.merge == MergeMode::Together {
            entry.node.value = Value::Text(String::new());
        }
    }
    all.value
}

/// Converts a command, given as a string or a list, to a list of words.
pub(super) fn command_to_word_list(node: &Node, purpose: DeploymentTarget) -> Result<Value> {
    let texts = match &node.value {
        Value::List(items) => {
            items.iter().map(|item| Node::new_string(&item.at, item.as_text().unwrap_or_default())).collect()
        }
        _ => {
            let line = node.as_text().unwrap_or_default();
            let words = if purpose != DeploymentTarget::Stack {
                command_splitting::split_command_line(&line)
            } else {
                shlex::split(&line)
            };
            let words = words.ok_or_else(|| node.error_at_node("a quote or parenthesis is opened and never closed"))?;
            words.into_iter().map(|word| Node::new_string(&node.at, word)).collect()
        }
    };
    Ok(Value::List(texts))
}

pub(super) fn scalar_to_list(node: &Node) -> Value {
    match &node.value {
        Value::List(items) => Value::List(items.clone()),
        _ => Value::List(vec![Node::new_string(&node.at, node.as_text().unwrap_or_default())]),
    }
}

/// Converts a list of names to a mapping with null values.
pub(super) fn name_list_to_null_valued_map(node: &Node) -> Value {
    match &node.value {
        Value::List(items) => {
            let entry = |item: &Node| MappingEntry { key_at: item.at.clone(), node: Node::new(&item.at, Value::Null) };
            Value::Map(items.iter().map(|item| (item.as_text().unwrap_or_default(), entry(item))).collect())
        }
        other => other.clone(),
    }
}

pub(super) fn expand_dependencies(node: &Node) -> Value {
    let Value::Map(mut map) = name_list_to_null_valued_map(node) else { return Value::Null };
    for entry in map.values_mut() {
        let at = entry.node.at.clone();
        if entry.node.get("condition").is_none() {
            if entry.node.is_null() {
                entry.node.value = Value::Map(Map::new());
            }
            let condition = Node::new_string(&at, "service_started");
            let condition = MappingEntry { key_at: at, node: condition };
            if let Some(map) = entry.node.as_map_mut() {
                map.insert("condition".into(), condition);
            }
        }
    }
    Value::Map(map)
}

/// Converts references to secrets or configs to the long syntax.
pub(super) fn expand_secret_or_config_refs(value: &Node) -> Result<Value> {
    expand_scalar_list_items(value, |item| Ok(vec![build_yaml_mapping(&item.at, vec![("source", item.value.clone())])]))
}

pub(super) fn expand_ulimits(node: &mut Node) {
    let limits = mapping_value_mut(node, "ulimits").and_then(Node::as_map_mut);
    for entry in limits.into_iter().flatten().map(|(_, entry)| entry) {
        if entry.node.is_scalar() && !entry.node.is_null() {
            let value = entry.node.value.clone();
            entry.node.value = build_yaml_mapping(&entry.node.at, vec![("soft", value.clone()), ("hard", value)]).value;
        }
    }
}

pub(super) fn expand_scalar_list_items(node: &Node, long: impl Fn(&Node) -> Result<Vec<Node>>) -> Result<Value> {
    let mut items = Vec::new();
    for item in node.list_items() {
        if item.is_scalar() {
            items.extend(long(item)?);
        } else {
            items.push(item.clone());
        }
    }
    Ok(Value::List(items))
}

pub(super) fn expand_health_test(node: &Node) -> Value {
    match &node.value {
        Value::List(items) => Value::List(items.clone()),
        _ => {
            let line = node.as_text().unwrap_or_default();
            Value::List(vec![Node::new_string(&node.at, "CMD-SHELL"), Node::new_string(&node.at, line)])
        }
    }
}
