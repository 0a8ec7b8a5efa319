//! Starts and records the runs of a scheduled job, whether triggered by its schedule or by a user.

use skep_model::Timestamp;
use skep_model::job_schedule::{JobSchedule, RunOverlapPolicy, ScheduledRun, ScheduledRunResult};
use skep_model::service::{Service, ServiceMode};

/// Number of runs kept in a job's history.
const RUNS_MAX: usize = 20;
/// The errors of runs that did not fail by themselves.
pub(crate) const SHUTDOWN_ERROR: &str = "its node was shut down or drained";
pub(crate) const LEFT_NODE_ERROR: &str = "the task had to leave its node";
pub(crate) const SCALED_TO_ZERO_ERROR: &str = "the job was scaled to 0";

/// Starts the run that is due at `due`. If a run is in progress, applies the job's overlap policy.
pub(crate) fn trigger_job_run(service: &mut Service, due: Timestamp, now: Timestamp) {
    let is_paused = is_scaled_to_zero(service);
    let (Some(schedule), Some(job)) = (&mut service.schedule, &mut service.job_status) else { return };
    if is_paused {
        // One entry stands for the whole pause, so that the earlier runs stay listed.
        schedule.runs.pop_if(|last| last.result == ScheduledRunResult::Skipped && last.error == SCALED_TO_ZERO_ERROR);
        let skipped = record_of_run_without_tasks(due, ScheduledRunResult::Skipped);
        return append_to_run_history(schedule, ScheduledRun { error: SCALED_TO_ZERO_ERROR.into(), ..skipped });
    }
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

/// Whether a job needs no task to complete. A run would do none of its work, so it must not count as complete.
pub(crate) fn is_scaled_to_zero(service: &Service) -> bool {
    matches!(service.spec.mode, ServiceMode::ReplicatedJob { total_completions: 0, .. })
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
