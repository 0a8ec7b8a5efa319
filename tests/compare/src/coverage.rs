//! Measures which operations and inputs of the API's description the cases try.

use crate::cases::Plan;
use crate::description::Description;
use crate::step::Action;
use anyhow::{Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

#[derive(Default)]
pub(crate) struct Coverage {
    operations: Count,
    inputs: Count,
    /// What is left out on purpose, by reason.
    skipped: BTreeMap<String, Vec<String>>,
    missing: Vec<String>,
}

#[derive(Default)]
struct Count {
    covered: usize,
    all: usize,
}

/// An operation is covered if a step requests it. An input is covered if it is tried with a usual value; its other
/// values follow from its type.
pub(crate) fn measure(description: &Description, plan: &Plan) -> Coverage {
    let mut tried = BTreeSet::new();
    for step in plan.cases.iter().flat_map(|case| &case.steps) {
        if let Action::Request(request) = &step.action {
            tried.extend(description.find(&request.method, &request.target).map(|operation| operation.id.as_str()));
        }
        tried.extend(step.topic.split_once(" usual ").map(|(input, _)| input));
    }
    let mut coverage = Coverage::default();
    for operation in &description.operations {
        let reason = plan.skipped.get(&operation.id);
        let is_covered = reason.is_none() && tried.contains(operation.id.as_str());
        coverage.operations.add(is_covered);
        if !is_covered {
            coverage.inputs.all += operation.inputs.len();
            coverage.note(operation.id.clone(), reason);
            continue;
        }
        for input in &operation.inputs {
            let name = format!("{} {}", operation.id, input.name);
            let is_covered = tried.contains(name.as_str());
            coverage.inputs.add(is_covered);
            if !is_covered {
                let reason = plan.skipped.get(&name);
                coverage.note(name, reason);
            }
        }
    }
    coverage
}

impl Count {
    fn add(&mut self, is_covered: bool) {
        self.all += 1;
        self.covered += usize::from(is_covered);
    }
}

impl Coverage {
    fn note(&mut self, name: String, reason: Option<&String>) {
        match reason {
            Some(reason) => self.skipped.entry(reason.clone()).or_default().push(name),
            None => self.missing.push(name),
        }
    }

    pub(crate) fn report(&self, with_skipped: bool) -> String {
        let mut text = String::new();
        let skipped = self.skipped.iter().filter(|_| with_skipped).map(|(reason, names)| (reason.as_str(), names));
        for (reason, names) in skipped.chain([("no reason is given", &self.missing)]) {
            if !names.is_empty() {
                writeln!(text, "not covered, because {reason}:\n    {}", names.join("\n    "))
                    .expect("text has no limit");
            }
        }
        let Self { operations, inputs, .. } = self;
        format!(
            "{text}covered: {} of {} operations, {} of {} parameters, filters and fields",
            operations.covered, operations.all, inputs.covered, inputs.all
        )
    }

    pub(crate) fn require_complete(&self) -> Result<()> {
        ensure!(self.missing.is_empty(), "add what is not covered to tests/compare/data/operations");
        Ok(())
    }
}
