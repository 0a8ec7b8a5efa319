//! `env set`, `env rm` and `env import`: stores a change of variables, and deploys it as a release.

use super::variable_release::RunningStack;
use super::{join_names, records, rollout};
use crate::cmd::stack::list_objects;
use crate::cmd::stack::stored_variables::{change_variables, fetch_variables, pins_of};
use crate::flags::env::ChangeFlags;
use crate::{Client, CommandResult};
use skep_api_types::release::{ROLLED_BACK, Release};
use skep_api_types::variable::{VariableChanges, VariableRevert, Variables};
use std::collections::BTreeSet;

pub(in crate::cmd::stack) async fn change_and_release(
    client: &Client,
    stack: &str,
    mut changes: VariableChanges,
    flags: &ChangeFlags,
) -> CommandResult {
    let named: BTreeSet<String> = changes.set.keys().chain(&changes.remove).cloned().collect();
    let before = fetch_variables(client, stack).await?;
    changes.dry_run = true;
    let expected = change_variables(client, stack, &changes).await?;
    let running = if flags.stage { None } else { RunningStack::fetch(client, stack).await? };
    let plan = |variables| {
        running.as_ref().map_or(Ok(None), |running| running.with_variables(variables, &named, &flags.rollout))
    };
    // A change that no release can have is refused before it is stored.
    match plan(&expected)? {
        Some(candidate) if flags.rollout.diff => return Box::pin(rollout::roll_out(client, &candidate)).await,
        None if flags.rollout.diff => {
            println!("No service changes");
            return Ok(());
        }
        _ => {}
    }
    changes.dry_run = false;
    let after = change_variables(client, stack, &changes).await?;
    for name in &named {
        match version_of(&after, name) {
            0 => println!("Removed variable {name} of stack {stack}"),
            version if version == version_of(&before, name) => {
                println!("Variable {name} of stack {stack} is unchanged")
            }
            version => println!("Stored variable {name} of stack {stack} as version {version}"),
        }
    }
    if running.is_none() {
        println!("The change is staged: the next deploy of stack {stack} uses it");
        return Ok(());
    }
    let Some(candidate) = plan(&after)? else {
        println!("No service changes");
        return report_what_is_not_deployed(client, stack, &named, &after).await;
    };
    let Err(failure) = Box::pin(rollout::roll_out(client, &candidate)).await else {
        return report_what_is_not_deployed(client, stack, &named, &after).await;
    };
    let mut undo = VariableChanges::default();
    for name in &named {
        undo.revert
            .insert(name.clone(), VariableRevert { from: version_of(&after, name), to: version_of(&before, name) });
    }
    match undo_unless_deployed(client, stack, &candidate.history, &undo).await {
        Ok(true) => eprintln!("The change of {} is undone", join_names(&named)),
        Ok(false) => eprintln!("The next deploy uses the changed variables: see skep env ls {stack}"),
        Err(error) => eprintln!("WARNING: the change of the variables is not undone: {error}"),
    }
    Err(failure)
}

fn version_of(variables: &Variables, name: &str) -> u64 {
    variables.get(name).map_or(0, |variable| variable.version)
}

/// A value that has failed would also fail the next deploy. It stays if a release since `history` may run with it.
async fn undo_unless_deployed(
    client: &Client,
    stack: &str,
    history: &[Release],
    undo: &VariableChanges,
) -> CommandResult<bool> {
    let last = history.last().map_or(0, |release| release.number);
    let releases = records::fetch_releases(client, stack).await?;
    if releases.iter().any(|release| release.number > last && release.status != ROLLED_BACK) {
        return Ok(false);
    }
    let variables = change_variables(client, stack, undo).await?;
    Ok(undo.revert.iter().all(|(name, revert)| version_of(&variables, name) == revert.to))
}

async fn report_what_is_not_deployed(
    client: &Client,
    stack: &str,
    named: &BTreeSet<String>,
    stored: &Variables,
) -> CommandResult {
    let mut unused: BTreeSet<&String> = named.iter().filter(|name| stored.contains_key(*name)).collect();
    for (service, deployed) in list_objects::fetch_services_by_name(client, stack).await? {
        for (name, version) in pins_of(&deployed.spec) {
            unused.remove(&name);
            if version != version_of(stored, &name) {
                eprintln!(
                    "WARNING: service {service} keeps version {version} of {name} until it is deployed from its files"
                );
            }
        }
    }
    if !unused.is_empty() {
        eprintln!(
            "WARNING: no service uses the stored value of {} yet. A deploy fills it in where the compose file names \
             it, unless the environment or .env has a value",
            join_names(unused)
        );
    }
    Ok(())
}
