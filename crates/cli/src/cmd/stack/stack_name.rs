//! Finds the stack that a command means when it is run in a project's directory without a stack's name.

use super::{list_objects, validate_stack_name};
use crate::cmd::compose::project_loader::find_stack_files;
use crate::flags::compose::ProjectFlags;
use crate::{Client, CommandResult};
use anyhow::{Context, Result};

/// Returns the `given` name, or else the one that `skep deploy` would use in the working directory.
///
/// # Errors
/// The given name is blank, or none is given and there is no readable compose file.
pub(crate) fn given_or_of_project(given: Option<&str>) -> Result<String> {
    if let Some(name) = given {
        return validate_stack_name(name).map(str::to_owned);
    }
    let files = find_stack_files(&ProjectFlags::default())?;
    let named = || std::env::var("COMPOSE_PROJECT_NAME").ok().filter(|name| !name.is_empty());
    files.map(|files| files.name).or_else(named).context("no compose file is here or above: name the stack")
}

/// Returns the project's stack if `word` names one of its services, and no stack.
pub(super) async fn find_project_with_service(client: &Client, word: &str) -> CommandResult<Option<String>> {
    let Some(stack) = find_project_unless_stack(client, word).await? else { return Ok(None) };
    let services = list_objects::fetch_ids_by_name(client, "services", &stack).await?;
    Ok((services.contains_key(&skep_settings::stack_names::name_in_stack(&stack, word)) || services.contains_key(word))
        .then_some(stack))
}

/// Returns the project's stack, unless `word` names a stack.
pub(super) async fn find_project_unless_stack(client: &Client, word: &str) -> CommandResult<Option<String>> {
    // A command that names its stack must also work beside a broken compose file.
    let Some(stack) = given_or_of_project(None).ok().filter(|stack| stack != word) else { return Ok(None) };
    Ok(list_objects::fetch_ids_by_name(client, "services", word).await?.is_empty().then_some(stack))
}
