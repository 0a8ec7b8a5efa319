//! Readiness of a started task. It counts as running once it listens on its ports, because load balancers then send
//! clients to it and a process needs a moment to open its socket. DNS names do not wait for this, since a program may
//! look up its peers before it listens. Also defines the drain timeout of stopping tasks.

use crate::closed_ports::{ClosedPorts, ExpectedPorts, PortProblem};
use skep_model::Timestamp;
use skep_model::task::{Task, TaskState};
use skep_recurring::Backoff;
use std::time::Duration;

/// How long a stop waits for all nodes' load balancers to drain the task, unless the service has a longer stop grace
/// period.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// How long a surplus replica may go on with its requests. It keeps its reservations meanwhile.
pub(crate) const SURPLUS_DRAIN_MAX: Duration = Duration::from_secs(3600);

/// Time after which a task without a health check is reported as running even if it does not listen on its ports. Some
/// tasks never listen, because they only forward packets.
const LISTEN_WITHIN: Duration = Duration::from_secs(10);
/// Further time after which a task with [`Task::must_listen`] fails if it listens only on other ports or addresses.
const WRONG_PORT_TIMEOUT: Duration = Duration::from_secs(50);
/// The same if the task has no listener at all, which more often means that it starts slowly.
const NO_LISTENER_TIMEOUT: Duration = Duration::from_secs(300);
/// Back-off for polling whether a task listens on its ports. Polling is needed because the kernel sends no notification
/// for new listeners. It starts fast because most listeners appear within milliseconds.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
/// Back-off for polling a task whose closed ports have been reported, which may stay closed for its whole life.
const REPORTED_POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A short wait that is enough for most processes to start listening.
const QUICK_READY_WAIT: Duration = Duration::from_millis(50);

/// The process of a task that is healthy or has no health check.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartedProcess {
    pub(crate) pid: u32,
    pub(crate) started_at: Timestamp,
    pub(crate) has_health_check: bool,
}

/// A change in whether a task listens on its ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadinessChange {
    /// The starting task counts as running now.
    Ready,
    /// The task's status must show this problem instead of the one that it shows.
    Report(Option<PortProblem>),
    /// The starting task has run out of time, for this reason.
    Fail(String),
}

