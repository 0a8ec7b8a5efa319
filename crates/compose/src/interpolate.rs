//! Variable interpolation: `$V`, `${V}`, `${V-default}`, `${V:-default}`, `${V?error}`, `${V:?error}`,
//! `${V+alternative}`, `${V:+alternative}` and `$$`.

use crate::error::{Error, Result, SourcePosition};
use crate::yaml_tree::{Node, Value};
use skep_api_types::variable::Variables;
use skep_settings::variables::Piece;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting depth of `${...}` references.
const DEPTH_MAX: usize = 16;
/// Maximum size of one string after substitution, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Maximum total size of all substituted strings, in bytes.
const TOTAL_BYTES_MAX: usize = 16 << 20;

/// Maximum number of characters of a malformed reference shown in an error.
const SHOWN_CHARS_MAX: usize = 40;

/// Encloses the name of a stored variable in an expanded text. No environment value can contain it.
const STORED_MARK: char = '\0';

/// A variable that a file uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VariableReference {
    pub name: String,
    /// Whether the variable is required, as in `${V?error}`.
    pub required: bool,
    pub default: String,
    /// The text that `${V+text}` or `${V:+text}` expands to if the variable is set.
    pub alternate: String,
}

/// Information about variables, collected during interpolation.
#[derive(Default)]
pub(crate) struct VariableUsage {
    /// Variables that were used.
    pub(crate) used: BTreeSet<VariableReference>,
    /// Variables that are not set and have no default.
    pub(crate) unset: BTreeSet<String>,
    /// The variables that each text uses.
    pub(crate) used_at: BTreeSet<(SourcePosition, String)>,
    pub(crate) unset_at: BTreeSet<(SourcePosition, String)>,
    /// The errors that [`InterpolationMode::ReplaceAndCollect`] has passed.
    pub(crate) failures: BTreeSet<(SourcePosition, String)>,
    bytes: usize,
    prepared_bytes: usize,
}

impl VariableUsage {
    pub(crate) fn record(&mut self, at: &SourcePosition, used: &BTreeSet<VariableReference>, unset: &BTreeSet<String>) {
        self.used.extend(used.iter().cloned());
        self.unset.extend(unset.iter().cloned());
        self.used_at.extend(used.iter().map(|variable| (at.clone(), variable.name.clone())));
        self.unset_at.extend(unset.iter().map(|name| (at.clone(), name.clone())));
    }

    /// Counts a `text` that was expanded ahead of [`interpolate_tree`], against a limit of the same size.
    pub(crate) fn count_prepared_text(&mut self, text: &str, node: &Node) -> Result<()> {
        add_to_total(&mut self.prepared_bytes, text, &node.at)
    }
}

fn add_to_total(total: &mut usize, text: &str, at: &SourcePosition) -> Result<()> {
    *total += text.len();
    if *total > TOTAL_BYTES_MAX {
        return Err(Error::at_position(at, format!("the substituted texts exceed {TOTAL_BYTES_MAX} bytes together")));
    }
    Ok(())
}

/// How variable references are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InterpolationMode {
    /// Substitute the variables' values.
    Replace,
    /// Substitute, and only record the errors.
    ReplaceAndCollect,
    /// Substitute, and reject a `$` that is neither a reference nor `$$`, as `docker stack` does.
    ReplaceStrictly,
    /// Only collect the variables, leaving the text unchanged.
    Find,
}

/// Interpolates every string value in a tree, but not the keys.
///
/// # Errors
/// A reference is malformed, or a required variable is missing. The error has its position.
pub(crate) fn interpolate_tree(
    node: &mut Node,
    variables: &BTreeMap<String, String>,
    findings: &mut VariableUsage,
    mode: InterpolationMode,
) -> Result<()> {
    match &mut node.value {
        Value::Text(text) if text.contains('$') => {
            let mut scope = Interpolator::new(variables, mode == InterpolationMode::ReplaceStrictly);
            scope.pairs_braces = mode == InterpolationMode::ReplaceAndCollect;
            let found = scope.expand_text(text);
            if mode == InterpolationMode::Find {
                findings.used.append(&mut scope.used);
                return Ok(());
            }
            findings.record(&node.at, &scope.used, &scope.unset);
            match found {
                Ok(expanded) => *text = expanded,
                Err(message) if mode == InterpolationMode::ReplaceAndCollect => {
                    findings.failures.insert((node.at.clone(), message));
                }
                Err(message) => return Err(Error::at_position(&node.at, message)),
            }
            add_to_total(&mut findings.bytes, text, &node.at)?;
        }
        Value::List(items) => {
            for item in items {
                interpolate_tree(item, variables, findings, mode)?;
            }
        }
        Value::Map(map) => {
            for entry in map.values_mut() {
                interpolate_tree(&mut entry.node, variables, findings, mode)?;
            }
        }
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) | Value::Text(_) => {}
    }
    Ok(())
}

