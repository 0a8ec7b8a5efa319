//! `env set`, `env rm` and `env import`: stores a change of variables, and deploys it as a release.

use super::report::{Report, Status};
use super::variable_release::RunningStack;
use super::{Candidate, join_names, records, rollout};
use crate::cmd::stack::list_objects;
use crate::cmd::stack::stored_variables::{change_variables, fetch_variables, pins_of, warn_of_source_values};
use crate::flags::env::ChangeFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::variable::{VariableChanges, VariableRevert, Variables};
use skep_rollout::requests::revert_variables;
use std::collections::BTreeSet;

/// How often a change is planned, if other releases keep coming first.
const ATTEMPTS_MAX: usize = 20;

/// A change that loses the race with another release follows that release. It must not be undone instead, because the
/// other one may have taken up its value, or have set the same variable.
pub(in crate::cmd::stack) async fn change_and_release(
    client: &Client,
    stack: &str,
    changes: VariableChanges,
    flags: &ChangeFlags,
) -> CommandResult {
    let mut fallback = None;
    for _ in 0..ATTEMPTS_MAX {
        match Box::pin(attempt_change(client, stack, changes.clone(), flags, &mut fallback)).await? {
            Attempt::Ended => return Ok(()),
            Attempt::Prepared => {}
            Attempt::Overtaken => eprintln!("Another release of stack {stack} has come first; planning again"),
        }
    }
    Err(anyhow!("the change is only staged, because other releases of stack {stack} keep coming first: try again")
        .into())
}

enum Attempt {
    Ended,
    /// The stack has got its first release, against which the change must be planned.
    Prepared,
    Overtaken,
}

/// `fallback` has the versions from before the first attempt, once that has stored the change.
async fn attempt_change(
    client: &Client,
    stack: &str,
    mut changes: VariableChanges,
    flags: &ChangeFlags,
    fallback: &mut Option<Variables>,
) -> CommandResult<Attempt> {
    let named: BTreeSet<String> = changes.set.keys().chain(&changes.remove).cloned().collect();
    let running = if flags.stage { None } else { RunningStack::fetch(client, stack).await? };
    let mut report = Report::default();
    let before = fetch_variables(client, stack).await?;
    let is_repeat = fallback.is_some();
    changes.remove.retain(|name| !is_repeat || before.contains_key(name));
    changes.dry_run = true;
    let expected = change_variables(client, stack, &changes).await?;
    let plan = |variables| {
        running.as_ref().map_or(Ok(None), |running| running.with_variables(variables, &named, &flags.rollout))
    };
    // A change that no release can have is refused before it is stored.
    match plan(&expected)? {
        Some(candidate) if flags.rollout.diff => {
            return Box::pin(rollout::roll_out(client, &candidate, &mut report)).await.map(|()| Attempt::Ended);
        }
        None if flags.rollout.diff => {
            println!("No service changes");
            return Ok(Attempt::Ended);
        }
        Some(_) => {
            if let Some(running) = running.as_ref().filter(|running| running.lacks_release()) {
                return running.record_as_release(client).await.map(|()| Attempt::Prepared);
            }
        }
        None => {}
    }
    changes.dry_run = false;
    let after = change_variables(client, stack, &changes).await?;
    for name in named.iter().filter(|_| !is_repeat) {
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
        if list_objects::fetch_ids_by_name(client, "services", stack).await?.is_empty() {
            println!("Stack {stack} has no services yet");
        }
        return Ok(Attempt::Ended);
    }
    let Some(mut candidate) = plan(&after)? else {
        println!("No service changes");
        return report_what_is_not_deployed(client, stack, &named, &after).await.map(|()| Attempt::Ended);
    };
    let fallback = fallback.get_or_insert(before);
    for name in &named {
        let deployed = running_version(&candidate, name).filter(|_| is_repeat);
        let revert = VariableRevert {
            from: version_of(&after, name),
            to: deployed.unwrap_or_else(|| version_of(fallback, name)),
        };
        candidate.variable_reverts.insert(name.clone(), revert);
    }
    let rolled_out = Box::pin(rollout::roll_out(client, &candidate, &mut report)).await;
    match report.status {
        Status::Succeeded if rolled_out.is_ok() => {
            return report_what_is_not_deployed(client, stack, &named, &after).await.map(|()| Attempt::Ended);
        }
        Status::Refused if is_overtaken(client, &candidate).await? => return Ok(Attempt::Overtaken),
        Status::Refused => {
            if let Err(error) = revert_variables(client, stack, &candidate.variable_reverts).await {
                eprintln!("WARNING: {error}");
            }
        }
        Status::Failed => eprintln!("The next deploy uses the changed variables: see skep env ls {stack}"),
        _ => {}
    }
    rolled_out.map(|()| Attempt::Ended)
}

async fn is_overtaken(client: &Client, candidate: &Candidate<'_>) -> CommandResult<bool> {
    let newest = records::fetch_releases(client, candidate.name).await?.last().map(|release| release.number);
    Ok(newest != candidate.history.last().map(|release| release.number))
}

fn running_version(candidate: &Candidate<'_>, name: &str) -> Option<u64> {
    let mut lasting = candidate.deployed.values().filter(|service| !service.spec.mode.is_job());
    lasting.find_map(|service| pins_of(&service.spec).get(name).copied())
}

fn version_of(variables: &Variables, name: &str) -> u64 {
    variables.get(name).map_or(0, |variable| variable.version)
}

async fn report_what_is_not_deployed(
    client: &Client,
    stack: &str,
    named: &BTreeSet<String>,
    stored: &Variables,
) -> CommandResult {
    if stored.values().any(|variable| variable.overrides) {
        warn_of_source_values(&fetch_variables(client, stack).await?);
    }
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
