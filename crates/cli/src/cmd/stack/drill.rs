//! `stack drill`, and the outcomes of the last drill and rehearsal below `stack history`.

use super::list_objects::fetch_services_by_name;
use super::stack_name::given_or_of_project;
use crate::cmd::forks;
use crate::cmd::operation::is_unsupported;
use crate::flags::stack::{DrillFlags, HistoryFlags};
use crate::{Client, CommandResult, humanize};
use anyhow::anyhow;
use chrono::Utc;
use skep_api_types::fork::{DRILL, ForkOutcome, ForkRequest};
use skep_api_types::paths::stack_path;
use skep_model::fork::temporary_fork_name;
use skep_rollout::fork::has_health_check;
use skep_settings::{BACKUP, DRILL_COMMAND};
use std::time::Instant;

pub(super) async fn run_drill(client: &Client, flags: &DrillFlags) -> CommandResult {
    let stack = given_or_of_project(flags.stack.as_deref())?;
    let name = temporary_fork_name(&stack, DRILL, rand::random());
    let request = ForkRequest {
        source: stack.clone(),
        purpose: DRILL.into(),
        progress_timeout_seconds: flags.timeout.progress_timeout.as_secs(),
        ..ForkRequest::default()
    };
    let began = Instant::now();
    let number = forks::submit_fork(client, &name, &request).await?;
    let outcome = forks::follow_preparation(client, &name, number).await?;
    let seconds = began.elapsed().as_secs();
    if let Err(error) = forks::wait_until_removed(client, &name).await {
        eprintln!("WARNING: {error}");
    }
    outcome.map_err(|failure| anyhow!("the drill of stack {stack} has failed: {failure}"))?;
    let mut state = "healthy";
    for spec in fetch_services_by_name(client, &stack).await?.values().map(|service| &service.spec) {
        let is_set = |label: &str| spec.labels.get(label).is_some_and(|value| !value.is_empty());
        let name = &spec.name;
        if is_set(BACKUP) && !is_set(DRILL_COMMAND) && !has_health_check(spec) {
            state = "running";
            eprintln!("WARNING: nothing has read the restored data of service {name}: give it a drill-command");
        }
        let replicas = spec.mode.replicated.as_ref().and_then(|mode| mode.replicas);
        if is_set(BACKUP) && (spec.mode.global.is_some() || replicas > Some(1)) {
            eprintln!("WARNING: only the backup of one replica of service {name} was restored");
        }
    }
    println!("Stack {stack} was restored and {state} in {seconds} s");
    Ok(())
}

/// Prints to standard error, because scripts read the table.
pub(super) async fn print_outcomes(client: &Client, flags: &HistoryFlags) -> CommandResult {
    if !flags.format.is_empty() {
        return Ok(());
    }
    let path = format!("{}/outcomes", stack_path(&given_or_of_project(flags.stack.as_deref())?));
    let outcomes: Vec<ForkOutcome> = match client.get_decoded(&path).await {
        Err(error) if is_unsupported(&error) => Vec::new(),
        fetched => fetched?,
    };
    for ForkOutcome { purpose, at, seconds, failure } in outcomes {
        let result =
            if failure.is_empty() { format!("succeeded in {seconds} s") } else { format!("failed: {failure}") };
        eprintln!("\nThe last {purpose}, {}, {result}", humanize::format_time_ago(&at, Utc::now()).to_lowercase());
    }
    Ok(())
}
