//! Submits an operation to the leader, and shows its output.

use crate::client::build_query_string;
use crate::{Client, CommandError, CommandResult, output};
use anyhow::anyhow;
use serde::Serialize;
use skep_api_types::operation::OperationPage;
use skep_rollout::Session;
use skep_rollout::driver::Outcome;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// How long the client tries to reach a manager again. It covers a reboot of the only one.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(180);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// A manager responds within seconds even if there is no output, unless its machine is gone.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the operation's number, or `None` if the managers are too old to carry it out. `watch` is the command that
/// follows it.
pub(crate) async fn submit(
    client: &Client,
    path: &str,
    body: impl Serialize,
    watch: &str,
) -> CommandResult<Option<u64>> {
    match client.post_decoded::<OperationPage>(path, body).await {
        Ok(accepted) => Ok(Some(accepted.number)),
        Err(error) if is_unsupported(&error) => Ok(None),
        Err(error) if is_temporary(&error) => {
            Err(anyhow!("{error}\nThe swarm may have accepted it: see {watch}").into())
        }
        Err(error) => Err(error),
    }
}

/// Whether `error` is how managers of 0.4 respond to a route of 0.5.
pub(crate) fn is_unsupported(error: &CommandError) -> bool {
    let CommandError::Api(error) = error else { return false };
    match error.status {
        404 => error.message == "page not found",
        // They refuse a limited identity every route that they do not know.
        403 => error.message.contains(", which may not "),
        status => status == 501,
    }
}

fn is_temporary(error: &CommandError) -> bool {
    !matches!(error, CommandError::Api(error) if error.status != 503)
}

/// Prints the output of the operation `number` after `from` lines, until it ends.
///
/// # Errors
/// Its outcome is unknown.
pub(crate) async fn follow(client: &Client, path: &str, number: u64, mut from: u64) -> CommandResult<Outcome> {
    loop {
        let query = build_query_string(&[("number", &number.to_string()), ("from", &from.to_string())]);
        let page = fetch_page(client, &format!("{path}{query}")).await?;
        if page.dropped > 0 {
            eprintln!("({} lines are no longer kept)", page.dropped);
        }
        for line in page.lines {
            client.print(line.kind, line.text);
        }
        if page.has_ended {
            return Ok(if page.error.is_empty() { Ok(()) } else { Err(page.error) });
        }
        from = page.next;
    }
}

async fn fetch_page(client: &Client, path: &str) -> CommandResult<OperationPage> {
    let began = Instant::now();
    let mut is_announced = false;
    loop {
        let fetched = tokio::time::timeout(RESPONSE_TIMEOUT, client.get_decoded(path)).await;
        match fetched.unwrap_or_else(|_| Err(anyhow!("the manager at {} does not respond", client.host()).into())) {
            Err(error) if is_temporary(&error) && began.elapsed() < RECONNECT_TIMEOUT => {}
            fetched => return fetched,
        }
        if !std::mem::replace(&mut is_announced, true) {
            eprintln!("Lost contact with the manager; trying again.");
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Runs `work`. Control-C or SIGTERM ends it with the error `message`.
pub(crate) async fn unless_interrupted<T>(
    work: impl Future<Output = CommandResult<T>>,
    message: String,
) -> CommandResult<T> {
    // The console runs commands in its own process, whose signals are not theirs to handle.
    if output::is_captured() {
        return work.await;
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = work => return outcome,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(anyhow!(message).into())
}
