//! Reads and changes the variables that the swarm stores for a stack.

use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use skep_api_types::paths::stack_path;
use skep_api_types::service::ServiceSpec;
use skep_api_types::variable::{VariableChanges, Variables};
use skep_compose::Project;
use skep_model::feature_level::FeatureLevel;
use skep_settings::variables::pinned_versions;
use std::collections::BTreeMap;

/// Fetches the variables of `stack`. It has none with Docker, or with a manager before 0.5.
pub(crate) async fn fetch_variables(client: &Client, stack: &str) -> CommandResult<Variables> {
    match client.get_decoded(&variables_path(stack)).await {
        Err(CommandError::Api(error)) if lacks_route(client, error.status).await? => Ok(Variables::new()),
        other => other,
    }
}

/// Returns the variables as they are after the `changes`.
pub(super) async fn change_variables(
    client: &Client,
    stack: &str,
    changes: &VariableChanges,
) -> CommandResult<Variables> {
    match client.post_decoded(&variables_path(stack), changes).await {
        Err(CommandError::Api(error)) if lacks_route(client, error.status).await? => Err(anyhow!(
            "the daemon at {} keeps no variables: upgrade every node to skep 0.5 or later, or use .env",
            client.host()
        )
        .into()),
        other => other,
    }
}

fn variables_path(stack: &str) -> String {
    format!("{}/variables", stack_path(stack))
}

/// A limited identity gets the status 403 for a route that the daemon does not know.
async fn lacks_route(client: &Client, status: u16) -> CommandResult<bool> {
    if status != 403 {
        return Ok(status == 404);
    }
    let info = client.fetch_system_info().await?;
    let level = info.server_version.split_once("+skep-").and_then(|(_, version)| FeatureLevel::parse(version));
    Ok(level < Some(FeatureLevel::STACK_VARIABLES))
}

/// Returns the versions of stored variables that a service uses, by name.
pub(crate) fn pins_of(spec: &ServiceSpec) -> BTreeMap<String, u64> {
    spec.task_template.container_spec.as_ref().map(|container| pinned_versions(&container.labels)).unwrap_or_default()
}

/// Names the places in which a fork still has production's values of its own `variables`.
pub(crate) fn warn_of_source_values(variables: &Variables) {
    for (name, variable) in variables.iter().filter(|(_, variable)| !variable.source_value_in.is_empty()) {
        let places: Vec<&str> = variable.source_value_in.iter().map(String::as_str).collect();
        eprintln!(
            "WARNING: the fork still has its source's value of {name} in {}. Give the fork its own variables for \
             those, or deploy it from files without that value",
            places.join(", ")
        );
    }
}

pub(crate) fn warn_of_shadowed_variables(project: &Project) {
    let names = project.shadowed_variables();
    if !names.is_empty() {
        eprintln!(
            "WARNING: this machine's environment or env file overrides the stored variables {}. To use the stored \
             values, leave only their names there. To keep the local ones, use skep env rm",
            names.join(", ")
        );
    }
}
