//! Runs commands for the web console, inside its process.

use super::{deploy, service, stack};
use crate::flags::{SkepCli, TopLevelCommand};
use crate::{Client, CommandResult, output};
use anyhow::anyhow;
use skep_console::{Command, CommandOutput};

/// Runs `command` to its end on the calling thread, which must have no async runtime.
pub(super) fn run(client: &Client, command: Command) -> CommandOutput {
    if let Some(files) = command.only_readable.clone() {
        super::local_files::confine_to(files);
    }
    let (exit_code, printed) = output::capture(|| crate::run_to_exit_code(run_with_timeout(client, command)));
    let plain = |text: &str| console::strip_ansi_codes(text).into_owned();
    CommandOutput { has_succeeded: exit_code == 0, output: plain(&printed.stdout), errors: plain(&printed.stderr) }
}

async fn run_with_timeout(client: &Client, Command { arguments, actor, timeout, .. }: Command) -> CommandResult {
    let client = match &actor {
        Some((name, from)) => client.clone().acting_as(Some(name), Some(from)),
        None => client.clone(),
    };
    let words = ["skep".to_owned()].into_iter().chain(arguments).collect::<Vec<_>>();
    let verb = SkepCli::parse_command_line(words).map_err(anyhow::Error::from)?.verb;
    let minutes = timeout.as_secs() / 60;
    let ended = tokio::time::timeout(timeout, Box::pin(dispatch(&client, verb))).await;
    ended
        .map_err(|_| anyhow!("this has not ended within {minutes} minutes, and may still go on: check the services"))?
}

async fn dispatch(client: &Client, verb: TopLevelCommand) -> CommandResult {
    match verb {
        TopLevelCommand::Deploy(flags) => Box::pin(deploy::deploy_project(client, &flags)).await,
        TopLevelCommand::Env(verb) => stack::env::dispatch(client, verb).await,
        TopLevelCommand::Service(verb) => service::dispatch(client, verb).await,
        TopLevelCommand::Stack(verb) => stack::dispatch(client, verb).await,
        TopLevelCommand::Doctor(flags) => crate::doctor::run_doctor(client, &flags).await,
        _ => Err(anyhow!("the console has no such command").into()),
    }
}