/// Substitutes the variable references in one string. A `$` that does not start a reference is kept literally.
///
/// # Errors
/// A reference is malformed or cannot be expanded, for example because a required variable is not set.
pub(crate) fn substitute_variables(
    text: &str,
    variables: &BTreeMap<String, String>,
) -> std::result::Result<String, String> {
    Interpolator::new(variables, false).expand_text(text)
}

/// A text in which only the references to stored variables are left.
pub(crate) struct Expansion {
    pub(crate) pieces: Vec<Piece>,
    /// The stored variables that the result depends on.
    pub(crate) stored: BTreeSet<String>,
    pub(crate) unset: BTreeSet<String>,
    pub(crate) used: BTreeSet<VariableReference>,
}

/// Substitutes the `local` variables in `text`. A `stored` one counts as set, unless it is local too.
///
/// # Errors
/// As for [`substitute_variables`].
pub(crate) fn expand_with_stored(
    text: &str,
    local: &BTreeMap<String, String>,
    stored: &Variables,
) -> std::result::Result<Expansion, String> {
    let mut scope = Interpolator { stored: Some(stored), pairs_braces: true, ..Interpolator::new(local, false) };
    let expanded = scope.expand_text(text)?;
    let mut pieces = Vec::new();
    if scope.stored_used.is_empty() {
        pieces.push(Piece::Text(expanded));
    } else {
        for (index, part) in expanded.split(STORED_MARK).enumerate() {
            pieces.push(match index % 2 {
                0 => Piece::Text(part.to_owned()),
                _ if scope.stored_used.contains(part) => Piece::Reference(part.to_owned()),
                _ => return Err("a text with a stored variable cannot contain a zero byte".into()),
            });
        }
    }
    Ok(Expansion { pieces, stored: scope.stored_used, unset: scope.unset, used: scope.used })
}

struct Interpolator<'a> {
    stored: Option<&'a Variables>,
    stored_used: BTreeSet<String>,
    variables: &'a BTreeMap<String, String>,
    /// Whether a `$` that does not start a reference is an error.
    strict: bool,
    /// Whether a default value may contain pairs of braces, as JSON does.
    pairs_braces: bool,
    /// The nesting depth of unused default or alternate values at the current position. For example, the default `$B`
    /// in `${A:-$B}` is unused if `A` is set. While the depth is above zero, unset variables are not reported.
    unused: usize,
    unset: BTreeSet<String>,
    used: BTreeSet<VariableReference>,
}

impl<'a> Interpolator<'a> {
    fn new(variables: &'a BTreeMap<String, String>, strict: bool) -> Self {
        Self {
            stored: None,
            stored_used: BTreeSet::new(),
            variables,
            strict,
            pairs_braces: false,
            unused: 0,
            unset: BTreeSet::new(),
            used: BTreeSet::new(),
        }
    }

    fn expand_text(&mut self, text: &str) -> std::result::Result<String, String> {
        let (result, rest) = self.expand_until_end_or_brace(text, false, 0)?;
        debug_assert!(rest.is_empty(), "outside braces all is read");
        Ok(result)
    }

