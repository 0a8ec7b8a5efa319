//! The requests about forks that several commands share.

use super::operation::{self, is_unsupported};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use chrono::{DateTime, Utc};
use serde_json::Value;
use skep_api_types::fork::{ASLEEP, FORKS_PATH, Fork, ForkRequest, PREPARING, REMOVING, fork_path};
use skep_model::fork::fork_in_name;
use skep_rollout::driver::Outcome;
use skep_units::duration::format_human_readable;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time a command goes on, and reports the service that does not run.
const WAKE_TIMEOUT: Duration = Duration::from_secs(300);
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(600);

/// Docker and older managers have none.
pub(crate) async fn fetch_forks(client: &Client) -> CommandResult<Vec<Fork>> {
    match client.get_decoded(FORKS_PATH).await {
        Err(error) if is_unsupported(&error) || error.is_not_found() => Ok(Vec::new()),
        listed => listed,
    }
}

pub(crate) async fn find_fork(client: &Client, name: &str) -> CommandResult<Option<Fork>> {
    Ok(fetch_forks(client).await?.into_iter().find(|fork| fork.name == name))
}

/// Like [`find_fork`], but waits while the fork is being prepared or removed.
pub(crate) async fn find_settled_fork(client: &Client, name: &str) -> CommandResult<Option<Fork>> {
    let mut is_announced = false;
    loop {
        let fork = find_fork(client, name).await?;
        match fork.as_ref().map(|fork| fork.state.as_str()) {
            Some(REMOVING) => wait_until_removed(client, name).await?,
            Some(PREPARING) if !std::mem::replace(&mut is_announced, true) => {
                eprintln!("Waiting for fork {name}, which is being prepared. To end that: skep stack rm {name}");
            }
            Some(PREPARING) => tokio::time::sleep(POLL_INTERVAL).await,
            _ => return Ok(fork),
        }
    }
}

pub(crate) fn warn_of_missed_scrub(Fork { name, source, misses_scrub, .. }: &Fork) {
    if *misses_scrub {
        eprintln!(
            "WARNING: fork {name} was made before stack {source} had fork-scrub, and still has its personal data: run \
             skep deploy -p {name} --fresh"
        );
    }
}

/// Returns the number of the fork's preparation.
pub(crate) async fn submit_fork(client: &Client, name: &str, request: &ForkRequest) -> CommandResult<u64> {
    let number = operation::submit(client, &fork_path(name), request, "skep stack ls").await?;
    Ok(number.ok_or_else(|| anyhow!("a fork needs skep 0.5 on every node, and the role deploy or admin"))?)
}

pub(crate) async fn follow_preparation(client: &Client, name: &str, number: u64) -> CommandResult<Outcome> {
    operation::follow(client, &fork_path(name), number, 0).await
}

/// Has the leader remove a fork with its volumes.
pub(crate) async fn request_removal(client: &Client, name: &str, keeps_variables: bool) -> CommandResult {
    println!("Removing fork {name} with its volumes");
    match client.delete(&format!("{}?keepVariables={keeps_variables}", fork_path(name))).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

pub(crate) async fn wait_until_removed(client: &Client, name: &str) -> CommandResult {
    let began = Instant::now();
    while let Some(fork) = find_fork(client, name).await?.filter(|fork| fork.state == REMOVING) {
        if let Some(node) = fork.down_nodes.first() {
            return Err(anyhow!(
                "node {node} is down, and has a part of fork {name}. The fork goes when it is back, or with: skep node \
                 rm --force {node}"
            )
            .into());
        }
        if began.elapsed() > REMOVAL_TIMEOUT {
            return Err(
                anyhow!("fork {name} is not gone yet, and the leader keeps trying: its log has the reason").into()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts the services of a fork if it sleeps, and waits for them.
pub(crate) async fn wake(client: &Client, fork: &Fork) -> CommandResult {
    if fork.state == ASLEEP {
        eprintln!("Waking fork {}", fork.name);
    }
    mark_as_used(client, fork).await?;
    let began = Instant::now();
    while find_fork(client, &fork.name).await?.is_some_and(|now| now.state == ASLEEP) && began.elapsed() < WAKE_TIMEOUT
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn mark_as_used(client: &Client, fork: &Fork) -> CommandResult {
    client.post(&format!("{}/wake", fork_path(&fork.name)), Value::Null).await.map(drop)
}

/// Runs `work`. If the service or task `name` is in a fork, that is woken first, and kept awake.
pub(crate) async fn while_awake(
    client: &Client,
    name: &str,
    work: impl Future<Output = CommandResult>,
) -> CommandResult {
    let Some(stack) = fork_in_name(name) else { return work.await };
    // Only a manager lists forks. `work` reports any other failure itself.
    let Ok(Some(fork)) = find_fork(client, stack).await else { return work.await };
    wake(client, &fork).await?;
    let keep_awake = async {
        loop {
            tokio::time::sleep(Duration::from_secs(fork.idle_seconds.max(1)) / 2).await;
            if let Err(error) = mark_as_used(client, &fork).await {
                eprintln!("WARNING: cannot keep fork {stack} awake: {error}");
            }
        }
    };
    tokio::select! {
        result = work => result,
        never = keep_awake => never,
    }
}

/// Returns a text such as `data of shop from 14:02:11 UTC, sealed, expires in 3 days`.
pub(crate) fn describe(fork: &Fork, now: DateTime<Utc>) -> String {
    let at: DateTime<Utc> = fork.data_at.parse().unwrap_or(now);
    let time = at.format(if at.date_naive() == now.date_naive() { "%T UTC" } else { "%F %T UTC" });
    let kind = if fork.from_backup { "backup" } else { "data" };
    let exits = if fork.allowed.is_empty() { String::new() } else { format!(" but for {}", fork.allowed.join(" ")) };
    format!("{kind} of {} from {time}, sealed{exits}, expires {}", fork.source, describe_expiry(fork, now))
}

pub(crate) fn describe_expiry(fork: &Fork, now: DateTime<Utc>) -> String {
    match (fork.expires_at.parse().unwrap_or(now) - now).to_std() {
        Ok(left) => format!("in {}", format_human_readable(left).to_lowercase()),
        Err(_negative) => "now".to_owned(),
    }
}
