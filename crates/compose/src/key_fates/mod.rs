//! What becomes of each key of the Compose Specification in a stack that is read as Compose does.

mod table;
#[cfg(test)]
mod tests;

use crate::error::Result;
use crate::refusals::Refusals;
use crate::schema::matches_shape;
use crate::schema_keys::ROOT;
use crate::schema_types::{ComposeKeyDefinition, ScalarType, ValueShape};
use crate::units;
use crate::yaml_tree::Node;

/// The fate of some keys of one mapping.
struct Rule {
    /// The path of the mapping, without the names that the user chooses: `services.deploy`.
    parent: &'static str,
    /// Separated by spaces.
    keys: &'static str,
    fate: Fate,
    /// For the manual, and as the reason of a refusal.
    note: &'static str,
}

enum Fate {
    /// Each key below it has a fate of its own.
    Honoured,
    /// It has no meaning in a swarm, and is harmless.
    PassedOver,
    /// It is refused, unless its value is empty or one of those in `except`, which are honoured.
    Refused { except: &'static [&'static str], advice: &'static str },
}

/// Refuses the keys that cannot be honoured, and the malformed numbers of those that can.
pub(crate) fn refuse_keys(root: &Node, refusals: &mut Refusals) {
    visit(root, &ROOT, "", refusals);
}

fn visit(node: &Node, shape: &ValueShape, path: &str, refusals: &mut Refusals) {
    if node.is_null() || !matches_shape(node, shape) {
        return;
    }
    match shape {
        ValueShape::Table(keys) => visit_mapping(node, keys, path, refusals),
        ValueShape::List(of) => node.list_items().iter().for_each(|item| visit(item, of, path, refusals)),
        ValueShape::Names(of) => node.entries().for_each(|(_, child)| visit(child, of, path, refusals)),
        ValueShape::Either(shapes) => shapes.iter().for_each(|shape| visit(node, shape, path, refusals)),
        ValueShape::Typed(kind) => {
            refusals.keep(check_scalar(node, *kind));
        }
        ValueShape::Any | ValueShape::Scalar | ValueShape::Words | ValueShape::Pairs => {}
    }
}

fn visit_mapping(node: &Node, keys: &[ComposeKeyDefinition], parent: &str, refusals: &mut Refusals) {
    for (key, entry) in node.as_map().into_iter().flatten() {
        let Some(known) = keys.iter().find(|known| known.name == key) else { continue };
        let Some(rule) = rules_for(parent, key).next() else { continue };
        let path = join_path(parent, key);
        match rule.fate {
            Fate::Honoured => visit(&entry.node, &known.shape, &path, refusals),
            Fate::Refused { except, advice } if !is_empty_or_among(&entry.node, except) => {
                let shown = path.trim_start_matches("services.");
                let what = if except.is_empty() { "" } else { "this value of " };
                refusals.add(&entry.key_at, format!("{what}{shown} is refused, because {}", rule.note), advice);
            }
            Fate::PassedOver | Fate::Refused { .. } => {}
        }
    }
}

fn rules_for(parent: &str, key: &str) -> impl Iterator<Item = &'static Rule> {
    table::RULES.iter().filter(move |rule| rule.parent == parent && rule.keys.split(' ').any(|known| known == key))
}

fn join_path(parent: &str, key: &str) -> String {
    if parent.is_empty() { key.to_owned() } else { format!("{parent}.{key}") }
}

fn is_empty_or_among(node: &Node, values: &[&str]) -> bool {
    let Some(text) = node.as_text() else { return node.list_items().is_empty() && node.entries().next().is_none() };
    text.is_empty() || values.contains(&text.as_str()) || node.as_bool().is_ok_and(|flag| values == [flag.to_string()])
}

/// The conversion of a service stops at its first malformed value, with the same error.
fn check_scalar(node: &Node, kind: ScalarType) -> Result<()> {
    match kind {
        ScalarType::Flag => node.as_bool().map(drop),
        ScalarType::Number => node.as_float().map(drop),
        ScalarType::Duration => units::parse_duration_ns(node).map(drop),
        ScalarType::Mode => units::parse_file_mode(node).map(drop),
        // A limit may be -1, and a period of the CPU may have a unit.
        ScalarType::Bytes if node.as_int().is_err() => units::parse_byte_size(node).map(drop),
        ScalarType::Integer if units::parse_duration_ns(node).is_err() => node.as_int().map(drop),
        ScalarType::Bytes | ScalarType::Integer => Ok(()),
    }
}
