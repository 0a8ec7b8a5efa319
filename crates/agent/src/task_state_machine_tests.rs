use super::*;
use TaskState::*;

const NOW: Timestamp = Timestamp(1_000_000_000_000);

fn status(state: TaskState) -> TaskStatus {
    TaskStatus { state, message: "before".into(), ..TaskStatus::default() }
}

fn container(exit_code: i32) -> TaskContainerStatus {
    TaskContainerStatus { container_id: "c1".into(), exit_code, ..TaskContainerStatus::default() }
}

fn input(status: &TaskStatus, desired: TaskState, outcome: Option<ActionOutcome>) -> TaskStateMachineInput<'_> {
    TaskStateMachineInput { status, desired, outcome, failures: 0, removed: false, now: NOW }
}

/// (state, desired, outcome) -> (state, message, err, action)
fn check(
    from: TaskState,
    desired: TaskState,
    outcome: Option<ActionOutcome>,
    expect: (TaskState, &str, &str, TaskAction),
) -> TaskStatus {
    let status = status(from);
    let step = next_transition(&input(&status, desired, outcome.clone()));
    let got = (step.status.state, step.status.message.as_str(), step.status.err.as_str(), step.action);
    assert_eq!(got, expect, "{from:?} wanted {desired:?} after {outcome:?}");
    step.status
}

fn exited(code: i32) -> ActionOutcome {
    ActionOutcome::Exited { container: container(code), cause: String::new() }
}

fn failed(message: &str, passing: bool) -> Option<ActionOutcome> {
    Some(ActionOutcome::Failed { message: message.into(), passing })
}

fn unhealthy(reason: &str) -> Option<ActionOutcome> {
    Some(ActionOutcome::Unhealthy(reason.into()))
}

fn started(healthy: bool) -> Option<ActionOutcome> {
    Some(ActionOutcome::Started(StartedContainer { container: container(0), ports: Vec::new(), healthy }))
}

#[test]
fn climbs_to_running() {
    check(Assigned, Running, None, (Accepted, "accepted", "", TaskAction::Again));
    check(Accepted, Running, None, (Preparing, "preparing", "", TaskAction::Again));
    check(Preparing, Running, None, (Preparing, "before", "", TaskAction::Prepare));
    check(Preparing, Running, Some(ActionOutcome::Prepared), (Ready, "prepared", "", TaskAction::Again));
    check(Ready, Running, None, (Starting, "starting", "", TaskAction::Again));
    check(Starting, Running, None, (Starting, "before", "", TaskAction::Start));
    let running = check(Starting, Running, started(true), (Running, "started", "", TaskAction::Again));
    assert_eq!(running.container, Some(container(0)));
    check(Running, Running, None, (Running, "before", "", TaskAction::AwaitExit));
}

#[test]
fn jobs_climb_the_same_way() {
    check(Ready, Complete, None, (Starting, "starting", "", TaskAction::Again));
    check(Running, Complete, None, (Running, "before", "", TaskAction::AwaitExit));
    check(Running, Complete, Some(exited(0)), (Complete, "finished", "", TaskAction::Again));
}

#[test]
fn stays_starting_until_healthy() {
    check(Starting, Running, started(false), (Starting, "before", "", TaskAction::AwaitHealthy));
    check(Starting, Running, Some(ActionOutcome::Healthy), (Running, "started", "", TaskAction::Again));
    check(Starting, Running, unhealthy(UNHEALTHY), (Starting, "before", UNHEALTHY, TaskAction::StopUnhealthy));
    check(Starting, Running, Some(exited(1)), (Failed, "before", "task: non-zero exit (1)", TaskAction::Again));
}

#[test]
fn a_container_that_was_started_before_is_looked_at_again_not_trusted() {
    let status = TaskStatus { container: Some(container(0)), ..status(Starting) };
    assert_eq!(next_transition(&input(&status, Running, None)).action, TaskAction::Start);
}

#[test]
fn unhealthy_containers_are_stopped_and_fail() {
    let draining =
        check(Running, Running, unhealthy(UNHEALTHY), (Running, "before", UNHEALTHY, TaskAction::StopUnhealthy));
    assert!(draining.draining);
    // Also after a failure, and after a restart of the daemon.
    let stuck = next_transition(&input(&draining, Running, failed("stuck", false)));
    assert!(stuck.status.state == Running && matches!(stuck.action, TaskAction::HoldUntil(_)), "{stuck:?}");
    assert_eq!(next_transition(&input(&draining, Running, None)).action, TaskAction::StopUnhealthy);
    assert_eq!(next_transition(&input(&draining, Shutdown, None)).action, TaskAction::Stop);
    check(
        Running,
        Running,
        Some(ActionOutcome::StoppedUnhealthy(Some(container(137)))),
        (Failed, "before", "task: non-zero exit (137): dockerexec: unhealthy container", TaskAction::Again),
    );
    check(
        Running,
        Running,
        Some(ActionOutcome::StoppedUnhealthy(Some(container(0)))),
        (Failed, "before", "dockerexec: unhealthy container", TaskAction::Again),
    );
}

#[test]
fn the_reason_for_stopping_a_task_becomes_its_error() {
    let error_after_stop = |reason: &str| {
        let draining = next_transition(&input(&status(Starting), Running, unhealthy(reason))).status;
        let stopped = Some(ActionOutcome::StoppedUnhealthy(Some(container(143))));
        next_transition(&input(&draining, Running, stopped)).status.err
    };
    let check = "dockerexec: unhealthy container: the health check exited with 1";
    assert_eq!(error_after_stop(check), format!("task: non-zero exit (143): {check}"));
    assert_eq!(error_after_stop("nothing listens on 80"), "nothing listens on 80");
}

