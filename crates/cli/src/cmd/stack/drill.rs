//! `stack drill`, and the outcomes of the last drill and rehearsal below `stack history`.

use super::stack_name::given_or_of_project;
use crate::cmd::forks;
use crate::cmd::operation::is_unsupported;
use crate::flags::stack::{DrillFlags, HistoryFlags};
use crate::{Client, CommandResult, humanize};
use anyhow::anyhow;
use chrono::Utc;
use skep_api_types::fork::{DRILL, ForkOutcome, ForkRequest};
use skep_api_types::paths::stack_path;
use skep_rollout::fork::private_fork_name;
use std::time::Instant;

pub(super) async fn run_drill(client: &Client, flags: &DrillFlags) -> CommandResult {
    let stack = given_or_of_project(flags.stack.as_deref())?;
    let name = private_fork_name(&stack, DRILL, rand::random());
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
    let outcomes = fetch_outcomes(client, &stack).await?;
    let drill = outcomes.iter().find(|outcome| outcome.purpose == DRILL);
    let drill = drill.ok_or_else(|| anyhow!("stack {stack} was removed during its drill"))?;
    print_gaps(drill);
    let state = if drill.has_unread_data { "running" } else { "healthy" };
    println!("Stack {stack} was restored and {state} in {seconds} s");
    Ok(())
}

/// Prints to standard error, because scripts read the table.
pub(super) async fn print_outcomes(client: &Client, flags: &HistoryFlags) -> CommandResult {
    if !flags.format.is_empty() {
        return Ok(());
    }
    for outcome in &fetch_outcomes(client, &given_or_of_project(flags.stack.as_deref())?).await? {
        let ForkOutcome { purpose, at, seconds, failure, .. } = outcome;
        let result =
            if failure.is_empty() { format!("succeeded in {seconds} s") } else { format!("failed: {failure}") };
        eprintln!("\nThe last {purpose}, {}, {result}", humanize::format_time_ago(at, Utc::now()).to_lowercase());
        print_gaps(outcome);
    }
    Ok(())
}

async fn fetch_outcomes(client: &Client, stack: &str) -> CommandResult<Vec<ForkOutcome>> {
    match client.get_decoded(&format!("{}/outcomes", stack_path(stack))).await {
        Err(error) if is_unsupported(&error) => Ok(Vec::new()),
        fetched => fetched,
    }
}

fn print_gaps(outcome: &ForkOutcome) {
    for warning in &outcome.warnings {
        eprintln!("WARNING: {warning}");
    }
}
