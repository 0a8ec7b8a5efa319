//! Reads labels, and finds the objects that they name.

use crate::store::Store;
use skep_model::https_routing::ROUTES_LABEL;
use skep_model::route_labels::setting_labels;
use skep_model::secret::{Config, Secret};
use skep_model::service::Service;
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

/// Finds the secret that one of a service's `labels` calls `name`.
pub fn find_referenced_secret<'a>(store: &'a Store, labels: &Labels, name: &str) -> Option<&'a Secret> {
    full_names(labels, name).find_map(|name| store.secret_by_name(&name)).map(|secret| &**secret)
}

pub(crate) fn find_referenced_config<'a>(store: &'a Store, labels: &Labels, name: &str) -> Option<&'a Config> {
    full_names(labels, name).find_map(|name| store.config_by_name(&name)).map(|config| &**config)
}

pub(crate) fn find_referenced_service<'a>(store: &'a Store, labels: &Labels, name: &str) -> Option<&'a Service> {
    full_names(labels, name).find_map(|name| store.service_by_name(&name)).map(|service| &**service)
}

/// Lists what `name` in a label can stand for, in order. In a stack, it may be the name in the compose file, without
/// the stack's prefix. A leading slash rules that out.
pub(crate) fn full_names(labels: &Labels, name: &str) -> impl Iterator<Item = String> {
    let stack = non_empty_label(labels, STACK_LABEL).filter(|_| !name.starts_with('/'));
    stack.map(|stack| format!("{stack}_{name}")).into_iter().chain([name.trim_start_matches('/').to_owned()])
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
