//! Finds where a stack's files use the variables that the swarm stores. The client never has their values, so they can
//! stand only where a node fills them in: in environment values and in the content of secrets.

use crate::error::{Result, SourcePosition};
use crate::interpolate::{Expansion, VariableUsage, expand_with_stored, substitute_variables};
use crate::yaml_tree::{Node, Value};
use skep_api_types::RedactedString;
use skep_api_types::variable::{EnvTemplate, Variables};
use skep_settings::variables::format;
use std::collections::{BTreeMap, BTreeSet};

/// The stored variables of a stack, and the texts in its files that they may fill.
#[derive(Default)]
pub(crate) struct StoredVariables {
    pub(crate) variables: Variables,
    /// By position and interpolated value, which both survive the merging of files.
    texts: BTreeMap<(SourcePosition, String), TextSource>,
}

/// What an environment value or a secret's content is made from.
pub(crate) enum TextSource {
    Literal,
    /// It names a variable that the client does not have. The set has the stored ones that it depends on.
    Template(EnvTemplate, BTreeSet<String>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Value,
    /// `NAME=value` in the list form of `environment`.
    Pair,
    /// An `x-` field. It takes effect only through aliases, which are checked where they stand.
    Extension,
    Other,
}

/// Stands for the index of a list's item in a path.
const ITEM: &str = "[]";

impl StoredVariables {
    pub(crate) fn new(variables: Variables) -> Self {
        Self { variables, texts: BTreeMap::new() }
    }

    pub(crate) fn source_of(&self, node: &Node) -> Option<&TextSource> {
        self.texts.get(&(node.at.clone(), node.as_text()?))
    }

    /// Prepares the tree at `path` of a document for its interpolation, after which a stored variable reads `${NAME}`.
    ///
    /// # Errors
    /// A stored variable is used where it cannot be filled in.
    pub(crate) fn prepare_tree(
        &mut self,
        node: &mut Node,
        path: &[&str],
        local: &BTreeMap<String, String>,
        findings: &mut VariableUsage,
    ) -> Result<()> {
        match &mut node.value {
            Value::List(items) => {
                for item in items {
                    self.prepare_tree(item, &[path, &[ITEM]].concat(), local, findings)?;
                }
            }
            Value::Map(map) => {
                for (key, entry) in map {
                    self.prepare_tree(&mut entry.node, &[path, &[key.as_str()]].concat(), local, findings)?;
                }
            }
            _ => self.prepare_scalar(node, path, local, findings)?,
        }
        Ok(())
    }

    fn prepare_scalar(
        &mut self,
        node: &mut Node,
        path: &[&str],
        local: &BTreeMap<String, String>,
        findings: &mut VariableUsage,
    ) -> Result<()> {
        let Some(whole) = node.as_text() else { return Ok(()) };
        let mut place = place_of(path);
        if place == Place::Other && !whole.contains('$') {
            return Ok(());
        }
        let mut value_start = 0;
        if place == Place::Pair {
            let is_name =
                |text| expand_with_stored(text, local, &self.variables).is_ok_and(|name| name.stored.is_empty());
            match whole.split_once('=') {
                Some((name, _)) if is_name(name) => value_start = name.len() + 1,
                _ => place = Place::Other,
            }
        }
        let (prefix, text) = whole.split_at(value_start);
        let expansion = match expand_with_stored(text, local, &self.variables) {
            Ok(expansion) => expansion,
            // The interpolation reports the same, together with the errors of other texts.
            Err(message) if substitute_variables(text, local).as_ref() == Err(&message) => return Ok(()),
            Err(message) => return Err(node.error_at_node(&message)),
        };
        let shown = format(&expansion.pieces, &expansion.stored);
        if text.contains('$') {
            findings.count_prepared_text(&shown, node)?;
        }
        if let Some(name) = expansion.stored.first() {
            if place == Place::Other {
                let keys: Vec<&str> = path.iter().copied().filter(|key| *key != ITEM).collect();
                return Err(node.error_at_node(&misplaced_variable_message(name, &keys.join("."))));
            }
            node.value = Value::Text(format!("{prefix}{}", shown.replace('$', "$$")));
            findings.record(&node.at, &expansion.used, &expansion.unset);
        }
        if matches!(place, Place::Value | Place::Pair)
            && let Some(source) = describe_source(text, expansion, local)
        {
            self.texts.insert((node.at.clone(), shown), source);
        }
        Ok(())
    }
}

fn place_of(path: &[&str]) -> Place {
    match path {
        ["services", _, "environment", ITEM] => Place::Pair,
        ["services", _, "environment", _] | ["secrets", _, "content"] => Place::Value,
        [key, ..] | [_, _, key, ..] if key.starts_with("x-") && *key != "x-skep" => Place::Extension,
        _ => Place::Other,
    }
}

/// Returns `None` for a text with only `local` variables.
fn describe_source(text: &str, expansion: Expansion, local: &BTreeMap<String, String>) -> Option<TextSource> {
    if expansion.used.is_empty() {
        return Some(TextSource::Literal);
    }
    if expansion.used.iter().all(|reference| local.contains_key(&reference.name)) {
        return None;
    }
    let mut template = EnvTemplate { text: Some(RedactedString(text.to_owned())), local: BTreeMap::new() };
    for reference in expansion.used {
        let Some(value) = local.get(&reference.name) else { continue };
        if reference.alternate.is_empty() || value.is_empty() {
            template.local.insert(reference.name, RedactedString(value.clone()));
        } else {
            // `${NAME:+text}` does not give the value away, so the release must not record it.
            template.local.entry(reference.name).or_insert_with(|| RedactedString("set".into()));
        }
    }
    Some(TextSource::Template(template, expansion.stored))
}

pub(crate) fn misplaced_variable_message(name: &str, place: &str) -> String {
    format!(
        "the stored variable {name} cannot be used in {place}: its value is write-only, and fills only environment \
         values and the content of a task's secrets. Pass it to the container in environment and write $${name} in a \
         shell command, or set {name} in .env or in the environment, unless it is a fork's own"
    )
}
