//! The cases: generated from the API's description, written by hand, combined in pairs, and random.

mod generated;
mod pairs;
mod random;

use crate::data;
use crate::description::Description;
use crate::step::{Case, SwarmUse};
use anyhow::Result;
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) cases: Vec<Case>,
    /// The reasons why operations (`ImageSearch`) and inputs (`ContainerCreate HostConfig.Privileged`) are not tried.
    pub(crate) skipped: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Scenario {
    #[serde(default)]
    swarm: SwarmUse,
    steps: Vec<String>,
}

pub(crate) fn plan(description: &Description, versions: &[u32], seeds: u64) -> Result<Plan> {
    let mut plan = generated::generate(description, versions)?;
    for (name, scenario) in data::read_directory::<BTreeMap<String, Scenario>>("scenarios")?.into_iter().flatten() {
        let name = format!("scenario {name}");
        let mut case = Case { name: name.clone(), swarm: scenario.swarm, ..Case::default() };
        case.push(&name, &scenario.steps)?;
        plan.cases.push(case);
    }
    plan.cases.extend(pairs::generate()?);
    plan.cases.extend(random::generate(seeds)?);
    Ok(plan)
}
