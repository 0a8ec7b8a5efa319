//! Finds mistakes in the files of a fork before its data is copied or discarded, and variables that miss their aim.

use super::reading;
use crate::cmd::compose::project_loader::StackFiles;
use crate::cmd::stack::list_objects::fetch_services_by_name;
use crate::cmd::stack::release::records;
use crate::cmd::stack::stored_variables::{fetch_variables, pins_of, warn_of_source_values};
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult};
use skep_compose::StackService;
use skep_settings::FORK_SCRUB;

/// Reads the files as the fork will have them read.
pub(super) async fn check_files(client: &Client, files: &mut StackFiles, flags: &ProjectDeployFlags) -> CommandResult {
    // An identity may fork a stack that it cannot see. An earlier fork then has that stack's variables and reading.
    for stack in flags.fork.from.iter().chain([&files.name]) {
        let deployed = fetch_services_by_name(client, stack).await?;
        if deployed.is_empty() {
            continue;
        }
        files.options.stored = fetch_variables(client, stack).await?;
        files.options.stored.extend(fetch_variables(client, &files.name).await?);
        let history = records::fetch_releases(client, stack).await?;
        let read_as = flags.read_as.or_else(|| records::present_reading(&history, &deployed)).unwrap_or_default();
        let (_, _, refusals) = reading::read_files(files, read_as)?;
        return Ok(refusals.into_result().map_err(anyhow::Error::from)?);
    }
    Ok(())
}

/// Whether the files ask for scrubbing. The deploy itself reports why they cannot be read.
pub(super) fn asks_for_scrub(files: &mut StackFiles, flags: &ProjectDeployFlags) -> bool {
    let has_scrub =
        |service: &StackService| service.spec.labels.get(FORK_SCRUB).is_some_and(|it| !it.trim().is_empty());
    let finds_scrub = |files: &StackFiles| {
        let read = reading::read_files(files, flags.read_as.unwrap_or_default());
        read.is_ok_and(|(_, stack, _)| stack.services.iter().any(has_scrub))
    };
    // The command may be that of a tool which no profile enables.
    files.request.profiles.push("*".into());
    let is_in_any_profile = finds_scrub(files);
    files.request.profiles.pop();
    is_in_any_profile || finds_scrub(files)
}

/// The user takes the fork to have its own values, while it may have production's under other names.
pub(super) async fn warn_of_ineffective_variables(client: &Client, fork: &str) -> CommandResult {
    let mut unused = fetch_variables(client, fork).await?;
    warn_of_source_values(&unused);
    unused.retain(|_, variable| variable.overrides);
    for service in fetch_services_by_name(client, fork).await?.values() {
        let used = pins_of(&service.spec);
        unused.retain(|name, _| !used.contains_key(name));
    }
    for name in unused.keys() {
        eprintln!("WARNING: no service of fork {fork} has the variable {name}, so the fork's own value is not used");
    }
    Ok(())
}
