//! Starts and records the runs of a scheduled job, whether triggered by its schedule or by a user.

use skep_model::Timestamp;
use skep_model::job_schedule::{JobSchedule, RunOverlapPolicy, ScheduledRun, ScheduledRunResult};
use skep_model::service::Service;

/// Number of runs kept in a job's history.
const RUNS_MAX: usize = 20;
/// The errors of runs that did not fail by themselves.
pub(crate) const SHUTDOWN_ERROR: &str = "its node was shut down or drained";
pub(crate) const LEFT_NODE_ERROR: &str = "the task had to leave its node";

/// Starts the run that is due at `due`. If a run is in progress, applies the job's overlap policy.
pub(crate) fn trigger_job_run(service: &mut Service, due: Timestamp, now: Timestamp) {
    let (Some(schedule), Some(job)) = (&mut service.schedule, &mut service.job_status) else { return };
    if let Some(running) = schedule.runs.iter_mut().find(|run| run.result == ScheduledRunResult::Running) {
        match schedule.overlap {
            RunOverlapPolicy::Queue if !schedule.queued.is_set() => {
                schedule.queued = due;
                return;
            }
            RunOverlapPolicy::Skip | RunOverlapPolicy::Queue => {
                return append_to_run_history(schedule, record_of_run_without_tasks(due, ScheduledRunResult::Skipped));
            }
            RunOverlapPolicy::Replace => (running.result, running.ended_at) = (ScheduledRunResult::Replaced, now),
        }
    }
    job.iteration += 1;
    job.last_execution = now;
    append_to_run_history(
        schedule,
        ScheduledRun {
            number: job.iteration,
            due,
            started_at: now,
            result: ScheduledRunResult::Running,
            ..ScheduledRun::default()
        },
    );
    service.restarts.clear();
}

pub(crate) fn record_of_run_without_tasks(due: Timestamp, result: ScheduledRunResult) -> ScheduledRun {
    ScheduledRun { due, result, ..ScheduledRun::default() }
}

pub(crate) fn append_to_run_history(schedule: &mut JobSchedule, run: ScheduledRun) {
    schedule.runs.push(run);
    if schedule.runs.len() > RUNS_MAX
        && let Some(oldest) = schedule.runs.iter().position(|run| run.result != ScheduledRunResult::Running)
    {
        schedule.runs.remove(oldest);
    }
}
