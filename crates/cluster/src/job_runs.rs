//! Starts and records the runs of a scheduled job, whether triggered by its schedule or by a user.

use skep_model::Timestamp;
use skep_model::schedule::{Overlap, Run, RunResult, Schedule};
use skep_model::service::Service;

/// Number of runs kept in a job's history.
const RUNS_MAX: usize = 20;

/// Starts the run that is due at `due`. If a run is in progress, applies the job's overlap policy.
pub(crate) fn trigger_run(service: &mut Service, due: Timestamp, now: Timestamp) {
    let (Some(schedule), Some(job)) = (&mut service.schedule, &mut service.job_status) else { return };
    if let Some(running) = schedule.runs.iter_mut().find(|run| run.result == RunResult::Running) {
        match schedule.overlap {
            Overlap::Queue if !schedule.queued.is_set() => {
                schedule.queued = due;
                return;
            }
            Overlap::Skip | Overlap::Queue => return record_run(schedule, unstarted_run(due, RunResult::Skipped)),
            Overlap::Replace => (running.result, running.ended_at) = (RunResult::Replaced, now),
        }
    }
    job.iteration += 1;
    job.last_execution = now;
    record_run(
        schedule,
        Run { number: job.iteration, due, started_at: now, result: RunResult::Running, ..Run::default() },
    );
    service.restarts.clear();
}

pub(crate) fn unstarted_run(due: Timestamp, result: RunResult) -> Run {
    Run { due, result, ..Run::default() }
}

pub(crate) fn record_run(schedule: &mut Schedule, run: Run) {
    schedule.runs.push(run);
    if schedule.runs.len() > RUNS_MAX
        && let Some(oldest) = schedule.runs.iter().position(|run| run.result != RunResult::Running)
    {
        schedule.runs.remove(oldest);
    }
}
