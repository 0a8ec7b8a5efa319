//! Imports from Docker through its API: a swarm into this daemon's swarm, or a single host into this engine.
//!
//! `swarm_plan` and `docker_host_plan` compare the objects of both daemons and plan the import without I/O. `swarm` and
//! `docker_host` query both daemons and execute the plan. Docker's own objects are never changed, and the import
//! removes the temporary objects that it creates there.

mod docker_host;
mod docker_host_plan;
mod plan;
#[cfg(test)]
mod plan_tests;
mod secret_reader;
mod swarm;
mod swarm_plan;

pub(crate) use docker_host::import_docker_host as import_machine;
pub(crate) use swarm::import_docker_swarm as import_swarm;

use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use plan::ImportPlan;
use tokio::signal::unix::{SignalKind, signal};

/// The name given to the temporary objects, such as helper containers, that an import from Docker creates.
const HELPER_NAME: &str = "skep-import";
/// Exit code after SIGINT, by shell convention.
const INTERRUPTED: i32 = 128 + 2;

/// Connects to the Docker daemon at `socket` and negotiates the API version.
async fn connect_to_docker(socket: &str) -> CommandResult<Client> {
    let host = if socket.contains("://") { socket.to_owned() } else { format!("unix://{socket}") };
    Client::new(Some(&host), None)?.negotiate_docker_version().await
}

/// Prints the plan and asks for confirmation. Returns `false` for an empty plan or a dry run, and fails if the user
/// declines.
fn confirm_plan(plan: &ImportPlan, yes: bool, dry_run: bool) -> CommandResult<bool> {
    print!("{}", plan.render());
    if plan.steps.is_empty() {
        println!("Nothing is missing here.");
        return Ok(false);
    }
    if dry_run || yes {
        return Ok(!dry_run);
    }
    print!("\nGo on? [y/N] ");
    crate::output::flush_stdout()?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    if response.trim().eq_ignore_ascii_case("y") {
        return Ok(true);
    }
    println!("Nothing was changed. -y goes on without a question.");
    Err(CommandError::Code(1))
}

/// Prints the outcome of a step, and returns whether it succeeded.
fn print_step_outcome(kind: &str, name: &str, outcome: CommandResult<()>) -> bool {
    match &outcome {
        Ok(()) => println!("made {kind} {name}"),
        Err(failure) => eprintln!("{kind} {name}: {failure}"),
    }
    outcome.is_ok()
}

/// Fails with the import's final error message if `failed`, the number of failed steps, is not zero.
fn ensure_no_failed_steps(failed: usize) -> CommandResult {
    match failed {
        0 => Ok(()),
        count => Err(anyhow!("{count} could not be made: run the same again when the reasons are gone").into()),
    }
}

/// Runs `make` to create temporary objects, then `work`, and finally `undo` to remove the objects. SIGINT, SIGTERM and
/// SIGHUP interrupt only `work`, and `undo` still runs. `make` is never interrupted, because the daemon could otherwise
/// finish creating an object after `undo` has run.
async fn run_with_temporary_objects<T>(
    make: impl Future<Output = CommandResult>,
    work: impl Future<Output = CommandResult<T>>,
    undo: impl AsyncFnOnce() -> CommandResult,
) -> CommandResult<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let outcome = match make.await {
        Err(failure) => Err(failure),
        Ok(()) => tokio::select! {
            outcome = work => outcome,
            _ = interrupt.recv() => Err(CommandError::Code(INTERRUPTED)),
            _ = terminate.recv() => Err(CommandError::Code(INTERRUPTED)),
            _ = hangup.recv() => Err(CommandError::Code(INTERRUPTED)),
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
