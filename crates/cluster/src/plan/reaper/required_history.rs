//! The stopped tasks that planners still read. The reaper keeps them whatever the task history limit is, so that the
//! limit changes no decision. Their number per slot is small and does not grow with the number of restarts.
//!
//! A planner must not read any other stopped task. Counts of restarts and failures are stored in
//! [`Service::restarts`] and [`Task::earlier_failures`] instead.

use crate::plan::tasks::slots::{SlotTasks, active_tasks, has_exited_on_its_own, task_age_sort_key};
use crate::plan::updates::progress::{
    effective_update_config, first_failed_task, first_started_or_exited_task, last_run_before_update,
};
use skep_model::id::TaskId;
use skep_model::service::{Service, UpdateState};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

/// Lists the tasks of one replica (`slot`) that must not be pruned, because they determine whether and when it is
/// restarted. `history` holds the replica's stopped tasks, oldest first.
///
/// The last stopped task decides whether the replica is restarted, and shows that the replica is not new. The last task
/// that exited on its own sets the restart delay, and `service why` shows its error. Neither is needed once a newer
/// task has run.
pub(super) fn tasks_retained_for_restart_decision<'a>(slot: &'a SlotTasks, history: &'a SlotTasks) -> Vec<&'a TaskId> {
    let has_run = |task: &&Arc<Task>| task.running_at.is_set() || task.status.state == TaskState::Complete;
    let last_run = slot.iter().rfind(has_run).map(|task| task_age_sort_key(task));
    let last = history.last().into_iter().chain(history.iter().rfind(|task| has_exited_on_its_own(task)));
    let last = last.filter(|task| Some(task_age_sort_key(task)) >= last_run).map(|task| &task.id);
    let starting = active_tasks(slot).filter(|task| !task.running_at.is_set());
    last.chain(starting.filter_map(|task| task.replaces.as_ref())).collect()
}

/// Lists the tasks of one replica (`slot`) that must not be pruned during an update or rollback, because they show when
/// the replica was updated and whether its new task failed.
pub(super) fn tasks_retained_for_update_progress<'a>(service: &Service, slot: &'a SlotTasks) -> Vec<&'a TaskId> {
    let state = service.update_status.as_ref().map(|status| status.state);
    if !matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted)) {
        return Vec::new();
    }
    let failed = first_failed_task(service, slot, &effective_update_config(service));
    let before = last_run_before_update(service, slot);
    first_started_or_exited_task(service, slot).into_iter().chain(failed).chain(before).map(|task| &task.id).collect()
}
