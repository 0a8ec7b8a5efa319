//! `skep deploy`: builds the compose file of the working directory on a manager, and deploys it as a release.

mod builds;
mod env_files;
mod fork;
mod fork_checks;
mod fork_password;
mod git;
mod paths;
mod reading;
mod recorded_files;
mod rehearsal;
mod sealing;
mod swarm_checks;

use super::compose::project_loader::{StackFiles, find_stack_files};
use super::print_warnings;
use super::stack::list_objects::fetch_services_by_name;
use super::stack::release::renamed_directories::follow_renamed_directories;
use super::stack::release::report::Report;
use super::stack::release::{self, BuiltProject};
use super::stack::stored_variables::{fetch_variables, warn_of_shadowed_variables};
use crate::flags::stack::ProjectDeployFlags;
use crate::output::{StdoutRedirectGuard, collect_warnings};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use skep_api_types::fork::Fork;
use skep_api_types::variable::VariableSources;
use skep_compose::{Reading, Stack};
use skep_settings::stack_names::name_in_stack;
use std::collections::BTreeSet;
use std::path::Path;

pub(crate) async fn deploy_project(client: &Client, flags: &ProjectDeployFlags) -> CommandResult {
    let mut report = Report::default();
    let redirect = flags.format.is_some().then(StdoutRedirectGuard::to_stderr);
    let (result, warnings) = collect_warnings(Box::pin(deploy_to_stack_or_fork(client, flags, &mut report))).await;
    report.warnings = warnings;
    // Scripts take the first URL of a fork for its main one.
    report.urls.sort_by_key(|url| url.contains(&format!("://{}--", report.stack)));
    drop(redirect);
    if flags.format.is_some() {
        report.error = match &result {
            Ok(()) => String::new(),
            Err(CommandError::Code(_)) => "a build has failed: see standard error".to_owned(),
            Err(error) => error.to_string(),
        };
        println!("{}", serde_json::to_string(&report)?);
    }
    result
}

async fn deploy_to_stack_or_fork(client: &Client, flags: &ProjectDeployFlags, report: &mut Report) -> CommandResult {
    let Some(mut files) = find_stack_files(&flags.project)? else {
        if flags.fork.from.is_some() && !flags.fork.rehearse {
            return Box::pin(fork::fork_without_files(client, flags, report)).await;
        }
        return Err(
            anyhow!("no configuration file provided: not found (compose.yaml here or above, or -f FILE)").into()
        );
    };
    report.stack.clone_from(&files.name);
    if flags.fork.rehearse {
        return Box::pin(rehearsal::rehearse(client, files, flags, report)).await;
    }
    if flags.fork.from.is_some() || flags.fork.fresh {
        Box::pin(fork_checks::check_files(client, &mut files, flags)).await?;
    }
    let name = files.name.clone();
    let Some(found) = Box::pin(fork::find_or_create(client, &name, flags, Some(&mut files), report)).await? else {
        return Box::pin(build_and_deploy(client, files, None, flags, report)).await;
    };
    let result =
        Box::pin(build_and_deploy(client, files, Some(&found.fork), &fork::flags_in_fork(flags), report)).await;
    Box::pin(fork::conclude_deploy(client, &found, flags, result, report)).await
}

