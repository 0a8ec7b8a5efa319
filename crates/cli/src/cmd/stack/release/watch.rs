//! `stack watch` and `stack cancel`, and the wait for a release that the leader is rolling out.

use super::records::{fetch_releases, release_to_stack, running_release};
use super::{history, names_of_one_shot_services, summary};
use crate::cmd::forks;
use crate::cmd::operation::{self, is_unsupported, unless_interrupted};
use crate::cmd::stack::dependencies;
use crate::cmd::stack::list_objects::{self, DeployedService};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::operation::OperationPage;
use skep_api_types::paths::stack_path;
use skep_api_types::release::{ROLLED_BACK, Release, SUCCEEDED};
use skep_compose::StackService;
use skep_rollout::driver::Outcome;
use skep_rollout::wait::convergence::wait_for_services;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A count of lines that leaves none to print.
const ALL_LINES: u64 = u32::MAX as u64;

/// Prints the output of a release's rollout, by default the newest one's, and fails if that has failed.
pub(in crate::cmd::stack) async fn watch(
    client: &Client,
    stack: &str,
    number: Option<u64>,
    progress_timeout: Duration,
) -> CommandResult {
    let history = history::fetch_nonempty_history(client, stack).await?;
    let release = history.iter().rfind(|release| number.is_none_or(|number| release.number == number));
    let release =
        release.ok_or_else(|| anyhow!("stack {stack} has no such release: see skep stack history {stack}"))?;
    let Release { number, author, status, .. } = release;
    println!("Release {number} of stack {stack}, by {author}");
    match follow_rollout(client, stack, *number).await {
        Err(error) if !release.is_in_progress && (error.is_not_found() || is_unsupported(&error)) => {
            eprintln!("The swarm has no output of it, because a client has rolled it out.");
            if status != SUCCEEDED {
                return Err(anyhow!("release {number} of stack {stack} is listed as {status}").into());
            }
        }
        followed => followed?.map_err(skep_rollout::Error::new)?,
    }
    if running_release(&fetch_releases(client, stack).await?).is_none_or(|running| running.number != *number) {
        println!("Release {number} has succeeded, and a later one has followed it");
        return Ok(());
    }
    let mut services = release_to_stack(release)?.services;
    // The rollout has awaited the migrations that it has run. The others may be those of a failed release.
    let one_shot = names_of_one_shot_services(&services);
    services.retain(|service| !one_shot.contains(&service.name));
    let conclusion = async {
        require_all_running(client, stack, *number, &services, progress_timeout).await?;
        summary::warn_of_down_nodes(client, stack).await?;
        summary::print_summary(client, stack, *number, &services).await
    };
    unless_interrupted(Box::pin(conclusion), "interrupted".into()).await.map(drop)
}

/// A broken service that the release did not touch is no reason to withdraw the release, but must not be hidden.
pub(super) async fn require_all_running(
    client: &Client,
    stack: &str,
    number: u64,
    services: &[StackService],
    progress_timeout: Duration,
) -> CommandResult {
    let unsettled = summary::find_unsettled_services(client, stack, services).await?;
    if !unsettled.is_empty() {
        let settled = wait_for_services(client, Some(stack), &unsettled, &[], progress_timeout).await;
        settled.map_err(|cause| {
            anyhow!("release {number} of stack {stack} is deployed, but not all of it runs: {cause}")
        })?;
    }
    Ok(())
}

/// Ends the rollout in progress, and waits until it is rolled back.
pub(in crate::cmd::stack) async fn cancel(client: &Client, stack: &str, force: bool) -> CommandResult {
    let (number, outcome) = cancel_and_follow(client, stack, force).await?;
    let history = fetch_releases(client, stack).await?;
    let has_status = |status: &str| history.iter().any(|release| release.number == number && release.status == status);
    let Some(message) = outcome.err().filter(|_| !has_status(SUCCEEDED)) else {
        return Err(anyhow!(
            "release {number} of stack {stack} has succeeded already: use skep stack rollback {stack}"
        )
        .into());
    };
    summary::warn_of_running_jobs(client, stack, &history).await?;
    let had_way_back = history.iter().any(|release| release.status == SUCCEEDED);
    if had_way_back && !force && !has_status(ROLLED_BACK) {
        return Err(anyhow!(message).into());
    }
    println!("{message}");
    Ok(())
}

