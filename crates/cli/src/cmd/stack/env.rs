//! The `env` subcommands: reads their input, and lists variables. No message quotes an argument, which may be a value.

use super::release::variable_change::change_and_release;
use super::stored_variables::{fetch_variables, pins_of};
use super::{list_objects, stack_name};
use crate::cmd::compose::project_loader::process_environment;
use crate::cmd::local_files::{LocalFileReader, read_stdin};
use crate::flags::env::{EnvCommand, LsFlags, StackFlag};
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates, terminal};
use anyhow::{Context, Result, anyhow, bail, ensure};
use chrono::Utc;
use serde_json::json;
use skep_api_types::RedactedString;
use skep_api_types::variable::{VariableChanges, Variables};
use skep_compose::ComposeFileInput;
use skep_settings::variables::is_valid_name;
use std::collections::BTreeMap;

const COLUMNS: [(&str, &str); 5] = [
    ("Name", "NAME"),
    ("Version", "VERSION"),
    ("UpdatedSince", "UPDATED"),
    ("Status", "STATUS"),
    ("Services", "SERVICES"),
];

type Values = BTreeMap<String, RedactedString>;

pub(crate) async fn dispatch(client: &Client, verb: EnvCommand) -> CommandResult {
    let mut changes = VariableChanges::default();
    let (stack, flags) = match verb {
        EnvCommand::Ls(flags) => return list(client, flags).await,
        EnvCommand::Import(flags) => {
            let stack = choose_stack(&flags.change.stack)?;
            changes.set = read_file(&flags.file, &fetch_variables(client, &stack).await?)?;
            (stack, flags.change)
        }
        EnvCommand::Rm(flags) => {
            changes.remove.extend(flags.variables);
            (choose_stack(&flags.change.stack)?, flags.change)
        }
        EnvCommand::Set(flags) => {
            let stack = choose_stack(&flags.change.stack)?;
            changes.set = read_arguments(&flags.variables)?;
            (stack, flags.change)
        }
    };
    Box::pin(change_and_release(client, &stack, changes, &flags)).await
}

fn choose_stack(flag: &StackFlag) -> Result<String> {
    stack_name::given_or_of_project(flag.name.as_deref()).map_err(|error| anyhow!("{error:#} (--stack NAME)"))
}

fn read_arguments(arguments: &[String]) -> Result<Values> {
    let mut values = Values::new();
    for (argument, position) in arguments.iter().zip(1..) {
        let (name, value) = match argument.split_once('=') {
            Some((name, value)) if is_valid_name(name) => (name, value.to_owned()),
            None if arguments.len() == 1 && is_valid_name(argument) => (argument.as_str(), read_value(argument)?),
            _ => bail!(
                "argument {position} is not NAME=VALUE, with a name of letters, digits and underscores that starts with \
                 no digit. To name a stack, use --stack"
            ),
        };
        values.insert(name.to_owned(), RedactedString(value));
    }
    Ok(values)
}

/// Reads one hidden line from a terminal, or else all of standard input. The last line break is not part of the value.
fn read_value(name: &str) -> Result<String> {
    let mut text = String::new();
    if let Some(_hidden) = terminal::NoEchoGuard::enter() {
        eprint!("Value of {name}: ");
        std::io::stdin().read_line(&mut text).context("standard input")?;
        eprintln!();
    } else {
        text = read_stdin()?;
    }
    let text = text.trim_start_matches('\u{feff}');
    let value = text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(text);
    // The command before the pipe has probably failed.
    ensure!(!value.is_empty(), "no value was given for {name}. For an empty one, write {name}=");
    Ok(value.to_owned())
}

fn read_file(path: &str, stored: &Variables) -> Result<Values> {
    let input = ComposeFileInput { path: path.into(), text: if path == "-" { Some(read_stdin()?) } else { None } };
    let mut values = Values::new();
    for (name, value) in skep_compose::read_env_file(&input, &process_environment(), stored, &LocalFileReader)? {
        if name.starts_with("COMPOSE_") {
            eprintln!("WARNING: {name} is not imported, because it is a setting of the client");
        } else if !is_valid_name(&name) {
            eprintln!("WARNING: {name} is not imported, because a compose file cannot refer to such a name");
        } else {
            values.insert(name, RedactedString(value));
        }
    }
    ensure!(!values.is_empty(), "{path} has no variable to import: write one NAME=value on each line");
    Ok(values)
}

async fn list(client: &Client, flags: LsFlags) -> CommandResult {
    let stack = choose_stack(&StackFlag { name: flags.stack.or(flags.flag.name) })?;
    let mut variables = fetch_variables(client, &stack).await?;
    let mut one_shot = Vec::new();
    let mut users = BTreeMap::<String, BTreeMap<String, u64>>::new();
    for (service, deployed) in list_objects::fetch_services_by_name(client, &stack).await? {
        if deployed.spec.mode.is_job() && deployed.schedule().is_none() {
            one_shot.push(service.clone());
        }
        for (name, version) in pins_of(&deployed.spec) {
            variables.entry(name.clone()).or_default();
            users.entry(name).or_default().insert(service.clone(), version);
        }
    }
    let mut rows = Vec::new();
    for (name, variable) in variables {
        let users = users.remove(&name).unwrap_or_default();
        let is_removed = variable.version == 0;
        // A migration keeps the version of its last run, even of a failed release.
        let has_lasting_user = users.keys().any(|user| !one_shot.contains(user));
        let counted = users.iter().filter(|(user, _)| !has_lasting_user || !one_shot.contains(user));
        let status = match counted.map(|(_, version)| version).find(|version| **version != variable.version) {
            Some(running) if is_removed => format!("removed (version {running} runs)"),
            Some(running) => format!("staged (version {running} runs)"),
            None if users.is_empty() => "unused".to_owned(),
            None => "deployed".to_owned(),
        };
        let version = (!is_removed).then(|| variable.version.to_string());
        let age = (!is_removed).then(|| humanize::format_time_ago(&variable.updated_at, Utc::now()));
        rows.push(json!({
            "Name": name,
            "Version": version.unwrap_or_default(),
            "UpdatedAt": variable.updated_at,
            "UpdatedSince": age.unwrap_or_default(),
            "Status": status,
            "Services": users.into_keys().collect::<Vec<_>>().join(", "),
        }));
    }
    PrintableList { columns: &COLUMNS, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}
