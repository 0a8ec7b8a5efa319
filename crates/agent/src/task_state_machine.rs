//! The task state machine: a pure function from a task's current status to its next action.
//!
//! A task advances through `ASSIGNED, ACCEPTED, PREPARING, READY, STARTING, RUNNING` and ends in one of `COMPLETE,
//! SHUTDOWN, FAILED, REJECTED`. It never goes back. It waits in `READY` until the managers set a later desired state,
//! and in `STARTING` until it is healthy.

use crate::closed_ports::PortProblem;
use skep_model::Timestamp;
use skep_model::service::PortConfig;
use skep_model::task::{FROZEN, TaskContainerStatus, TaskState, TaskStatus, UNHEALTHY};
use skep_recurring::Backoff;
use std::fmt;
use std::time::Duration;

/// Maximum number of transient failures while preparing or starting.
const TRANSIENT_FAILURES_MAX: u32 = 10;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(8));

/// The next step for a task: either an operation on its container, or a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskAction {
    /// Run the state machine again at once, because this step only changed the status.
    Again,
    /// Wait until the desired state changes.
    Hold,
    /// Wait until the given time, or until the desired state changes.
    HoldUntil(Timestamp),
    Prepare,
    Start,
    /// Wait until the container becomes healthy or exits.
    AwaitHealthy,
    /// Wait until the container exits or becomes unhealthy.
    AwaitExit,
    Stop,
    /// Stop the container because its health check failed, or it does not listen on its ports.
    StopUnhealthy,
    Remove,
}

/// The result of the last action that was performed on a task's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ActionOutcome {
    Prepared,
    Started(StartedContainer),
    Healthy,
    /// The task fails its health check or does not listen on its ports. Holds the reason.
    Unhealthy(String),
    PortProblemChanged(Option<PortProblem>),
    /// The task was frozen for lack of a lease (`true`), or runs again.
    Frozen(bool),
    Exited {
        container: TaskContainerStatus,
        /// The container runtime's explanation of the exit; empty for an ordinary exit.
        cause: String,
    },
    /// The container was stopped. `None` if there was no container.
    Stopped(Option<TaskContainerStatus>),
    StoppedUnhealthy(Option<TaskContainerStatus>),
    Removed,
    /// The action failed. `passing` means the error is transient and a retry may succeed.
    Failed {
        message: String,
        passing: bool,
    },
}

impl fmt::Display for ActionOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prepared => f.write_str("prepared"),
            Self::Started(started) => write!(f, "started container {}", started.container.container_id),
            Self::Healthy => f.write_str("healthy"),
            Self::Unhealthy(_) => f.write_str("unhealthy"),
            Self::PortProblemChanged(problem) => write!(f, "problem with its ports: {problem:?}"),
            Self::Frozen(is_frozen) => f.write_str(if *is_frozen { "frozen" } else { "thawed" }),
            Self::Exited { container, .. } => write!(f, "exited with code {}", container.exit_code),
            Self::Stopped(_) | Self::StoppedUnhealthy(_) => f.write_str("stopped"),
            Self::Removed => f.write_str("removed"),
            Self::Failed { message, .. } => write!(f, "failed: {message}"),
        }
    }
}

/// A container that was started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StartedContainer {
    pub container: TaskContainerStatus,
    /// Host-mode ports that are actually bound.
    pub ports: Vec<PortConfig>,
    /// Whether the container is already healthy, or has no health check.
    pub healthy: bool,
}

/// The input to the task state machine.
#[derive(Debug, Clone)]
pub(crate) struct TaskStateMachineInput<'a> {
    pub(crate) status: &'a TaskStatus,
    pub(crate) desired: TaskState,
    pub(crate) outcome: Option<ActionOutcome>,
    /// Number of transient failures of the current action so far.
    pub(crate) failures: u32,
    /// Whether the task's container has already been removed.
    pub(crate) removed: bool,
    pub(crate) now: Timestamp,
}

/// The output of the task state machine: the new status and the next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TaskTransition {
    pub(crate) status: TaskStatus,
    pub(crate) action: TaskAction,
}

/// Decides what happens next to a task.
pub(crate) fn next_transition(input: &TaskStateMachineInput<'_>) -> TaskTransition {
    let status = match &input.outcome {
        Some(outcome) => match status_after_outcome(input, outcome) {
            Ok(status) => status,
            Err(step) => return step,
        },
        None => input.status.clone(),
    };
    if status.state != input.status.state {
        return TaskTransition { status, action: TaskAction::Again };
    }
    let action = next_action(input, &status);
    match action {
        TaskAction::Again => TaskTransition { status: advance_one_state(input, &status), action },
        action => TaskTransition { status, action },
    }
}

