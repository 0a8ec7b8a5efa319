//! Taking over what runs on Docker, by its API: a swarm into this daemon's swarm, one machine into this engine.
//!
//! `swarm_plan` and `machine_plan` compare two listings and decide (pure); `swarm` and `machine` ask both daemons
//! and carry it out. Nothing of Docker's is changed but what an import itself makes there, which goes with it.

mod machine;
mod machine_plan;
mod plan;
#[cfg(test)]
mod plan_tests;
mod reader;
mod swarm;
mod swarm_plan;

pub(crate) use machine::import as import_machine;
pub(crate) use swarm::import as import_swarm;

use crate::{Client, Failure, Outcome};
use anyhow::anyhow;
use plan::Plan;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

/// The name of an import's temporary objects.
const OWN_NAME: &str = "skep-import";
/// Exit code of a program that SIGINT ended.
const INTERRUPTED: i32 = 128 + 2;

/// The daemon behind a socket, which speaks the version of the API that it knows.
async fn source(socket: &str) -> Outcome<Client> {
    let host = if socket.contains("://") { socket.to_owned() } else { format!("unix://{socket}") };
    Client::new(Some(&host), None)?.at_its_version().await
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Shows the plan and asks; `false` where there is nothing to do, or it is not wanted.
fn is_agreed(plan: &Plan, yes: bool, dry_run: bool) -> Outcome<bool> {
    print!("{}", plan.page());
    if plan.steps.is_empty() {
        println!("Nothing is missing here.");
        return Ok(false);
    }
    if dry_run || yes {
        return Ok(!dry_run);
    }
    print!("\nGo on? [y/N] ");
    crate::output::flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    if answer.trim().eq_ignore_ascii_case("y") {
        return Ok(true);
    }
    println!("Nothing was changed. -y goes on without a question.");
    Err(Failure::Code(1))
}

/// Says how a step ended, and whether it did well.
fn told(kind: &str, name: &str, outcome: Outcome<()>) -> bool {
    match &outcome {
        Ok(()) => println!("made {kind} {name}"),
        Err(failure) => eprintln!("{kind} {name}: {failure}"),
    }
    outcome.is_ok()
}

/// Returns the closing error if any steps failed.
fn finished(failed: usize) -> Outcome {
    match failed {
        0 => Ok(()),
        count => Err(anyhow!("{count} could not be made: run the same again when the reasons are gone").into()),
    }
}

/// Makes something that must not stay and works with it. It is undone also when the user or the machine ends this
/// program meanwhile; a signal waits until it is made, or it would come after its removal.
async fn undone<T>(
    make: impl Future<Output = Outcome>,
    work: impl Future<Output = Outcome<T>>,
    undo: impl AsyncFnOnce() -> Outcome,
) -> Outcome<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let outcome = match make.await {
        Err(failure) => Err(failure),
        Ok(()) => tokio::select! {
            outcome = work => outcome,
            _ = interrupt.recv() => Err(Failure::Code(INTERRUPTED)),
            _ = terminate.recv() => Err(Failure::Code(INTERRUPTED)),
            _ = hangup.recv() => Err(Failure::Code(INTERRUPTED)),
        },
    };
    match (outcome, undo().await) {
        (Ok(_), Err(failure)) => Err(failure),
        (Err(first), Err(second)) => {
            eprintln!("{second}");
            Err(first)
        }
        (outcome, Ok(())) => outcome,
    }
}
