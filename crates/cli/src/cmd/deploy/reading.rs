//! Reads a project's files in one of the two ways, and tells the user what the other one would change.

use super::swarm_checks;
use crate::cmd::compose::project_loader::StackFiles;
use crate::cmd::local_files::LocalFileReader;
use crate::cmd::stack::deploy::check_external_networks;
use crate::cmd::stack::json_diff::{DiffLine, diff_fields};
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::release::readable_specs::shorten_entries;
use crate::{Client, CommandError};
use anyhow::{Result, anyhow};
use skep_compose::{DeployLoadOptions, Error, Project, Reading, Refusals, Stack, StackService, load_for_deploy};
use skep_rollout::specs::comparison::normalize_spec;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Returns the project, and as much of its stack as could be converted in spite of the refusals.
///
/// # Errors
/// The files cannot be loaded at all.
pub(super) fn read_files(files: &StackFiles, reading: Reading) -> Result<(Project, Stack, Refusals)> {
    let options = DeployLoadOptions { reading, ..files.options.clone() };
    let project = load_for_deploy(&files.request, &options, &LocalFileReader).map_err(|error| match reading {
        Reading::Stack if read_whole(files, Reading::Compose).is_ok() => {
            anyhow!("{error}\n{}", suggest(Reading::Compose))
        }
        _ => error.into(),
    })?;
    if reading == Reading::Compose {
        let (stack, refusals) = project.to_partial_stack(&files.name, &LocalFileReader);
        return Ok((project, stack, refusals));
    }
    let mut refusals = Refusals::default();
    // An empty password would restart the database, and then lock the app out of it.
    for name in project.unset_variables() {
        refusals.add_error(Error::Whole(format!(
            "variable {name} is not set: set it in .env, in the environment or with skep env set. Write ${{{name}:-}} if \
             it may be empty, or $${name} if the container's shell should fill it in"
        )));
    }
    let stack = refusals.keep(project.to_stack(&files.name, &LocalFileReader)).unwrap_or_default();
    Ok((project, stack, refusals))
}

fn read_whole(files: &StackFiles, reading: Reading) -> Result<(Project, Stack)> {
    let (project, stack, refusals) = read_files(files, reading)?;
    refusals.into_result()?;
    Ok((project, stack))
}

fn suggest(reading: Reading) -> &'static str {
    match reading {
        Reading::Compose => "With --read-as compose, the files are read as docker compose up does, which accepts this",
        Reading::Stack => {
            "With --read-as stack, the files are read as by skep 0.4 and docker stack deploy, which accept them, but \
             ignore some keys"
        }
    }
}

/// Builds the error for `refused` files. It names the other reading if that accepts them, unless the stack has left it.
pub(super) async fn explain_refusal(
    client: &Client,
    files: &StackFiles,
    present: Option<Reading>,
    deployed: &BTreeMap<String, DeployedService>,
    refused: &Error,
) -> CommandError {
    let mut message = format!("stack {} is not deployed:\n  {}", files.name, refused.to_string().replace('\n', "\n  "));
    let other = if files.options.reading == Reading::Compose { Reading::Stack } else { Reading::Compose };
    let mut refusals = Refusals::default();
    if (present, other) != (Some(Reading::Compose), Reading::Stack)
        && let Ok((project, stack)) = read_whole(files, other)
        && swarm_checks::check_stack(client, &project, &stack, deployed, swarm_checks::Room::Awaited, &mut refusals)
            .await
            .is_ok()
        && refusals.is_empty()
        && check_external_networks(client, &stack).await.is_ok()
    {
        message = format!("{message}\n{}", suggest(other));
    }
    anyhow!(message).into()
}

/// Warns if `stack`, which has been read as `docker stack deploy` does, would be different under Compose.
pub(super) fn warn_of_differences(files: &StackFiles, stack: &Stack) {
    let mut lines = Vec::new();
    let refused = read_files(files, Reading::Compose).and_then(|(_, as_compose, refusals)| {
        refusals.into_result()?;
        for old in &stack.services {
            let Some(new) = as_compose.services.iter().find(|new| new.key == old.key) else { continue };
            let differences = describe_differences(&files.name, old, new.clone());
            lines.extend(differences.iter().map(|text| format!("service {}: {text}", old.key)));
        }
        Ok(())
    });
    if let Err(error) = refused {
        lines.extend(error.to_string().lines().map(|line| format!("refused: {line}")));
    }
    lines.extend(describe_paths(stack, &files.request.directory));
    if !lines.is_empty() {
        eprintln!(
            "WARNING: stack {} is still read as docker stack deploy does. Read as Compose does, it would differ:\n  {}\n\
             Switch with --read-as compose, and see all changes first with --diff. --read-as stack hides this warning",
            files.name,
            lines.join("\n  ")
        );
    }
}

/// Leaves out what every service gains, and the values that may be passwords.
fn describe_differences(stack: &str, old: &StackService, mut new: StackService) -> BTreeSet<String> {
    new.spec.labels.remove(skep_settings::COMPOSE_READING_LABEL);
    let container_name = format!("{stack}-{}-1", old.key);
    let hostname = new.spec.container_mut().hostname.clone();
    let had_alias =
        |alias: &String| old.spec.task_template.networks.iter().any(|network| network.aliases.contains(alias));
    for network in &mut new.spec.task_template.networks {
        network.aliases.retain(|alias| had_alias(alias) || ![&container_name, &hostname].contains(&alias));
    }
    let mut differences = BTreeSet::new();
    let mut lines = diff_fields(&normalize_spec(&old.spec.to_json()), &normalize_spec(&new.spec.to_json()));
    shorten_entries(&mut lines);
    for line in lines {
        let (verb, text) = match &line {
            DiffLine::Added(text) => ("gets", text),
            DiffLine::Removed(text) => ("loses", text),
        };
        let text = text.trim_start_matches("TaskTemplate.").trim_start_matches("ContainerSpec.");
        let (field, value) = text.split_once(": ").unwrap_or((text, ""));
        let is_public =
            ["Labels.skep.", "Networks", "Mounts", "Resources", "EndpointSpec"].iter().any(|it| field.starts_with(it));
        differences.insert(match field {
            "Env" => format!(
                "variable {} has another value",
                value.trim_start_matches('"').split('=').next().unwrap_or_default()
            ),
            "Command" => "has another entrypoint".to_owned(),
            "Args" => "has another command".to_owned(),
            _ if is_public && !value.contains('{') => format!("{verb} {text}"),
            _ => format!("{field} differs"),
        });
    }
    if new.always_pulls {
        differences.insert("gets the newest image at each deploy".into());
    }
    differences
}

fn describe_paths(stack: &Stack, directory: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for StackService { key, spec, .. } in &stack.services {
        for mount in spec.task_template.mounts() {
            if mount.kind == "bind" && Path::new(&mount.source).starts_with(directory) {
                lines.push(format!(
                    "service {key}: {} is a volume or travels with the release, and is no path of the server",
                    mount.source
                ));
            } else if mount.kind == "volume" && mount.source.is_empty() {
                lines.push(format!("service {key}: the volume at {} survives a deploy", mount.target));
            }
        }
    }
    lines
}