/// Returns the task status to report to the managers: `status`, except that STARTING is reported as READY until the
/// status includes the container. API clients expect a STARTING task to have a container id. The id cannot be sent
/// earlier, because the managers take it to mean that the container was started.
pub(crate) fn task_status_to_report(status: &TaskStatus) -> TaskStatus {
    let awaits_container = status.state == TaskState::Starting && status.container.is_none();
    TaskStatus { state: if awaits_container { TaskState::Ready } else { status.state }, ..status.clone() }
}

/// Returns the task's status after an action's `outcome`. If the outcome also dictates the next action, returns the
/// whole transition as `Err`.
fn status_after_outcome(
    input: &TaskStateMachineInput<'_>,
    outcome: &ActionOutcome,
) -> Result<TaskStatus, TaskTransition> {
    let status = input.status;
    let now = input.now;
    match outcome {
        ActionOutcome::Prepared => Ok(advance_to_state(status, TaskState::Ready, "prepared", now)),
        ActionOutcome::Started(started) => {
            let mut next = if started.healthy {
                advance_to_state(status, TaskState::Running, "started", now)
            } else {
                status.clone()
            };
            next.container = Some(started.container.clone());
            next.ports.clone_from(&started.ports);
            Ok(next)
        }
        ActionOutcome::Healthy => {
            let mut running = advance_to_state(status, TaskState::Running, "started", now);
            if let Some(problem) = PortProblem::from_status(status) {
                problem.write_to(&mut running);
            }
            Ok(running)
        }
        ActionOutcome::Unhealthy(reason) => Ok(TaskStatus { draining: true, err: reason.clone(), ..status.clone() }),
        ActionOutcome::PortProblemChanged(problem) => Ok(with_port_problem(status, problem.as_ref(), now)),
        ActionOutcome::Frozen(true) => Ok(TaskStatus { err: FROZEN.into(), ..status.clone() }),
        ActionOutcome::Frozen(false) => Ok(TaskStatus { err: String::new(), ..status.clone() }),
        ActionOutcome::Exited { container, .. } if container.exit_code == 0 => {
            Ok(with_container_status(advance_to_state(status, TaskState::Complete, "finished", now), Some(container)))
        }
        ActionOutcome::Exited { container, cause } => {
            let mut message = format!("task: non-zero exit ({})", container.exit_code);
            if !cause.is_empty() {
                message = format!("{message}: {cause}");
            }
            Ok(with_container_status(failed_status(status, &message, now), Some(container)))
        }
        ActionOutcome::Stopped(container) => Ok(with_container_status(
            advance_to_state(status, TaskState::Shutdown, "shutdown", now),
            container.as_ref(),
        )),
        ActionOutcome::StoppedUnhealthy(container) => {
            let code = container.as_ref().map_or(0, |container| container.exit_code);
            // A failed attempt to stop the container has replaced the reason with its own error.
            let reason = if status.err.starts_with(UNHEALTHY) { &status.err } else { UNHEALTHY };
            let message = match code {
                _ if status.is_not_listening() => status.err.clone(),
                0 => reason.to_owned(),
                code => format!("task: non-zero exit ({code}): {reason}"),
            };
            Ok(with_container_status(failed_status(status, &message, now), container.as_ref()))
        }
        ActionOutcome::Removed => Ok(status.clone()),
        ActionOutcome::Failed { message, passing } => status_after_failure(input, message, *passing),
    }
}

/// Handles a failed action. A failed stop is retried indefinitely, so that `SHUTDOWN` always means the process is gone.
/// Other failures terminate the task unless they are transient.
fn status_after_failure(
    input: &TaskStateMachineInput<'_>,
    message: &str,
    passing: bool,
) -> Result<TaskStatus, TaskTransition> {
    let ending = input.desired >= TaskState::Shutdown || input.status.draining;
    let again = ending || (passing && input.failures < TRANSIENT_FAILURES_MAX);
    if !again {
        return Ok(failed_status(input.status, message, input.now));
    }
    let mut status = input.status.clone();
    if status.err != message && !status.state.is_terminal() {
        message.clone_into(&mut status.err);
        status.timestamp = input.now;
    }
    let until = input.now.saturating_add(RETRY_BACKOFF.delay_after_failures(input.failures));
    Err(TaskTransition { status, action: TaskAction::HoldUntil(until) })
}

