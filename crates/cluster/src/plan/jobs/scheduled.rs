//! Scheduled jobs: starts the runs that are due and records their results.
//!
//! A run's tasks are planned only after the write that begins it is stored, so that no scheduled time runs twice.

use super::runs;
use crate::cron_schedule::CronSchedule;
use crate::job_runs::{
    LEFT_NODE_ERROR, SCALED_TO_ZERO_ERROR, SHUTDOWN_ERROR, append_to_run_history, is_scaled_to_zero,
    record_of_run_without_tasks, trigger_job_run,
};
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    completed_in_current_iteration, current_job_iteration, task_age_sort_key, tasks_by_slot,
};
use skep_model::Timestamp;
use skep_model::job_schedule::{JobSchedule, ScheduledRunResult};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

/// A scheduled run that is overdue by more than this counts as missed. The limit is longer than a leader change, so
/// that a leader change causes no missed runs.
const LATE_MAX: Duration = Duration::from_secs(60);
/// If the stored time of a job's run is further in the future than this, it is assumed to have been written by a leader
/// whose clock was wrong.
const AHEAD_MAX: Duration = Duration::from_secs(24 * 3600);

/// Plans the tasks of a scheduled job's current run, if a run is in progress.
pub(crate) fn reconcile_scheduled_job(draft: &mut DraftPlan<'_>, service: &Arc<Service>, schedule: &JobSchedule) {
    if schedule.current_run().is_some() {
        let progress = runs::reconcile_job(draft, service);
        if !progress.is_active {
            finish_job_run(draft, service, progress.is_complete && !is_scaled_to_zero(service));
        }
    }
}

/// Starts a scheduled job's run if one is due, and returns whether a run was started.
///
/// The run's tasks must not be created until the next plan. Otherwise the tasks could be stored while the write that
/// advances the schedule fails with a version conflict, and the job would run twice.
pub(crate) fn start_due_run(draft: &mut DraftPlan<'_>, service: &Service, schedule: &JobSchedule) -> bool {
    let now = draft.now;
    let id = service.id.as_str();
    let timetable = || CronSchedule::parse(&schedule.pattern, &schedule.zone).ok();
    let after =
        |at: Timestamp| timetable().and_then(|timetable| timetable.next_run_after(at)).unwrap_or(Timestamp::NEVER);
    if schedule.queued.is_set() && schedule.current_run().is_none() {
        draft.edit_service(id, |service| {
            service.schedule.iter_mut().for_each(|schedule| schedule.queued = Timestamp::NEVER);
            trigger_job_run(service, schedule.queued, now);
        });
    } else if schedule.next.is_set() && schedule.next <= now {
        let recent = after(Timestamp(now.0 - LATE_MAX.as_nanos() as i64)).max(schedule.next);
        let is_missed = now.duration_since(schedule.next) > LATE_MAX && !(schedule.next < recent && recent <= now);
        draft.edit_service(id, |service| {
            let Some(changed) = &mut service.schedule else { return };
            changed.next = after(now);
            match (is_missed, changed.skips_missed) {
                (true, true) => append_to_run_history(
                    changed,
                    record_of_run_without_tasks(schedule.next, ScheduledRunResult::Missed),
                ),
                (true, false) => trigger_job_run(service, schedule.next, now),
                (false, _) => trigger_job_run(service, recent.min(now), now),
            }
        });
    } else if schedule.runs.last().is_some_and(|last| last.due.duration_since(now) > AHEAD_MAX) {
        draft.edit_service(id, |service| service.schedule.iter_mut().for_each(|schedule| schedule.next = after(now)));
    }
    let Some(changed) = draft.store.service(id).cloned() else { return false };
    if let Some(next) = changed.schedule.as_ref().map(|schedule| schedule.next).filter(|next| next.is_set()) {
        draft.schedule_replan(next);
        if !is_scaled_to_zero(service) {
            let name = &service.spec.name;
            draft.record_wait_reason(|| format!("service {name}: the next run is at {}", next.to_rfc3339()));
        }
    }
    current_job_iteration(&changed) != current_job_iteration(service)
}

fn finish_job_run(draft: &mut DraftPlan<'_>, service: &Service, is_complete: bool) {
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    // Only the final task of each slot counts: a failed attempt that was retried says nothing about the run.
    let tasks = slots.values().filter_map(|slot| {
        slot.iter().find(|task| completed_in_current_iteration(service, task)).or_else(|| slot.last())
    });
    let tasks = tasks.filter(|task| task.job_iteration == current_job_iteration(service));
    let explains = |task: &Task| (task.status.state == TaskState::Complete) == is_complete;
    let last =
        tasks.max_by(|a, b| (explains(a), task_age_sort_key(a)).cmp(&(explains(b), task_age_sort_key(b)))).cloned();
    let now = draft.now;
    let error_of_counts = explain_zero_count(service).filter(|_| !is_complete);
    draft.edit_service(service.id.as_str(), |service| {
        let mut runs = service.schedule.iter_mut().flat_map(|schedule| &mut schedule.runs);
        let Some(run) = runs.find(|run| run.result == ScheduledRunResult::Running) else { return };
        run.ended_at = now;
        run.result = if is_complete { ScheduledRunResult::Complete } else { ScheduledRunResult::Failed };
        let Some(task) = last else {
            run.error = if is_complete { String::new() } else { error_of_counts.unwrap_or("no node suits").into() };
            return;
        };
        let has_ended = task.status.state.is_terminal();
        run.exit_code = task.status.container.as_ref().filter(|_| has_ended).map(|container| container.exit_code);
        run.error = if let Some(error) = error_of_counts {
            error.into()
        } else if !has_ended {
            LEFT_NODE_ERROR.into()
        } else if task.status.state == TaskState::Shutdown && task.status.err.is_empty() {
            SHUTDOWN_ERROR.into()
        } else {
            task.status.err.clone()
        };
        run.task = task.id.clone();
        run.node = task.node_id.clone();
    });
}

/// Names the count of a job that lets none of its tasks start.
fn explain_zero_count(service: &Service) -> Option<&'static str> {
    match service.spec.mode {
        _ if is_scaled_to_zero(service) => Some(SCALED_TO_ZERO_ERROR),
        ServiceMode::ReplicatedJob { max_concurrent: 0, .. } => {
            Some("the job allows 0 tasks at a time: raise that with skep service update --max-concurrent")
        }
        _ => None,
    }
}
