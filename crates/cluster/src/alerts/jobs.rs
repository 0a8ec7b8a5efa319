//! Alerts about jobs whose runs fail, hang or never start.

use super::reboots::may_wait_for_reboot;
use super::{Alert, AlertKind, Observation, format_time};
use crate::job_runs::{LEFT_NODE_ERROR, SCALED_TO_ZERO_ERROR, SHUTDOWN_ERROR, is_scaled_to_zero};
use crate::plan::most_recent_failures_of_a_replica;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::job_schedule::{JobSchedule, ScheduledRun, ScheduledRunResult};
use skep_model::service::Service;
use skep_model::task::{CRASH_LOOP_FAILURES, Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

const STUCK_DELAY: Duration = Duration::from_secs(60);
/// How long a run may take to get its image.
const START_DURATION_MAX: Duration = Duration::from_secs(600);
/// A run of this age is reported at the first run that it holds up, and a younger one at the second.
const LONG_RUN: Duration = Duration::from_secs(3600);
/// How many runs in a row must be replaced or missed.
const LOST_RUNS_MIN: usize = 2;

pub(super) fn subject(service: &Service) -> String {
    format!("job {}", service.spec.name)
}

pub(super) fn observe_schedule(
    store: &Store,
    service: &Service,
    schedule: &JobSchedule,
    tasks: &[Arc<Task>],
    now: Timestamp,
    found: &mut Observation,
) {
    // No run could end an alert of a job that its owner has paused.
    if is_scaled_to_zero(service) {
        return;
    }
    let command = format!("skep service runs {}", service.spec.name);
    let waits_for_reboot = may_wait_for_reboot(store, tasks, now);
    let mut ended = schedule.runs.iter().rev().filter(|run| has_outcome(run));
    if let Some(cause) = explain_crashing_run(service, schedule, tasks, now) {
        let command = format!("skep service logs {}", service.spec.name);
        found.add(Alert::new(AlertKind::JobFailed, subject(service), "has failed", cause, command));
    } else if let Some(run) = ended.next().filter(|run| run.result == ScheduledRunResult::Failed) {
        // 0.4 has recorded no error for a shutdown.
        let error = if run.error.is_empty() { SHUTDOWN_ERROR } else { &run.error };
        let is_first_failure = ended.next().is_none_or(|before| before.result == ScheduledRunResult::Complete);
        let is_expected = (is_first_failure
            && [SHUTDOWN_ERROR, LEFT_NODE_ERROR, SCALED_TO_ZERO_ERROR].contains(&error))
            || (waits_for_reboot && run.exit_code.is_none());
        let cause = format!("the run of {}: {error}", format_time(run.started_at));
        let alert = Alert::new(AlertKind::JobFailed, subject(service), "has failed", cause, command.clone());
        found.add(Alert { is_expected, ..alert });
    }
    let unstarted = explain_unstarted_run(schedule, tasks, now);
    let diagnosed = unstarted.is_some().then(|| service.id.clone());
    if let Some(cause) =
        unstarted.or_else(|| explain_hanging_run(schedule, now)).or_else(|| explain_lost_runs(schedule))
    {
        let alert = Alert::new(AlertKind::JobStuck, subject(service), "is stuck", cause, command);
        found.add(Alert { delay: STUCK_DELAY, is_expected: waits_for_reboot, diagnosed, ..alert });
    }
}

fn has_outcome(run: &ScheduledRun) -> bool {
    matches!(run.result, ScheduledRunResult::Complete | ScheduledRunResult::Failed)
}

/// A restart policy without a limit keeps a failing run from ever ending.
fn explain_crashing_run(
    service: &Service,
    schedule: &JobSchedule,
    tasks: &[Arc<Task>],
    now: Timestamp,
) -> Option<String> {
    let run = schedule.current_run()?;
    let of_run = Vec::from_iter(tasks.iter().filter(|task| task.job_iteration == Some(run.number)).cloned());
    let is_crashing = most_recent_failures_of_a_replica(service, &of_run, now) >= CRASH_LOOP_FAILURES;
    is_crashing.then(|| format!("the run of {} fails again and again, and is restarted", format_time(run.started_at)))
}

fn explain_unstarted_run(schedule: &JobSchedule, tasks: &[Arc<Task>], now: Timestamp) -> Option<String> {
    let run = schedule.current_run()?;
    let of_run = tasks.iter().filter(|task| task.job_iteration == Some(run.number));
    let furthest = of_run.map(|task| task.status.state).filter(|state| *state != TaskState::Rejected).max();
    let is_late = now.duration_since(run.started_at) >= START_DURATION_MAX;
    let needed = if is_late { TaskState::Running } else { TaskState::Assigned };
    (furthest < Some(needed)).then(|| format!("the run of {} has not started", format_time(run.started_at)))
}

fn explain_hanging_run(schedule: &JobSchedule, now: Timestamp) -> Option<String> {
    let run = schedule.current_run()?;
    let age = now.duration_since(run.started_at);
    let later = schedule.runs.iter().rev().take_while(|later| later.result != ScheduledRunResult::Running);
    let held_up = later.count() + usize::from(schedule.queued.is_set());
    // Some jobs always take longer than their period.
    let complete = schedule.runs.iter().filter(|run| run.result == ScheduledRunResult::Complete);
    let usual = complete.map(|run| run.ended_at.duration_since(run.started_at)).max().unwrap_or_default();
    let hangs = age > usual * 2 && held_up >= if age < LONG_RUN { 2 } else { 1 };
    hangs.then(|| format!("the run of {} has not ended, so later runs do not start", format_time(run.started_at)))
}

fn explain_lost_runs(schedule: &JobSchedule) -> Option<String> {
    for (result, what) in [
        (ScheduledRunResult::Replaced, "were replaced before they had ended"),
        (ScheduledRunResult::Missed, "were missed, because the swarm had no leader"),
    ] {
        let since_outcome = schedule.runs.iter().rev().take_while(|run| !has_outcome(run));
        let count = since_outcome.filter(|run| run.result == result).count();
        if count >= LOST_RUNS_MIN {
            return Some(format!("its last {count} runs {what}"));
        }
    }
    None
}

/// Observes a job without a schedule.
pub(super) fn observe_job(service: &Service, tasks: &[Arc<Task>], is_crashing: bool, found: &mut Observation) {
    let iteration = service.job_status.as_ref().map(|status| status.iteration);
    let current = || tasks.iter().filter(|task| task.job_iteration == iteration);
    let is_unfinished = current().any(|task| !task.status.state.is_terminal());
    let is_made_up_for = |failed: &Task| {
        let is_same = |task: &Task| task.slot == failed.slot && (failed.slot != 0 || task.node_id == failed.node_id);
        current().any(|task| task.status.state == TaskState::Complete && is_same(task))
    };
    let failed = current().filter(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected));
    match failed.filter(|task| !is_made_up_for(task)).max_by_key(|task| task.ended_at) {
        Some(task) if is_crashing || !is_unfinished => {
            let command = format!("skep service logs {}", service.spec.name);
            found.add(Alert::new(
                AlertKind::JobFailed,
                subject(service),
                "has failed",
                task.status.err.clone(),
                command,
            ));
        }
        _ if is_unfinished => found.leave_undecided(AlertKind::JobFailed, &subject(service)),
        _ => {}
    }
}