/// `fork` is the stack, if that is a fork.
async fn build_and_deploy(
    client: &Client,
    mut files: StackFiles,
    fork: Option<&Fork>,
    flags: &ProjectDeployFlags,
    report: &mut Report,
) -> CommandResult {
    files.options.stored = fetch_variables(client, &files.name).await?;
    for path in &files.skipped_overrides {
        eprintln!("{path} is not deployed: to include it, name both files with -f");
    }
    // Find out before the builds whether this daemon can deploy at all.
    let history = release::records::fetch_releases(client, &files.name).await?;
    let deployed = fetch_services_by_name(client, &files.name).await?;
    let present_reading = release::records::present_reading(&history, &deployed);
    files.options.reading = flags.read_as.or(present_reading).unwrap_or_default();
    let (project, mut stack, mut refusals) = reading::read_files(&files, files.options.reading)?;
    refuse_host_paths_if_confined(&stack)?;
    let compose_files = recorded_files::read_files_to_record(&files.request.inputs, &stack);
    for key in project.ignored_keys() {
        eprintln!("WARNING: {key} is not supported and will be ignored");
    }
    warn_of_shadowed_variables(&project);
    let seal = match fork {
        Some(fork) => Some(sealing::seal_stack(client, fork, &mut stack, flags.fork.rehearse).await?),
        None => None,
    };
    swarm_checks::check_stack(client, &project, &stack, &deployed, swarm_checks::Room::Awaited, &mut refusals).await?;
    if refusals.is_empty() && fork.is_none() && flags.read_as.is_none() && project.reading() == Reading::Stack {
        reading::warn_of_differences(&files, &stack);
    }
    let mut paths =
        Box::pin(paths::plan_paths(client, &project, &files.request.directory, &mut stack, &deployed, &mut refusals))
            .await?;
    if let Err(refused) = refusals.into_result() {
        return Err(reading::explain_refusal(client, &files, present_reading, &deployed, &refused).await);
    }
    sealing::seal_mounts(seal.as_ref(), &mut stack)?;
    let StackFiles { name, request, options, .. } = files;
    let directory = request.directory;
    if stack.services.is_empty() {
        return Err(
            anyhow!("stack {name} has no service to deploy: add one, or enable its profile with --profile").into()
        );
    }
    if !client.endpoint().is_local() && project.reading() == Reading::Stack {
        print_warnings(&local_bind_mount_warnings(&stack, &directory));
    }
    let env_files = env_files::names_to_record(&options.variables, &directory);
    if !env_files.is_empty() || directory.join(".env").exists() {
        env_files::confirm_change(&name, &history, &env_files, flags)?;
    }
    if !flags.yes {
        release::refuse_dropped_variables(&stack.services, &deployed, &options.stored)?;
    }
    Box::pin(paths.explain_and_ask(client, &mut stack, &deployed, flags)).await?;
    let variables =
        VariableSources { env_files, local_names: project.local_variables(), services: project.env_sources() };
    let commit = git::describe_commit(&directory).unwrap_or_default();
    let single_writers = release::fetch_images_of_single_writers(client, &name, &stack).await?;
    let earlier = builds::EarlierBuilds { history: &history, single_writers };
    let images = if flags.no_build {
        Default::default()
    } else {
        Box::pin(builds::build_images(client, &project, &earlier, fork.is_some(), flags)).await?
    };
    Box::pin(paths.carry_out(client, &mut stack, &images, flags)).await?;
    Box::pin(follow_renamed_directories(client, &name, &stack, &flags.rollout, flags.prune, flags.yes)).await?;
    Box::pin(paths::keep_way_back(client, &name, &stack, flags)).await?;
    // The volumes of the images have only now got their names.
    sealing::seal_mounts(seal.as_ref(), &mut stack)?;
    let inactive = project.services_disabled_by_profile().filter(|_| project.reading() == Reading::Compose);
    let inactive: BTreeSet<String> = inactive.map(|key| name_in_stack(&name, key)).collect();
    for service in inactive.iter().filter(|service| deployed.contains_key(*service)) {
        eprintln!(
            "WARNING: service {service} stays as it is: to update it, enable its profile with --profile or COMPOSE_PROFILES"
        );
    }
    let built =
        BuiltProject { name, stack, images, commit, compose_files, variables, stored: options.stored, inactive };
    Box::pin(release::deploy_release(client, built, flags, report)).await
}

/// Planning a bind mount looks at its path on this machine.
fn refuse_host_paths_if_confined(stack: &Stack) -> CommandResult {
    for service in stack.services.iter().filter(|_| super::local_files::is_confined()) {
        if let Some(mount) = service.spec.task_template.mounts().iter().find(|mount| mount.kind == "bind") {
            let (key, target) = (&service.key, &mount.target);
            return Err(anyhow!(
                "service {key} mounts a path at {target}, and the console has only the compose file: use a named \
                 volume, or run skep deploy in the project's directory"
            )
            .into());
        }
    }
    Ok(())
}

/// Warns of each bind mount from the project's `directory`, which is usually left over from development.
fn local_bind_mount_warnings(stack: &Stack, directory: &Path) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in &stack.services {
        let binds = service.spec.task_template.mounts().iter().filter(|mount| mount.kind == "bind");
        let sources = binds.map(|mount| &mount.source);
        for source in sources.filter(|source| Path::new(source).starts_with(directory)) {
            warnings.push(format!(
                "WARNING: service {} mounts {source} of the server, and not of this machine. For data, use a named \
                 volume. Copy other files into the image, or use a config",
                service.name
            ));
        }
    }
    warnings
}
