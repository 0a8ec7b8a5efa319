//! The differences that are intended, from the files `intended.yaml`.

use crate::data;
use crate::difference::Difference;
use anyhow::{Result, ensure};
use regex::Regex;
use serde::Deserialize;

/// A file of intended differences in `data/`, and the page of the manual that gives their reasons.
pub(crate) struct List {
    pub(crate) file: &'static str,
    page: &'static str,
}

pub(crate) const API: List = List { file: "intended.yaml", page: "docs/api.md" };
pub(crate) const PROJECTS: List = List { file: "projects/intended.yaml", page: "docs/compose-files.md" };

pub(crate) struct IntendedDifferences {
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// Words of the manual, which give the reason.
    reason: String,
    differences: Vec<Patterns>,
}

/// Regular expressions for the whole text of a [`Difference`]'s fields. A missing one matches anything.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Patterns {
    at: Option<String>,
    topic: Option<String>,
    docker: Option<String>,
    skep: Option<String>,
    /// The engines are in different states afterwards, so the rest of the case is not compared.
    #[serde(default)]
    ends_case: bool,
}

struct Rule {
    reason: String,
    patterns: [Option<Regex>; 4],
    ends_case: bool,
    explained: Vec<Difference>,
}

impl Rule {
    fn matches(&self, difference: &Difference) -> bool {
        let texts = [&difference.place, &difference.topic, &difference.docker, &difference.skep];
        let mut pairs = self.patterns.iter().zip(texts);
        pairs.all(|(pattern, text)| pattern.as_ref().is_none_or(|pattern| pattern.is_match(text)))
    }
}

impl IntendedDifferences {
    pub(crate) fn read(list: &List) -> Result<Self> {
        let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let manual = one_line(&data::read_text(&data::path("../../..").join(list.page))?);
        let compile =
            |pattern: Option<String>| pattern.map(|pattern| Regex::new(&format!("^(?s:{pattern})$"))).transpose();
        let mut rules = Vec::new();
        for entry in data::read_yaml::<Vec<Entry>>(&data::path(list.file))? {
            ensure!(manual.contains(&one_line(&entry.reason)), "{} does not say: {}", list.page, entry.reason);
            for Patterns { at, topic, docker, skep, ends_case } in entry.differences {
                ensure!(at.is_some() || topic.is_some(), "{}: name a place or a topic", entry.reason);
                let patterns = [compile(at)?, compile(topic)?, compile(docker)?, compile(skep)?];
                rules.push(Rule { reason: entry.reason.clone(), patterns, ends_case, explained: Vec::new() });
            }
        }
        Ok(Self { rules })
    }

    /// Returns those of a case's differences that are not intended. They are in the order of the steps.
    pub(crate) fn remove_from(&mut self, differences: Vec<Difference>) -> Vec<Difference> {
        let mut unlisted = Vec::new();
        for difference in differences {
            let Some(rule) = self.rules.iter_mut().find(|rule| rule.matches(&difference)) else {
                unlisted.push(difference);
                continue;
            };
            rule.explained.push(difference);
            if rule.ends_case {
                break;
            }
        }
        unlisted
    }

    /// Prints each rule with the differences that it has explained, which shows whether it could be narrower.
    pub(crate) fn print_uses(&self) {
        for rule in &self.rules {
            println!("rule {}", rule.patterns.iter().flatten().map(Regex::as_str).collect::<Vec<_>>().join(" "));
            for Difference { place, docker, skep, topic, .. } in &rule.explained {
                println!("\t{place}\t{docker}\t{skep}\t{topic}");
            }
        }
    }

    /// Fails if a reason no longer explains any difference. Single patterns may be unused, since some depend on timing.
    pub(crate) fn require_all_seen(&self) -> Result<()> {
        let reasons = self.rules.chunk_by(|one, other| one.reason == other.reason);
        let unseen = reasons.filter(|rules| rules.iter().all(|rule| rule.explained.is_empty()));
        let unseen: Vec<&str> = unseen.map(|rules| rules[0].reason.as_str()).collect();
        ensure!(unseen.is_empty(), "these differences are listed, but did not occur: {unseen:#?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_gives_the_reason_of_every_intended_difference() {
        for list in [API, PROJECTS] {
            assert!(!IntendedDifferences::read(&list).unwrap().rules.is_empty());
        }
    }
}
