//! Reads labels.

use skep_model::access::ADMINISTRATORS;
use skep_model::cluster::ObjectMeta;
use skep_model::https_routing::ROUTES_LABEL;
use skep_model::route_labels::setting_labels;
pub(crate) use skep_settings::STACK_LABEL;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

pub(crate) fn non_empty_label<'a>(labels: &'a Labels, key: &str) -> Option<&'a str> {
    labels.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// Returns the value of a label, or else the default in the table of settings, or else an empty string.
pub(crate) fn label_or_default<'a>(labels: &'a Labels, key: &str) -> &'a str {
    non_empty_label(labels, key).or_else(|| skep_settings::find(key)?.default).unwrap_or_default()
}

/// Lists the values of one route setting for all places, unless the service has no routes.
pub(crate) fn setting_values<'a>(labels: &'a Labels, name: &'a str) -> impl Iterator<Item = &'a str> {
    let given = non_empty_label(labels, ROUTES_LABEL).into_iter().flat_map(|_| setting_labels(labels));
    given.filter(move |label| label.name == name && !label.is_off()).map(|label| label.value)
}

/// Returns the stack that an object is in, or an empty text. The label of an object without an owner can be believed,
/// because only administrators write such objects.
pub(crate) fn stack_of<'a>(meta: &'a ObjectMeta, labels: &'a Labels) -> &'a str {
    match meta.owner.as_str() {
        "" => non_empty_label(labels, STACK_LABEL).unwrap_or_default(),
        ADMINISTRATORS => "",
        owner => owner,
    }
}

/// Reads a label with `parse`; `expected` describes the values that it takes.
pub(crate) fn parse_label<T>(
    labels: &BTreeMap<String, String>,
    key: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, String> {
    if non_empty_label(labels, key).is_none() {
        return Ok(None);
    }
    parse_label_or_default(labels, key, expected, parse).map(Some)
}

/// Like [`parse_label`], for a setting that has a default.
pub(crate) fn parse_label_or_default<T>(
    labels: &Labels,
    key: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<T, String> {
    let value = label_or_default(labels, key);
    parse(value).ok_or_else(|| format!("label {key}: {value:?} is not {expected}"))
}

pub(crate) fn parse_choice_label<T: Copy>(
    labels: &Labels,
    key: &str,
    choices: &[(&str, T)],
) -> Result<Option<T>, String> {
    if non_empty_label(labels, key).is_none() {
        return Ok(None);
    }
    parse_choice_or_default(labels, key, choices).map(Some)
}

/// Like [`parse_choice_label`], for a setting that has a default.
pub(crate) fn parse_choice_or_default<T: Copy>(labels: &Labels, key: &str, choices: &[(&str, T)]) -> Result<T, String> {
    let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
    let find = |value: &str| choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(value)).map(|(_, it)| *it);
    parse_label_or_default(labels, key, &words.join(" or "), find)
}
