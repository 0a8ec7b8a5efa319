//! The `stack` subcommands. They find a stack's services, networks, secrets and configs by its label.

mod bind_mount_ties;
mod compose_files;
mod dependencies;
pub(super) mod deploy;
mod diff;
mod drill;
pub(crate) mod env;
mod events;
pub(crate) mod image_tags;
pub(crate) mod json_diff;
pub(crate) mod list_objects;
mod one_off;
pub(crate) mod release;
mod remove;
mod resolve_ids_and_digests;
pub(super) mod run_once;
pub(crate) mod server_directories;
pub(super) mod stack_name;
pub(crate) mod started_tasks;
pub(crate) mod stored_variables;
pub(super) mod volume_conflicts;

use super::{forks, service, task_table};
use crate::client::{build_query_string, encode_filters};
use crate::flags::stack::{
    ConfigFlags, LsFlags, PsFlags, StackCommand, StackLogsFlags, StackRunLine, StackServicesFlags,
};
use crate::format::PrintableList;
use crate::{Client, CommandResult, list_format_templates};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::service::Service;
use skep_compose::NAMESPACE_LABEL;
use std::collections::BTreeMap;

const FORK_COLUMNS: [(&str, &str); 3] = [("ForkOf", "FORK OF"), ("State", "STATE"), ("Expires", "EXPIRES")];

pub(crate) async fn dispatch(client: &Client, verb: StackCommand) -> CommandResult {
    match verb {
        StackCommand::Cancel(flags) => {
            let stack = stack_name::given_or_of_project(flags.stack.as_deref())?;
            Box::pin(release::watch::cancel(client, &stack, flags.force)).await
        }
        StackCommand::Config(flags) => print_merged_config(&flags),
        StackCommand::Deploy(flags) => deploy::deploy(client, &flags).await,
        StackCommand::Drill(flags) => Box::pin(drill::run_drill(client, &flags)).await,
        StackCommand::Events(flags) => events::print_events(client, &flags).await,
        StackCommand::History(flags) => {
            release::history::print_history(client, &flags).await?;
            drill::print_outcomes(client, &flags).await
        }
        StackCommand::Logs(flags) => show_logs(client, flags).await,
        StackCommand::Ls(flags) => list(client, &flags).await,
        StackCommand::Ps(flags) => list_tasks(client, &flags).await,
        StackCommand::Rm(flags) => {
            for stack in &flags.stacks.names {
                Box::pin(release::watch::stop_rollout(client, stack)).await?;
            }
            remove::remove(client, &flags).await
        }
        StackCommand::Rollback(flags) => Box::pin(release::rollback::roll_back(client, &flags)).await,
        StackCommand::Run(line) => Box::pin(run(client, line)).await,
        StackCommand::Services(flags) => list_services(client, &flags).await,
        StackCommand::Watch(flags) => {
            let stack = stack_name::given_or_of_project(flags.stack.as_deref())?;
            Box::pin(release::watch::watch(client, &stack, flags.release, flags.timeout.progress_timeout)).await
        }
    }
}

fn print_merged_config(flags: &ConfigFlags) -> CommandResult {
    let project = compose_files::load_compose_files(&flags.files, !flags.skip_interpolation, &BTreeMap::new())?;
    print!("{}", project.to_yaml());
    Ok(())
}

async fn show_logs(client: &Client, StackLogsFlags { mut logs, mut services }: StackLogsFlags) -> CommandResult {
    if logs.name.is_empty() {
        logs.name = stack_name::given_or_of_project(None)?;
    } else if let Some(stack) = stack_name::find_project_with_service(client, &logs.name).await? {
        services.insert(0, std::mem::replace(&mut logs.name, stack));
    }
    service::logs::show_stack_logs(client, &logs, &services).await
}

async fn run(client: &Client, mut line: StackRunLine) -> CommandResult {
    if let Some(first) = line.words.first()
        && let Some(stack) = stack_name::find_project_with_service(client, first).await?
    {
        line.words.insert(0, stack);
    }
    match line.into_flags() {
        Ok(flags) => one_off::run_one_off(client, &flags).await,
        Err(error) => {
            error.print()?;
            if error.use_stderr() { Err(crate::CommandError::Code(crate::USAGE_ERROR)) } else { Ok(()) }
        }
    }
}

async fn list(client: &Client, flags: &LsFlags) -> CommandResult {
    let given = [format!("label={NAMESPACE_LABEL}")];
    let services: Vec<Service> = client
        .get_decoded(&format!("/services{}", build_query_string(&[("filters", &encode_filters(&given)?)])))
        .await?;
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for service in &services {
        *counts.entry(service.spec.labels.get(NAMESPACE_LABEL).cloned().unwrap_or_default()).or_default() += 1;
    }
    let forks = forks::fetch_forks(client).await?;
    for fork in &forks {
        counts.entry(fork.name.clone()).or_default();
        forks::warn_of_missed_scrub(fork);
    }
    let mut names: Vec<(String, u64)> = counts.into_iter().collect();
    names.sort_by(|a, b| task_table::natural_cmp(&a.0, &b.0));
    let mut columns = vec![("Name", "NAME"), ("Services", "SERVICES")];
    // Without forks, the list is Docker's.
    let shows_forks = !forks.is_empty() || FORK_COLUMNS.iter().any(|(field, _)| flags.format.contains(field));
    columns.extend(FORK_COLUMNS.iter().filter(|_| shows_forks));
    let row = |(name, count): (String, u64)| {
        let mut row = json!({"Name": name, "Services": count.to_string(), "Orchestrator": "Swarm"});
        if shows_forks {
            let fork = forks.iter().find(|fork| fork.name == name);
            row["ForkOf"] = fork.map_or("", |fork| &fork.source).into();
            row["State"] = fork.map_or("", |fork| &fork.state).into();
            row["Expires"] = fork.map(|it| forks::describe_expiry(it, chrono::Utc::now())).unwrap_or_default().into();
        }
        row
    };
    let rows = names.into_iter().map(row).collect();
    PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, false)
}

async fn list_tasks(client: &Client, flags: &PsFlags) -> CommandResult {
    let stack = validate_stack_name(&flags.stack)?;
    let found = list_objects::list_stack_objects(client, "tasks", stack, &flags.list.filter).await?;
    if found.is_empty() {
        return Err(anyhow!("nothing found in stack: {stack}").into());
    }
    task_table::print_tasks(client, found, &flags.list, !flags.no_resolve).await
}

async fn list_services(client: &Client, flags: &StackServicesFlags) -> CommandResult {
    let stack = validate_stack_name(&flags.stack)?;
    let found = list_objects::list_stack_objects(client, "services", stack, &flags.list.filter).await?;
    if found.is_empty() {
        eprintln!("Nothing found in stack: {stack}");
        return Ok(());
    }
    service::print_services(found, &flags.list)
}

/// Validates a stack name.
///
/// # Errors
/// The name is empty or blank.
fn validate_stack_name(name: &str) -> anyhow::Result<&str> {
    if name.trim_matches(['\'', '"', ' ', '\t']).is_empty() {
        return Err(anyhow!("invalid stack name: \"{name}\""));
    }
    Ok(name)
}
