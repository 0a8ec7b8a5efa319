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

pub(crate) const API: List = List { file: "intended.yaml", page: "docs/reference/api.md" };
pub(crate) const PROJECTS: List = List { file: "projects/intended.yaml", page: "docs/reference/compose-files.md" };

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

/// Regular expressions for the whole text of a [`Difference`]'s fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Patterns {
    at: String,
    /// Without it, the rule holds for every case.
    topic: Option<String>,
    docker: Option<String>,
    skep: Option<String>,
    /// The engines are in different states afterwards, so the rest of the case is not compared.
    #[serde(default)]
    ends_case: bool,
    #[serde(default)]
    occurs: Occurrence,
}

/// The runs in which a rule must explain a difference.
#[derive(Deserialize, Default, Clone, Copy)]
#[serde(rename_all = "snake_case")]
enum Occurrence {
    #[default]
    Always,
    AtOlderVersions,
    /// It depends on timing or on the host.
    Sometimes,
}

struct Rule {
    /// For the place, the topic, Docker's value and skep's.
    patterns: [Regex; 4],
    ends_case: bool,
    occurs: Occurrence,
    explained: Vec<Difference>,
}

impl Rule {
    fn compile(Patterns { at, topic, docker, skep, ends_case, occurs }: Patterns) -> Result<Self> {
        let compile = |pattern: Option<String>| Regex::new(&format!("^(?s:{})$", pattern.as_deref().unwrap_or(".*")));
        let patterns = [compile(Some(at))?, compile(topic)?, compile(docker)?, compile(skep)?];
        Ok(Self { patterns, ends_case, occurs, explained: Vec::new() })
    }

    fn matches(&self, difference: &Difference) -> bool {
        let texts = [&difference.place, &difference.topic, &difference.docker, &difference.skep];
        self.patterns.iter().zip(texts).all(|(pattern, text)| pattern.is_match(text))
    }

    fn describe(&self) -> String {
        self.patterns.each_ref().map(Regex::as_str).join(" ")
    }
}

impl IntendedDifferences {
    pub(crate) fn read(list: &List) -> Result<Self> {
        let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let manual = one_line(&data::read_text(&data::path("../../..").join(list.page))?);
        let mut rules = Vec::new();
        for entry in data::read_yaml::<Vec<Entry>>(&data::path(list.file))? {
            ensure!(manual.contains(&one_line(&entry.reason)), "{} does not say: {}", list.page, entry.reason);
            for patterns in entry.differences {
                rules.push(Rule::compile(patterns)?);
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
            println!("rule {}", rule.describe());
            for Difference { place, docker, skep, topic, .. } in &rule.explained {
                println!("\t{place}\t{docker}\t{skep}\t{topic}");
            }
        }
    }

    /// Fails if a rule has explained nothing in a run of all cases.
    pub(crate) fn require_all_seen(&self, has_older_versions: bool) -> Result<()> {
        let is_expected = |rule: &&Rule| match rule.occurs {
            Occurrence::Always => true,
            Occurrence::AtOlderVersions => has_older_versions,
            Occurrence::Sometimes => false,
        };
        let unseen = self.rules.iter().filter(is_expected).filter(|rule| rule.explained.is_empty());
        let unseen: Vec<String> = unseen.map(Rule::describe).collect();
        ensure!(unseen.is_empty(), "these differences are listed, but did not occur: {unseen:#?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::difference::compare_values;
    use crate::normalise::normalise_result;
    use serde_json::Value;

    #[test]
    fn the_manual_gives_the_reason_of_every_intended_difference() {
        for list in [API, PROJECTS] {
            assert!(!IntendedDifferences::read(&list).unwrap().rules.is_empty());
        }
    }

    #[test]
    fn every_rule_names_its_operation_and_both_values() {
        let wildcard = Regex::new(r"^[^ ]*(\.[*+]|\\[wS])").unwrap();
        for rule in IntendedDifferences::read(&API).unwrap().rules {
            let [place, _, docker, skep] = &rule.patterns;
            let is_open = wildcard.is_match(place.as_str()) || docker.is_match("anything") || skep.is_match("anything");
            assert!(!is_open, "{}", rule.describe());
        }
    }

    #[test]
    fn an_unused_rule_fails_a_full_run() {
        let mut intended = IntendedDifferences::read(&API).unwrap();
        intended.rules.truncate(1);
        intended.require_all_seen(false).unwrap_err();
    }

    /// An entry of `planted.yaml`.
    #[derive(Deserialize)]
    struct Regression {
        topic: String,
        operation: String,
        docker: Value,
        skep: Value,
    }

    #[test]
    fn planted_regressions_are_reported() {
        let mut intended = IntendedDifferences::read(&API).unwrap();
        let regressions: Vec<Regression> = data::read_yaml(&data::path("planted.yaml")).unwrap();
        for Regression { topic, operation, docker, skep } in regressions {
            let mut differences = Vec::new();
            let [docker, skep] = [docker, skep].map(|result| normalise_result(&operation, result));
            compare_values("", Some(&docker), Some(&skep), &mut |path, docker, skep| {
                let place = format!("{operation} {}", path.trim_start_matches('.'));
                differences.push(Difference { topic: topic.clone(), place, docker, skep, ..Difference::default() });
            });
            assert!(!intended.remove_from(differences).is_empty(), "{topic}: {skep} passes for {docker}");
        }
    }
}