    /// Expands text up to its end, or up to the closing brace if `braced`. Returns the result and the remaining text,
    /// which starts with that brace.
    fn expand_until_end_or_brace<'t>(
        &mut self,
        text: &'t str,
        braced: bool,
        depth: usize,
    ) -> std::result::Result<(String, &'t str), String> {
        if depth > DEPTH_MAX {
            return Err(format!("more than {DEPTH_MAX} nested variables"));
        }
        let mut result = String::new();
        let mut rest = text;
        let mut open_braces = 0;
        loop {
            let end = rest.find(|c| c == '$' || (braced && c == '}')).unwrap_or(rest.len());
            result.push_str(&rest[..end]);
            open_braces += rest[..end].matches('{').count();
            rest = &rest[end..];
            if result.len() > TEXT_BYTES_MAX {
                return Err(format!("the text exceeds {TEXT_BYTES_MAX} bytes after substitution"));
            }
            if self.pairs_braces && open_braces > 0 && rest.starts_with('}') && rest[1..].contains('}') {
                open_braces -= 1;
                result.push('}');
                rest = &rest[1..];
                continue;
            }
            if rest.is_empty() || rest.starts_with('}') {
                return Ok((result, rest));
            }
            let (value, after) = self.expand_reference(&rest[1..], depth)?;
            result.push_str(&value);
            rest = after;
        }
    }

    /// Expands the reference after a dollar sign; returns its value and the remaining text.
    fn expand_reference<'t>(&mut self, text: &'t str, depth: usize) -> std::result::Result<(String, &'t str), String> {
        if let Some(rest) = text.strip_prefix('$') {
            return Ok(("$".to_owned(), rest));
        }
        if let Some(inside) = text.strip_prefix('{') {
            return self.expand_braced_reference(inside, depth);
        }
        let (name, rest) = split_variable_name(text);
        if name.is_empty() && self.strict {
            return Err(malformed_reference_error(text.get(..1).unwrap_or_default()));
        }
        if name.is_empty() {
            return Ok(("$".to_owned(), text));
        }
        self.used.insert(VariableReference { name: name.to_owned(), ..VariableReference::default() });
        Ok((self.look_up_variable(name), rest))
    }

    fn expand_braced_reference<'t>(
        &mut self,
        text: &'t str,
        depth: usize,
    ) -> std::result::Result<(String, &'t str), String> {
        let (name, rest) = split_variable_name(text);
        let whole =
            || malformed_reference_error(&format!("{{{}", &text[..text.find('}').map_or(text.len(), |end| end + 1)]));
        if name.is_empty() {
            return Err(whole());
        }
        let mut variable = VariableReference { name: name.to_owned(), ..VariableReference::default() };
        if let Some(rest) = rest.strip_prefix('}') {
            self.used.insert(variable);
            return Ok((self.look_up_variable(name), rest));
        }
        let (or_empty, rest) = rest.strip_prefix(':').map_or((false, rest), |rest| (true, rest));
        let mut letters = rest.chars();
        let (Some(operator @ ('-' | '?' | '+')), rest) = (letters.next(), letters.as_str()) else {
            return Err(whole());
        };
        let present = self.find_value(name, or_empty);
        // Do not report missing variables in a branch that is not taken.
        let unused = usize::from((operator == '+') != present.is_some());
        self.unused += unused;
        let (word, after) = self.expand_until_end_or_brace(rest, true, depth + 1)?;
        self.unused -= unused;
        let written = rest[..rest.len() - after.len()].to_owned();
        let rest = after.strip_prefix('}').ok_or_else(whole)?;
        match operator {
            '-' => variable.default = written,
            '+' => variable.alternate = written,
            _ => variable.required = true,
        }
        self.used.insert(variable);
        match (operator, present) {
            ('+', Some(_)) => Ok((word, rest)),
            ('+', None) => Ok((String::new(), rest)),
            ('-', None) => Ok((word, rest)),
            ('?', None) if self.unused > 0 => Ok((String::new(), rest)),
            ('?', None) if word.is_empty() => Err(format!("required variable {name} is missing a value")),
            ('?', None) => Err(format!("required variable {name} is missing a value: {word}")),
            (_, Some(value)) => Ok((value, rest)),
            (_, None) => Ok((String::new(), rest)),
        }
    }

    fn find_value(&mut self, name: &str, ignores_empty: bool) -> Option<String> {
        if let Some(value) = self.variables.get(name) {
            return (!(ignores_empty && value.is_empty())).then(|| value.clone());
        }
        let variable = self.stored?.get(name)?;
        if self.unused == 0 {
            self.stored_used.insert(name.to_owned());
        }
        let is_empty = variable.empty_versions.contains(&variable.version);
        (!(ignores_empty && is_empty)).then(|| format!("{STORED_MARK}{name}{STORED_MARK}"))
    }

    fn look_up_variable(&mut self, name: &str) -> String {
        match self.find_value(name, false) {
            Some(value) => value,
            None => {
                if self.unused == 0 {
                    self.unset.insert(name.to_owned());
                }
                String::new()
            }
        }
    }
}

