//! Prints differences, each kind once.

use crate::difference::Difference;
use crate::recording::Recording;
use crate::step::Case;
use std::collections::BTreeMap;
use std::fmt;

/// Longer values are cut.
const VALUE_CHARACTERS_MAX: usize = 260;
/// The number of further topics that are named for one kind of difference.
const TOPICS_MAX: usize = 10;

/// The differences of one kind.
pub(crate) struct Group<'a> {
    /// The first case that has the difference.
    pub(crate) case: &'a Case,
    pub(crate) first: Difference,
    /// What the steps with this difference try, and at which versions.
    topics: BTreeMap<String, String>,
}

pub(crate) fn group(cases: &[Case], differences: Vec<Vec<Difference>>) -> Vec<Group<'_>> {
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
    for (case, differences) in cases.iter().zip(differences) {
        for difference in differences {
            let new = || Group { case, first: difference.clone(), topics: BTreeMap::new() };
            let group = groups.entry(format!("{:?}", difference.kind())).or_insert_with(new);
            let (topic, version) = difference.topic.rsplit_once(" at 1.").unwrap_or((&difference.topic, ""));
            let versions = group.topics.entry(topic.to_owned()).or_default();
            if !versions.contains(version) {
                *versions += &format!(" 1.{version}");
            }
        }
    }
    groups.into_values().collect()
}

impl fmt::Display for Group<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Difference { place, docker, skep, step, messages, .. } = &self.first;
        writeln!(f, "{place}: Docker {}, skep {}", cut(docker), cut(skep))?;
        if messages.len() > " | ".len() {
            writeln!(f, "    messages: {}", cut(messages))?;
        }
        for (topic, versions) in self.topics.iter().take(TOPICS_MAX) {
            writeln!(f, "    in {}{versions}", cut(topic))?;
        }
        write!(f, "    {} in all; first: {}", self.topics.len(), cut(step))
    }
}

fn cut(text: &str) -> &str {
    text.char_indices().nth(VALUE_CHARACTERS_MAX).map_or(text, |(end, _)| &text[..end])
}

pub(crate) fn show(case: &Case, docker: &Recording, skep: &Recording) {
    println!("{}", case.name);
    for (step, (docker, skep)) in case.steps.iter().zip(docker.results.iter().zip(&skep.results)) {
        println!("  {}\n    Docker: {docker}\n    skep:   {skep}", step.text);
    }
}
