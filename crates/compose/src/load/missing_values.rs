//! Finds the variables that a deploy needs and does not have. An empty password would restart the database, and then
//! lock the app out of it.

use crate::error::{Error, SourcePosition};
use crate::interpolate::VariableUsage;
use crate::project::Project;
use crate::refusals::Refusals;
use crate::yaml_tree::Node;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the value of [`Project::missing_values`]. `unfiltered` is the tree with the services of all profiles.
pub(super) fn find_unset_variables(
    unfiltered: &Node,
    project: &Project,
    usage: &VariableUsage,
) -> BTreeMap<SourcePosition, Vec<String>> {
    let all = positions_in([unfiltered]);
    let deployed = deployed_positions(project);
    let mut commands = Vec::new();
    for (_, service) in project.section_entries("services") {
        commands.extend(["command", "entrypoint", "healthcheck"].iter().filter_map(|key| service.get(key)));
    }
    let commands = positions_in(commands);
    // A text that is in neither tree has had its effect already, such as the path of an include.
    let counts = |at: &SourcePosition| deployed.contains(at) || !all.contains(at);
    let mut missing = BTreeMap::<SourcePosition, Vec<String>>::new();
    let mut reported = BTreeSet::new();
    let unset = usage.unset_at.iter().map(|(at, name)| (at, describe_unset(name, commands.contains(at))));
    for (at, message) in unset.chain(usage.failures.iter().map(|(at, message)| (at, message.clone()))) {
        if counts(at) {
            missing.entry(at.clone()).or_default().extend(reported.insert(message.clone()).then_some(message));
        }
    }
    missing
}

fn describe_unset(name: &str, is_in_command: bool) -> String {
    let advice = match is_in_command {
        true => format!("write $${name} if the container's shell should fill it in, or set it in .env"),
        false => format!(
            "set it in .env, in the environment or with skep env set. Write ${{{name}:-}} if it may be empty, or $$ for \
             a dollar sign"
        ),
    };
    format!("variable {name} is not set: {advice}")
}

/// Refuses those of the `incomplete` variables of `.env` that the project uses. The file may also serve other programs.
pub(super) fn refuse_incomplete_values(
    project: &Project,
    usage: &VariableUsage,
    incomplete: BTreeMap<String, Error>,
    refusals: &mut Refusals,
) {
    let deployed = deployed_positions(project);
    let mut used: BTreeSet<String> =
        usage.used_at.iter().filter(|(at, _)| deployed.contains(at)).map(|(_, name)| name.clone()).collect();
    for (_, node) in project.section_entries("secrets").chain(project.section_entries("configs")) {
        used.insert(node.get_string_or_empty("environment"));
    }
    for (_, service) in project.section_entries("services") {
        let arguments = service.get("build").and_then(|build| build.get("args"));
        let entries = service.get("environment").into_iter().chain(arguments).flat_map(Node::entries);
        used.extend(entries.filter(|(_, value)| value.is_null()).map(|(name, _)| name.clone()));
    }
    // An env file may refer to any of them.
    let has_env_file = project.section_entries("services").any(|(_, service)| service.get("env_file").is_some());
    for (name, error) in incomplete {
        if has_env_file || used.contains(&name) {
            refusals.add_error(error);
        }
    }
}

fn deployed_positions(project: &Project) -> BTreeSet<&SourcePosition> {
    let sections = project.root_yaml_node().entries().filter(|(key, _)| !key.starts_with("x-"));
    positions_in(sections.map(|(_, section)| section))
}

fn positions_in<'a>(trees: impl IntoIterator<Item = &'a Node>) -> BTreeSet<&'a SourcePosition> {
    let mut waiting = Vec::from_iter(trees);
    let mut positions = BTreeSet::new();
    while let Some(node) = waiting.pop() {
        positions.insert(&node.at);
        waiting.extend(node.list_items());
        waiting.extend(node.entries().map(|(_, child)| child));
    }
    positions
}