/// Builds the error for a malformed reference. It shows only the reference, because the surrounding text may be a
/// password.
fn malformed_reference_error(behind_dollar: &str) -> String {
    let mut shown: String = behind_dollar.chars().take(SHOWN_CHARS_MAX).collect();
    if shown.len() < behind_dollar.len() {
        shown.push('…');
    }
    format!("invalid interpolation format: \"${shown}\": you may need to escape any $ with another $")
}

fn split_variable_name(text: &str) -> (&str, &str) {
    let begins = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    if begins { text.split_at(end) } else { ("", text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope<T>(strict: bool, test: impl FnOnce(&mut Interpolator<'_>) -> T) -> T {
        let variables = [("FULL", "f"), ("EMPTY", ""), ("_x1", "y")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        test(&mut Interpolator::new(&variables, strict))
    }

    fn run(text: &str) -> std::result::Result<String, String> {
        scope(false, |scope| scope.expand_text(text))
    }

    fn check(text: &str, expect: &str) {
        assert_eq!(run(text).as_deref(), Ok(expect), "{text}");
    }

    #[test]
    fn every_form() {
        for (text, expect) in [
            ("$FULL-${FULL}", "f-f"),
            ("${_x1}$$FULL", "y$FULL"),
            ("[${EMPTY-d}|${EMPTY:-d}|${NONE-d}|${NONE:-d}|${FULL-d}]", "[|d|d|d|f]"),
            ("[${EMPTY+a}|${EMPTY:+a}|${NONE+a}|${NONE:+a}|${FULL:+a}]", "[a||||a]"),
            ("${FULL?no}${FULL:?no}${EMPTY?no}", "ff"),
            ("${FULL-${NONE?no}}${NONE+${NONE?no}}", "f"),
            ("${NONE:-${FULL}x${EMPTY:-z}}", "fxz"),
            ("${NONE:-a:b?c+d-e}", "a:b?c+d-e"),
            ("a}b", "a}b"),
            ("${NONE:-}", ""),
        ] {
            check(text, expect);
        }
    }

    #[test]
    fn a_dollar_that_begins_no_variable_is_itself() {
        for text in ["pa$", "a$ b", "$5,00", "100$.", "grep 'x$' f; echo $1 $(date)", "$-$?$!"] {
            check(text, text);
            let said = scope(true, |scope| scope.expand_text(text)).unwrap_err();
            assert!(said.contains("escape any $") && !said.contains("pa"), "{text}: {said}");
        }
        check("$$$FULL$$$", "$f$$");
    }

    #[test]
    fn required_and_malformed() {
        assert_eq!(run("${NONE?}"), Err("required variable NONE is missing a value".into()));
        assert_eq!(run("${EMPTY:?say why}"), Err("required variable EMPTY is missing a value: say why".into()));
        for bad in ["${", "${}", "${1}", "${A", "${A!}", "${A:-b", "${ A }", "${H:0:2}"] {
            let said = run(&format!("secret{bad}")).unwrap_err();
            assert!(said.contains(&format!("\"{bad}\"")) && !said.contains("secret"), "{bad}: {said}");
        }
        assert!(run(&"${A:-".repeat(1000)).is_err());
    }

    #[test]
    fn unset_variables_are_noted_where_they_count() {
        scope(false, |scope| {
            scope.expand_text("$A ${B} ${C-} ${FULL+$D} ${FULL-$E}").unwrap();
            assert_eq!(scope.unset.iter().collect::<Vec<_>>(), ["A", "B", "D"]);
        });
    }

    #[test]
    fn variables_are_listed_with_what_stands_for_them() {
        scope(false, |scope| {
            scope.expand_text("${A:-x$B} ${C:?why} ${D+y}").unwrap_err();
            let all: Vec<_> =
                scope.used.iter().map(|v| (v.name.as_str(), v.required, &*v.default, &*v.alternate)).collect();
            assert_eq!(all, [("A", false, "x$B", ""), ("B", false, "", ""), ("C", true, "", "")]);
        });
    }
}