/// Stops the rollout in progress, if there is one, so that it creates nothing more.
pub(in crate::cmd::stack) async fn stop_rollout(client: &Client, stack: &str) -> CommandResult {
    // Docker and older managers keep no releases, and the caller's next request reports any other error.
    let history = fetch_releases(client, stack).await.unwrap_or_default();
    if !history.iter().any(|release| release.is_in_progress) {
        return Ok(());
    }
    match cancel_and_follow(client, stack, true).await {
        // It has just ended.
        Err(CommandError::Api(error)) if error.status == 409 => Ok(()),
        cancelled => cancelled.map(drop),
    }
}

/// Returns the number of the cancelled release, and how its rollout has ended.
pub(super) async fn cancel_and_follow(client: &Client, stack: &str, force: bool) -> CommandResult<(u64, Outcome)> {
    let path = format!("{}/cancel?force={force}", stack_path(stack));
    let OperationPage { number, next, .. } = match client.post_decoded(&path, Value::Null).await {
        Err(error) if error.is_not_found() => {
            return Err(anyhow!(
                "this manager leaves a rollout to the client: interrupt that, and use skep stack rollback {stack}"
            )
            .into());
        }
        cancelled => cancelled?,
    };
    println!("Cancelling release {number} of stack {stack}");
    Ok((number, operation::follow(client, &rollout_path(stack), number, next).await?))
}

/// Fetches the releases of `stack`, once the leader is rolling out none. A plan that is made earlier would be refused.
pub(super) async fn fetch_settled_releases(client: &Client, stack: &str) -> CommandResult<Vec<Release>> {
    loop {
        let history = fetch_releases(client, stack).await?;
        let Some(Release { number, author, .. }) = history.iter().find(|release| release.is_in_progress) else {
            // A release may need services that it does not update. The first one of a fork updates them all.
            if let Some(fork) = forks::find_fork(client, stack).await?.filter(|_| !history.is_empty()) {
                forks::wake(client, &fork).await?;
            }
            return Ok(history);
        };
        eprintln!(
            "Waiting for release {number} of stack {stack}, which {author} has begun. To end it: skep stack cancel {stack}"
        );
        match operation::follow(client, &rollout_path(stack), *number, ALL_LINES).await {
            Err(error) if !error.is_not_found() => return Err(error),
            // The next release does not depend on how this one has ended.
            _ => {}
        }
    }
}

/// Like [`fetch_settled_releases`], but also waits for the migrations among `services` that a cancelled release has left
/// running. An update would stop them halfway.
pub(super) async fn wait_until_deployable(
    client: &Client,
    stack: &str,
    services: &[StackService],
) -> CommandResult<Vec<Release>> {
    let migrations = dependencies::completions(services);
    let mut is_announced = false;
    loop {
        let history = fetch_settled_releases(client, stack).await?;
        if migrations.is_empty() {
            return Ok(history);
        }
        let deployed = list_objects::fetch_services_by_name(client, stack).await?;
        let is_running = |job: &&DeployedService| {
            job.job_status.is_some() && job.status.as_ref().is_some_and(|counts| counts.running_tasks > 0)
        };
        let Some(job) = migrations.iter().filter_map(|migration| deployed.get(&migration.needed)).find(is_running)
        else {
            return Ok(history);
        };
        if !std::mem::replace(&mut is_announced, true) {
            let name = &job.spec.name;
            eprintln!("Waiting for {name} of an earlier deploy, which still runs. To stop it: skep service rm {name}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints the output of a rollout until it ends. Control-C detaches.
pub(super) async fn follow_rollout(client: &Client, stack: &str, number: u64) -> CommandResult<Outcome> {
    let path = rollout_path(stack);
    match unless_interrupted(Box::pin(operation::follow(client, &path, number, 0)), "detached".into()).await {
        Err(CommandError::Other(error)) => Err(anyhow!("{error:#}\n{}", describe_detachment(stack, number)).into()),
        followed => followed,
    }
}

pub(super) fn describe_detachment(stack: &str, number: u64) -> String {
    format!(
        "The swarm goes on with release {number}. Follow it with skep stack watch {stack}, or roll it back with skep \
         stack cancel {stack}"
    )
}

pub(super) fn rollout_path(stack: &str) -> String {
    format!("{}/rollout", stack_path(stack))
}
