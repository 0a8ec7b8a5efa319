//! The `filters` query parameter: a JSON map from key to values, in either of Docker's two formats.

use regex::RegexBuilder;
use serde::Deserialize;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size in bytes of a compiled `name` regex, which bounds its memory use.
const PATTERN_SIZE_MAX: usize = 64 << 10;

/// Filter values by key. An object matches if, for every key, it matches at least one value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filters(BTreeMap<String, BTreeSet<String>>);

#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    List(Vec<String>),
    /// Filter values as a map from value to `true`. Clients before API 1.22 sent this form, and the Docker CLI still
    /// does.
    Set(BTreeMap<String, bool>),
}

impl Filters {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let parsed: BTreeMap<String, FilterValues> =
            serde_json::from_str(text).map_err(|_| Error::invalid("invalid filter: not a map of lists"))?;
        let values = |values| match values {
            FilterValues::List(list) => list.into_iter().collect(),
            FilterValues::Set(set) => set.into_iter().filter(|(_, on)| *on).map(|(value, _)| value).collect(),
        };
        Ok(Self(parsed.into_iter().map(|(key, v)| (key, values(v))).collect()))
    }

    /// Creates a filter with a single key and value.
    pub(crate) fn from_key_value(key: &str, value: &str) -> Self {
        Self(BTreeMap::from([(key.to_owned(), BTreeSet::from([value.to_owned()]))]))
    }

    pub(crate) fn add(&mut self, key: &str, value: &str) {
        self.0.entry(key.to_owned()).or_default().insert(value.to_owned());
    }

    /// Rejects filter keys that are not in `known`.
    pub(crate) fn reject_unknown_keys(&self, known: &[&str]) -> Result<()> {
        match self.0.keys().find(|key| !known.contains(&key.as_str())) {
            Some(key) => Err(Error::invalid(format!("invalid filter '{key}'"))),
            None => Ok(()),
        }
    }

    pub(crate) fn contains_key(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|values| !values.is_empty())
    }

    pub(crate) fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.get(key).into_iter().flatten().map(String::as_str)
    }

    /// Returns `true` if the filter `key` is absent or any of its values satisfies `matches`.
    pub(crate) fn matches_any(&self, key: &str, matches: impl Fn(&str) -> bool) -> bool {
        !self.contains_key(key) || self.values(key).any(matches)
    }

    pub(crate) fn matches_exactly(&self, key: &str, value: &str) -> bool {
        self.matches_any(key, |wanted| wanted == value)
    }

    pub(crate) fn matches_prefix(&self, key: &str, value: &str) -> bool {
        self.matches_any(key, |wanted| value.starts_with(wanted))
    }

    /// Matches `value` against the filter's values as regular expressions. An invalid expression is matched as a
    /// substring.
    pub(crate) fn matches_regex(&self, key: &str, value: &str) -> bool {
        self.matches_any(key, |wanted| match RegexBuilder::new(wanted).size_limit(PATTERN_SIZE_MAX).build() {
            Ok(pattern) => pattern.is_match(value),
            Err(_) => value.contains(wanted),
        })
    }

    /// Whether `labels` satisfies every value of the filter named `key`. Each value has the form `label` or
    /// `label=value`.
    pub(crate) fn matches_all_labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).all(|wanted| has_label(labels, wanted))
    }

    /// Applies both the `label` and the negated `label!` filter, as the prune endpoints do.
    pub(crate) fn matches_label_filters(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_all_labels("label", labels) && !self.values("label!").any(|unwanted| has_label(labels, unwanted))
    }

    /// Parses a boolean filter. Returns `None` if it is absent.
    ///
    /// # Errors
    /// The filter has both `true` and `false`, or a non-boolean value.
    pub(crate) fn parse_bool(&self, key: &str) -> Result<Option<bool>> {
        let mut flag = None;
        for value in self.values(key) {
            let one = match value.to_ascii_lowercase().as_str() {
                "1" | "true" => true,
                "0" | "false" => false,
                _ => return Err(Error::invalid(format!("invalid filter '{key}=[{value}]'"))),
            };
            if flag.is_some_and(|other| other != one) {
                return Err(Error::invalid(format!("invalid filter '{key}': both true and false")));
            }
            flag = Some(one);
        }
        Ok(flag)
    }
}

fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|have| have == value),
        None => labels.contains_key(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters(text: &str) -> Filters {
        Filters::parse(text).unwrap()
    }

    #[test]
    fn both_shapes_say_the_same() {
        assert_eq!(filters(r#"{"name":["a","b"]}"#), filters(r#"{"name":{"a":true,"b":true,"c":false}}"#));
        assert!(Filters::parse("[]").is_err() && Filters::parse(r#"{"a":1}"#).is_err());
        assert!(filters("").matches_exactly("name", "anything"));
    }

    #[test]
    fn unknown_keys_are_refused() {
        assert_eq!(filters(r#"{"x":["1"]}"#).reject_unknown_keys(&["name"]).unwrap_err().message, "invalid filter 'x'");
    }

    #[test]
    fn labels_must_all_match() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned()), ("b".to_owned(), String::new())]);
        assert!(filters(r#"{"label":["a=1","b"]}"#).matches_all_labels("label", &labels));
        assert!(!filters(r#"{"label":["a=2"]}"#).matches_all_labels("label", &labels));
        assert!(!filters(r#"{"label!":["a"]}"#).matches_label_filters(&labels));
    }

    #[test]
    fn names_are_patterns() {
        assert!(filters(r#"{"name":["^/web$"]}"#).matches_regex("name", "/web"));
        assert!(!filters(r#"{"name":["^/web$"]}"#).matches_regex("name", "/web2"));
        assert!(filters(r#"{"name":["eb"]}"#).matches_regex("name", "/web"));
        assert!(filters(r#"{"name":["w(e"]}"#).matches_regex("name", "w(e"));
    }

    #[test]
    fn booleans() {
        assert_eq!(filters(r#"{"dangling":["true"]}"#).parse_bool("dangling").unwrap(), Some(true));
        assert_eq!(filters("").parse_bool("dangling").unwrap(), None);
        assert!(filters(r#"{"dangling":["true","false"]}"#).parse_bool("dangling").is_err());
        assert!(filters(r#"{"dangling":["x"]}"#).parse_bool("dangling").is_err());
    }
}
