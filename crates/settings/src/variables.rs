//! How a spec refers to the variables that the swarm stores for its stack.
//!
//! The container label `skep.variable.NAME=3` pins a version. `${NAME}` in the container's environment then stands for
//! its value, and literal dollar signs directly before `{NAME}` are doubled. No other text has a special meaning.

use std::collections::{BTreeMap, BTreeSet};

/// Prefix of the container labels that pin a version of a variable.
pub const PIN_PREFIX: &str = "skep.variable.";
/// Label on a secret whose content refers to variables. It lists their names, separated by commas.
pub const SECRET_LABEL: &str = "skep.variables";
pub const NAME_LENGTH_MAX: usize = 128;
/// Linux starts no process with an environment variable of 128 KiB.
pub const VALUE_BYTES_MAX: usize = 100 * 1024;

type Labels = BTreeMap<String, String>;

/// A part of an environment value, or of a secret's content.
#[derive(Clone, PartialEq, Eq)]
pub enum Piece {
    Text(String),
    Reference(String),
}

/// Whether a compose file can refer to a variable of this name.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_LENGTH_MAX
        && name.starts_with(|letter: char| !letter.is_ascii_digit())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}

/// Returns the versions that a container's labels pin, by name. A malformed one is 0, which no variable has.
pub fn pinned_versions(labels: &Labels) -> BTreeMap<String, u64> {
    let mut pins = BTreeMap::new();
    for (key, version) in labels {
        if let Some(name) = key.strip_prefix(PIN_PREFIX) {
            pins.insert(name.to_owned(), version.parse().unwrap_or(0));
        }
    }
    pins
}

/// Returns the variables that the content of the secret with these `labels` refers to.
pub fn names_in_secret(labels: &Labels) -> BTreeSet<String> {
    let listed = labels.get(SECRET_LABEL).into_iter().flat_map(|names| names.split(','));
    listed.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Splits `text` at its references to `names`.
pub fn parse(text: &str, names: &BTreeSet<String>) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut literal = String::new();
    let mut rest = text;
    while let Some((before, dollars, name, after)) = find_braced_name(rest, names) {
        literal += before;
        literal += &"$".repeat(dollars / 2);
        if dollars % 2 == 1 {
            pieces.push(Piece::Text(std::mem::take(&mut literal)));
            pieces.push(Piece::Reference(name.to_owned()));
        } else {
            literal += &format!("{{{name}}}");
        }
        rest = after;
    }
    pieces.push(Piece::Text(literal + rest));
    pieces
}

/// The reverse of [`parse`]. Texts and references must alternate in `pieces`.
pub fn format(pieces: &[Piece], names: &BTreeSet<String>) -> String {
    let mut text = String::new();
    for piece in pieces {
        match piece {
            Piece::Text(literal) => {
                let mut rest = literal.as_str();
                while let Some((before, dollars, name, after)) = find_braced_name(rest, names) {
                    text += &format!("{before}{}{{{name}}}", "$".repeat(dollars * 2));
                    rest = after;
                }
                text += rest;
            }
            Piece::Reference(name) => {
                let dollars = text.len() - text.trim_end_matches('$').len();
                text += &format!("{}${{{name}}}", "$".repeat(dollars));
            }
        }
    }
    text
}

/// Replaces the references to the names in `values`. Returns `None` if the result would exceed `bytes_max`.
pub fn fill(text: &str, values: &BTreeMap<String, String>, bytes_max: usize) -> Option<String> {
    let mut filled = String::new();
    for piece in parse(text, &values.keys().cloned().collect()) {
        filled += match &piece {
            Piece::Text(literal) => literal,
            Piece::Reference(name) => &values[name],
        };
        if filled.len() > bytes_max {
            return None;
        }
    }
    Some(filled)
}

/// Shows the references to `names` in `text`, and `…` for the rest of it.
pub fn only_references(text: &str, names: &BTreeSet<String>) -> String {
    let mut shown = String::new();
    for piece in parse(text, names) {
        match piece {
            Piece::Text(literal) if literal.is_empty() && !text.is_empty() => {}
            Piece::Text(_) => shown.push('…'),
            Piece::Reference(name) => shown += &format!("${{{name}}}"),
        }
    }
    shown
}

/// Finds the first `${NAME}` of one of `names`. Returns the text before its dollar signs, their number, the name, and
/// the text after it.
fn find_braced_name<'a>(text: &'a str, names: &BTreeSet<String>) -> Option<(&'a str, usize, &'a str, &'a str)> {
    for (start, _) in text.match_indices("${") {
        let inside = &text[start + 2..];
        let (name, rest) = inside.split_at(inside.find(['}', '$'])?);
        if let Some(after) = rest.strip_prefix('}').filter(|_| names.contains(name)) {
            let before = text[..start].trim_end_matches('$');
            return Some((before, start + 1 - before.len(), name, after));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_around_a_reference_stays_literal_and_so_does_the_value() {
        let names = ["A".to_owned()].into();
        let values = [("A".to_owned(), "$${A}".to_owned())].into();
        let texts = ["", "$", "$$", "${A}", "$${A}$", "{A}", "${", "${A", "}", "${B}$$é"];
        for before in texts {
            for after in texts {
                let pieces = [Piece::Text(before.into()), Piece::Reference("A".into()), Piece::Text(after.into())];
                assert_eq!(fill(&format(&pieces, &names), &values, 99), Some(format!("{before}$${{A}}{after}")));
            }
        }
        assert_eq!(fill("${A}${A}", &values, 9), None);
    }
}