/// Chooses the next action for a task with this `status`. Returns `Again` if the task can move to its next state
/// without any work on its container.
fn next_action(input: &TaskStateMachineInput<'_>, status: &TaskStatus) -> TaskAction {
    if input.desired >= TaskState::Shutdown {
        return match (status.state.is_terminal(), input.desired, input.removed) {
            (false, _, _) => TaskAction::Stop,
            (true, TaskState::Remove, false) => TaskAction::Remove,
            (true, _, _) => TaskAction::Hold,
        };
    }
    match status.state {
        TaskState::Starting | TaskState::Running if status.draining => TaskAction::StopUnhealthy,
        // Finish preparing once begun, even if the desired state is no higher.
        TaskState::Preparing => TaskAction::Prepare,
        TaskState::Starting if status.container.is_none() || input.outcome.is_none() => TaskAction::Start,
        TaskState::Starting => TaskAction::AwaitHealthy,
        TaskState::Running => TaskAction::AwaitExit,
        TaskState::New | TaskState::Pending | TaskState::Assigned | TaskState::Accepted => {
            if status.state < input.desired { TaskAction::Again } else { TaskAction::Hold }
        }
        TaskState::Ready if input.desired <= TaskState::Ready => TaskAction::Hold,
        TaskState::Ready => TaskAction::Again,
        TaskState::Complete
        | TaskState::Shutdown
        | TaskState::Failed
        | TaskState::Rejected
        | TaskState::Remove
        | TaskState::Orphaned => TaskAction::Hold,
    }
}

/// Returns `status` advanced to the next state if that step needs no work on the container, as from ACCEPTED to
/// PREPARING. Otherwise returns `status` unchanged.
fn advance_one_state(input: &TaskStateMachineInput<'_>, status: &TaskStatus) -> TaskStatus {
    match status.state {
        TaskState::New | TaskState::Pending | TaskState::Assigned => {
            advance_to_state(status, TaskState::Accepted, "accepted", input.now)
        }
        TaskState::Accepted => advance_to_state(status, TaskState::Preparing, "preparing", input.now),
        TaskState::Ready => advance_to_state(status, TaskState::Starting, "starting", input.now),
        TaskState::Preparing
        | TaskState::Starting
        | TaskState::Running
        | TaskState::Complete
        | TaskState::Shutdown
        | TaskState::Failed
        | TaskState::Rejected
        | TaskState::Remove
        | TaskState::Orphaned => status.clone(),
    }
}

/// Advances `status` to `state`. Returns `status` unchanged if it is terminal, or is already at or past `state`.
fn advance_to_state(status: &TaskStatus, state: TaskState, message: &str, now: Timestamp) -> TaskStatus {
    if state <= status.state || status.state.is_terminal() {
        return status.clone();
    }
    TaskStatus { state, message: message.to_owned(), err: String::new(), timestamp: now, ..status.clone() }
}

/// Returns the terminal status of a task that failed with `err`: `REJECTED` if the task had not reached `STARTING` yet,
/// and otherwise `FAILED`.
fn failed_status(status: &TaskStatus, err: &str, now: Timestamp) -> TaskStatus {
    if status.state.is_terminal() {
        return status.clone();
    }
    let state = if status.state < TaskState::Starting { TaskState::Rejected } else { TaskState::Failed };
    TaskStatus { state, err: err.to_owned(), timestamp: now, ..status.clone() }
}

/// Replaces the problem with its ports that a task's status shows. The timestamp of a starting task is set when it gets
/// its first problem, because its time to listen is counted from then; that of a running task remains its start.
fn with_port_problem(status: &TaskStatus, problem: Option<&PortProblem>, now: Timestamp) -> TaskStatus {
    let is_starting = status.state < TaskState::Running;
    let mut next = TaskStatus {
        message: if is_starting { "starting" } else { "started" }.to_owned(),
        err: String::new(),
        ..status.clone()
    };
    if let Some(problem) = problem {
        problem.write_to(&mut next);
    }
    if is_starting && !status.is_not_listening() {
        next.timestamp = now;
    }
    next
}

fn with_container_status(mut status: TaskStatus, container: Option<&TaskContainerStatus>) -> TaskStatus {
    if let Some(container) = container {
        status.container = Some(container.clone());
    }
    if status.state.is_terminal() {
        status.ports.clear();
    }
    status
}

#[cfg(test)]
#[path = "task_state_machine_tests.rs"]
mod tests;