/// Waits for the next change in a task's readiness. Never returns for a running task that listens on its ports.
pub(crate) async fn wait_for_readiness_change(task: &Task, process: StartedProcess) -> ReadinessChange {
    let expected = ExpectedPorts::of_task(task);
    let is_reported = PortProblem::from_status(&task.status).is_some();
    let mut backoff = if is_reported { REPORTED_POLL_BACKOFF } else { POLL_BACKOFF };
    loop {
        let closed = expected.find_closed(process.pid);
        if let Some(change) = decide_readiness(task, process, closed.as_ref(), skep_os::now()) {
            return change;
        }
        if task.status.state == TaskState::Running && !is_reported {
            return std::future::pending().await;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn decide_readiness(
    task: &Task,
    process: StartedProcess,
    closed: Option<&ClosedPorts>,
    now: Timestamp,
) -> Option<ReadinessChange> {
    let is_starting = task.status.state < TaskState::Running;
    let is_early = !process.has_health_check && now.duration_since(process.started_at) < LISTEN_WITHIN;
    if is_starting && is_early && closed.is_some() {
        return None;
    }
    let problem = closed.and_then(|closed| closed.problem.clone()).map(|problem| match problem {
        // Its predecessor listened, so this is not a task that only forwards packets.
        PortProblem::Warning(text) if task.must_listen => {
            PortProblem::Error(format!("{text}; the task listens on no port"))
        }
        problem => problem,
    });
    if problem != PortProblem::from_status(&task.status) {
        return Some(ReadinessChange::Report(problem));
    }
    match problem {
        _ if !is_starting => None,
        Some(PortProblem::Error(reason)) if task.must_listen => {
            let listens_elsewhere = closed.is_some_and(|closed| closed.listens_elsewhere);
            let timeout = if listens_elsewhere { WRONG_PORT_TIMEOUT } else { NO_LISTENER_TIMEOUT };
            (now.duration_since(task.status.timestamp) >= timeout).then_some(ReadinessChange::Fail(reason))
        }
        _ => Some(ReadinessChange::Ready),
    }
}

/// Whether the process listens on all its ports within [`QUICK_READY_WAIT`]. If so, the task goes straight to running,
/// which takes only one database write and one status report.
pub(crate) async fn wait_briefly_until_listening(task: &Task, pid: u32) -> bool {
    let expected = ExpectedPorts::of_task(task);
    let listening = async {
        let mut backoff = POLL_BACKOFF;
        while expected.find_closed(pid).is_some() {
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    tokio::time::timeout(QUICK_READY_WAIT, listening).await.is_ok()
}

/// Returns the maximum time that a stopping task waits for the load balancers to stop sending it new connections.
pub(crate) fn drain_timeout(task: &Task) -> Duration {
    task.spec.container.stop_grace_period.unwrap_or_default().max(DRAIN_MAX)
}

#[cfg(test)]
mod tests {
    use super::ReadinessChange::{Fail, Ready, Report};
    use super::*;

    const WRONG_PORT: &str = "nothing listens on 3000; the task listens on 8000";

    fn at(seconds: u64) -> Timestamp {
        Timestamp(1).saturating_add(Duration::from_secs(seconds))
    }

    fn task(state: TaskState, error: &str, must_listen: bool) -> Task {
        let mut task = Task { must_listen, ..Task::default() };
        task.status.state = state;
        task.status.err = error.into();
        task.status.timestamp = at(10);
        task
    }

    fn wrong_port() -> ClosedPorts {
        ClosedPorts { problem: Some(PortProblem::Error(WRONG_PORT.into())), listens_elsewhere: true }
    }

    fn decide(task: &Task, closed: Option<ClosedPorts>, seconds: u64) -> Option<ReadinessChange> {
        let process = StartedProcess { pid: 1, started_at: at(0), has_health_check: false };
        decide_readiness(task, process, closed.as_ref(), at(seconds))
    }

    #[test]
    fn a_new_task_runs_when_it_listens_or_after_its_problem_is_reported() {
        let starting = task(TaskState::Starting, "", false);
        assert_eq!(decide(&starting, None, 0), Some(Ready));
        assert_eq!(decide(&starting, Some(wrong_port()), 9), None);
        assert_eq!(decide(&starting, Some(wrong_port()), 10), Some(Report(wrong_port().problem)));
        assert_eq!(decide(&task(TaskState::Starting, WRONG_PORT, false), Some(wrong_port()), 10), Some(Ready));
        let harmless = ClosedPorts { problem: None, listens_elsewhere: false };
        assert_eq!(decide(&task(TaskState::Starting, "", true), Some(harmless), 10), Some(Ready));
    }

    #[test]
    fn a_replacement_fails_instead_of_running_on_the_wrong_port() {
        let reported = task(TaskState::Starting, WRONG_PORT, true);
        assert_eq!(decide(&reported, Some(wrong_port()), 59), None);
        assert_eq!(decide(&reported, Some(wrong_port()), 60), Some(Fail(WRONG_PORT.into())));
        let slow = ClosedPorts { listens_elsewhere: false, ..wrong_port() };
        assert_eq!(decide(&reported, Some(slow.clone()), 309), None);
        assert_eq!(decide(&reported, Some(slow), 310), Some(Fail(WRONG_PORT.into())));
    }

    #[test]
    fn having_no_listener_is_an_error_only_for_a_replacement() {
        let warning = Some(PortProblem::Warning("nothing listens on 80".into()));
        let silent = ClosedPorts { problem: warning.clone(), listens_elsewhere: false };
        assert_eq!(decide(&task(TaskState::Starting, "", false), Some(silent.clone()), 10), Some(Report(warning)));
        let error = "nothing listens on 80; the task listens on no port";
        assert_eq!(decide(&task(TaskState::Starting, error, true), Some(silent), 310), Some(Fail(error.into())));
    }

    #[test]
    fn a_passed_health_check_does_not_hide_a_wrong_port() {
        let process = StartedProcess { pid: 1, started_at: at(0), has_health_check: true };
        let change = decide_readiness(&task(TaskState::Starting, "", true), process, Some(&wrong_port()), at(1));
        assert_eq!(change, Some(Report(wrong_port().problem)));
    }

    #[test]
    fn a_running_task_never_fails_and_loses_its_problem_once_it_listens() {
        let running = task(TaskState::Running, WRONG_PORT, true);
        assert_eq!(decide(&running, Some(wrong_port()), 1000), None);
        assert_eq!(decide(&running, None, 1000), Some(Report(None)));
    }
}
