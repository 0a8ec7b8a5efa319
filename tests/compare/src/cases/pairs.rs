//! Cases that combine two things, of which each works alone: two options, an option and a property of the image, or an
//! option and a later change to another container.

use crate::data;
use crate::step::{Case, merge};
use anyhow::Result;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Group {
    before: Vec<String>,
    first: BTreeMap<String, Choice>,
    second: BTreeMap<String, Choice>,
    observe: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Choice {
    before: Vec<String>,
    /// Fields of the request that creates the container `app`.
    set: Map<String, Value>,
    after: Vec<String>,
}

pub(super) fn generate() -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    for (topic, group) in data::read_yaml::<BTreeMap<String, Group>>(&data::path("pairs.yaml"))? {
        for (first_name, first) in &group.first {
            for (second_name, second) in &group.second {
                cases.push(combine(&format!("pair {topic}: {first_name}, {second_name}"), &group, first, second)?);
            }
        }
    }
    Ok(cases)
}

fn combine(name: &str, group: &Group, first: &Choice, second: &Choice) -> Result<Case> {
    let mut settings = Value::Object(first.set.clone());
    merge(&mut settings, &Value::Object(second.set.clone()));
    let run = vec![format!("run app {settings}")];
    let mut case = Case { name: name.to_owned(), ..Case::default() };
    for lines in [&group.before, &first.before, &second.before, &run, &first.after, &second.after, &group.observe] {
        case.push(name, lines)?;
    }
    Ok(case)
}