#[test]
fn a_problem_with_the_ports_stays_in_the_status_until_it_is_gone() {
    let text = || "nothing listens on 80".to_owned();
    for problem in [PortProblem::Error(text()), PortProblem::Warning(text())] {
        let after = |status: &TaskStatus, outcome| next_transition(&input(status, Running, Some(outcome))).status;
        let reported = after(&status(Starting), ActionOutcome::PortProblemChanged(Some(problem.clone())));
        let running = after(&reported, ActionOutcome::Healthy);
        assert_eq!((running.state, PortProblem::from_status(&running)), (Running, Some(problem)));
        let listening = after(&running, ActionOutcome::PortProblemChanged(None));
        assert_eq!((listening.message.as_str(), listening.err.as_str()), ("started", ""));
    }
}

#[test]
fn ends_by_itself() {
    check(Running, Running, Some(exited(0)), (Complete, "finished", "", TaskAction::Again));
    let ended =
        check(Running, Running, Some(exited(137)), (Failed, "before", "task: non-zero exit (137)", TaskAction::Again));
    assert_eq!(ended.container, Some(container(137)));
    assert_eq!(ended.timestamp, NOW);
}

#[test]
fn errors_reject_before_starting_and_fail_after() {
    let missing = "No such image: x:latest";
    check(Preparing, Running, failed(missing, false), (Rejected, "before", missing, TaskAction::Again));
    check(Starting, Running, failed("no port", false), (Failed, "before", "no port", TaskAction::Again));
    check(Running, Running, failed("gone", false), (Failed, "before", "gone", TaskAction::Again));
}

#[test]
fn passing_errors_are_tried_again_with_growing_delay_and_a_limit() {
    let preparing = status(Preparing);
    let with_failures = |failures| {
        next_transition(&TaskStateMachineInput { failures, ..input(&preparing, Running, failed("netd is away", true)) })
    };
    let first = with_failures(0);
    assert_eq!(first.action, TaskAction::HoldUntil(NOW.saturating_add(Duration::from_millis(100))));
    assert_eq!((first.status.state, first.status.err.as_str()), (Preparing, "netd is away"));
    assert_eq!(with_failures(3).action, TaskAction::HoldUntil(NOW.saturating_add(Duration::from_millis(800))));
    assert_eq!(with_failures(9).action, TaskAction::HoldUntil(NOW.saturating_add(Duration::from_secs(8))));
    assert_eq!(with_failures(10).status.state, Rejected);
}

#[test]
fn holds_at_ready_while_the_desired_state_is_no_higher() {
    check(Ready, Ready, None, (Ready, "before", "", TaskAction::Hold));
    check(Assigned, Ready, None, (Accepted, "accepted", "", TaskAction::Again));
    check(Preparing, Accepted, None, (Preparing, "before", "", TaskAction::Prepare));
}

#[test]
fn shutdown_stops_from_any_living_state() {
    for from in [Assigned, Accepted, Preparing, Ready, Starting, Running] {
        for desired in [Shutdown, Remove] {
            check(from, desired, None, (from, "before", "", TaskAction::Stop));
            check(from, desired, Some(ActionOutcome::Stopped(None)), (Shutdown, "shutdown", "", TaskAction::Again));
        }
    }
}

#[test]
fn a_failed_stop_is_never_believed() {
    for failures in [0, 5, 1000] {
        let running = status(Running);
        let failed = TaskStateMachineInput { failures, ..input(&running, Shutdown, failed("stuck", false)) };
        let step = next_transition(&failed);
        assert_eq!(step.status.state, Running);
        assert!(matches!(step.action, TaskAction::HoldUntil(_)));
    }
}

#[test]
fn an_exit_while_shutting_down_keeps_its_own_verdict() {
    check(Running, Shutdown, Some(exited(0)), (Complete, "finished", "", TaskAction::Again));
    check(Complete, Shutdown, None, (Complete, "before", "", TaskAction::Hold));
}

#[test]
fn remove_also_removes_the_container_once() {
    for from in [Complete, Shutdown, Failed, Rejected] {
        check(from, Remove, None, (from, "before", "", TaskAction::Remove));
        check(from, Shutdown, None, (from, "before", "", TaskAction::Hold));
        let status = status(from);
        let done = TaskStateMachineInput { removed: true, ..input(&status, Remove, Some(ActionOutcome::Removed)) };
        assert_eq!(next_transition(&done), TaskTransition { status: status.clone(), action: TaskAction::Hold });
    }
}

#[test]
fn never_goes_back() {
    let states = [
        New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete, Shutdown, Failed, Rejected,
        Orphaned,
    ];
    let outcomes = || {
        [
            None,
            Some(ActionOutcome::Prepared),
            started(true),
            started(false),
            Some(ActionOutcome::Healthy),
            unhealthy(UNHEALTHY),
            Some(ActionOutcome::PortProblemChanged(None)),
            Some(exited(0)),
            Some(exited(1)),
            Some(ActionOutcome::Stopped(None)),
            Some(ActionOutcome::StoppedUnhealthy(Some(container(137)))),
            Some(ActionOutcome::Removed),
            failed("x", true),
            failed("x", false),
        ]
    };
    for from in states {
        for desired in [Ready, Running, Complete, Shutdown, Remove] {
            for outcome in outcomes() {
                let status = status(from);
                let after = next_transition(&input(&status, desired, outcome.clone())).status;
                assert!(after.state >= from, "{from:?} {desired:?} {outcome:?} -> {:?}", after.state);
                assert!(!from.is_terminal() || after.state == from, "{from:?} is an end");
            }
        }
    }
}
