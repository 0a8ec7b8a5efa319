//! Derives the progress of a rolling update from a service's tasks. The reaper keeps the stopped tasks that this needs;
//! see `reaper::required_history`.

use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, decide_slot_restart, has_exited_on_its_own,
    is_eligible_for_global_task, is_returning, is_task_up_to_date,
};
use crate::volumes;
use skep_model::Timestamp;
use skep_model::id::TaskId;
use skep_model::node::Availability;
use skep_model::service::{RestartCondition, Service, UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The progress of an update across a service's slots.
#[derive(Default)]
pub(super) struct UpdateProgress<'a> {
    /// Number of slots that take part in the update, which is the denominator of the failure ratio.
    pub(crate) total: usize,
    /// Slots whose tasks still have to be replaced.
    pub(crate) outdated: Vec<(&'a SlotKey, &'a SlotTasks)>,
    /// Slots whose old task still runs because its start-first replacement failed. They count as updated.
    pub(super) awaiting_retry: Vec<(&'a SlotKey, &'a SlotTasks)>,
    /// Number of slots that are being replaced or are still within the update delay.
    pub(super) busy: usize,
    /// The earliest time at which the update delay after one of the replaced replicas ends.
    pub(super) free_at: Option<Timestamp>,
    /// When the update last finished with a replica. A replica is finished when the first task that the update created
    /// for it starts running or exits.
    pub(super) last_done: Timestamp,
    /// For each slot in which a new task failed, the first such task.
    pub(crate) failed: Vec<&'a Task>,
    /// Number of slots whose new task has neither started running nor failed yet.
    pub(super) unsettled: usize,
}

pub(super) fn compute_update_progress<'a>(
    draft: &DraftPlan<'_>,
    service: &Service,
    slots: &'a BTreeMap<SlotKey, SlotTasks>,
    config: &UpdateConfig,
) -> UpdateProgress<'a> {
    let mut progress = UpdateProgress::default();
    let is_old = |task: &Task| task.spec_version != service.spec_version;
    for (key, slot) in slots {
        let failed = first_failed_task(service, slot, config);
        progress.failed.extend(failed);
        let replacements = || slot_tasks_in_current_update(service, slot).filter(|task| task.is_active());
        let replacing = replacements().next().is_some();
        let has_old_task = is_slot_updatable(draft, service, key) && is_slot_outdated(draft, service, key, slot);
        // If its retries kept a failed slot busy, the update would never reach the other slots or its failure ratio.
        let is_retried = has_old_task && has_failed_start_first_replacement(service, slot, config);
        let outdated = has_old_task && !is_retried;
        // An attempt to replace an old task, start-first or stop-first, is unsettled until it runs.
        let was_old = |id: &TaskId| slot.iter().any(|other| other.id == *id && is_old(other));
        let takes_over = |task: &Task| !task.running_at.is_set() && task.replaces.as_ref().is_some_and(was_old);
        let unsettled = (outdated && replacing) || replacements().any(takes_over);
        let settled = first_started_or_exited_task(service, slot).and_then(started_or_exited_at).filter(|_| !unsettled);
        let mut takes_part = outdated || settled.is_some();
        match settled {
            Some(at) => {
                progress.last_done = progress.last_done.max(at);
                let free_at = at.saturating_add(config.delay);
                if free_at > draft.now {
                    progress.busy += 1;
                    progress.free_at = Some(progress.free_at.map_or(free_at, |other| other.min(free_at)));
                }
            }
            // A task that replaces nothing does not block other slots, nor does the update wait for a node that it may
            // never get.
            None if replacing => {
                let is_predecessor = |task: &Task| is_old(task) || !task.is_active();
                let replaced = slot.iter().any(|task| is_predecessor(task) && task.desired_state != TaskState::Remove);
                let has_node = replacements().any(|task| task.status.state >= TaskState::Assigned);
                progress.busy += usize::from(replaced);
                progress.unsettled += usize::from(replaced || has_node);
                takes_part |= replaced || has_node;
            }
            None => {}
        }
        // An outdated task whose node is back is about to be the slot's active one again, and must still be replaced.
        let is_old_task_returning = slot
            .iter()
            .any(|task| is_returning(&draft.store, task) && !is_task_up_to_date(&draft.store, service, task));
        progress.unsettled += usize::from(is_old_task_returning && !replacing);
        progress.total += usize::from(takes_part);
        if outdated && !replacing {
            progress.outdated.push((key, slot));
        } else if is_retried && !replacing {
            progress.awaiting_retry.push((key, slot));
        }
    }
    progress
}

/// Returns the settings of the service's current or most recent update or rollback.
pub(crate) fn effective_update_config(service: &Service) -> UpdateConfig {
    let config = match service.update_status.as_ref().map(|status| status.state) {
        Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted) => {
            &service.spec.rollback
        }
        Some(UpdateState::Updating | UpdateState::Paused | UpdateState::Completed) | None => &service.spec.update,
    };
    config.clone().unwrap_or_default()
}

/// Returns for how long after a new task's start its exit counts as a failure of the update. As in Docker Swarm, the
/// period is extended to cover the update delay. Otherwise a crash during that delay would be ignored, and the update
/// would go on to the next replica.
pub(super) fn monitoring_period(config: &UpdateConfig) -> Duration {
    config.monitor.max(config.delay)
}

/// Among the tasks that the update created for one replica, returns the first that exited either before it was running
/// or within the monitoring period.
pub(crate) fn first_failed_task<'a>(service: &Service, slot: &'a SlotTasks, config: &UpdateConfig) -> Option<&'a Task> {
    slot_tasks_in_current_update(service, slot).find(|task| {
        has_exited_on_its_own(task)
            && !(task.status.state == TaskState::Complete && may_complete(service, slot))
            && (!task.running_at.is_set() || task.ended_at.duration_since(task.running_at) <= monitoring_period(config))
    })
}

/// Whether exit code 0 is a success of the update. It is for a service of a compose file that runs to its end, such as
/// one that seeds a database, but not if the update has replaced a task that kept running.
fn may_complete(service: &Service, slot: &SlotTasks) -> bool {
    is_done_on_success(service) && last_run_before_update(service, slot).is_none_or(has_exited_on_its_own)
}

fn is_done_on_success(service: &Service) -> bool {
    service.spec.task.restart.condition == RestartCondition::OnFailure
        && service.spec.labels.contains_key(skep_settings::COMPOSE_READING_LABEL)
}

/// Returns the task by which [`may_complete`] decides, if it applies to the service.
pub(crate) fn last_run_before_update<'a>(service: &Service, slot: &'a SlotTasks) -> Option<&'a Task> {
    if !is_done_on_success(service) {
        return None;
    }
    let mut old = slot.iter().map(Arc::as_ref).filter(|task| task.spec_version != service.spec_version);
    old.rfind(|task| started_or_exited_at(task).is_some())
}

/// Among the tasks that a rolling update created for one replica, returns the first that started running or exited. The
/// update delay is counted from that moment.
pub(crate) fn first_started_or_exited_task<'a>(service: &Service, slot: &'a SlotTasks) -> Option<&'a Task> {
    let settled =
        slot_tasks_in_current_update(service, slot).filter_map(|task| Some((started_or_exited_at(task)?, task)));
    settled.min_by_key(|(at, _)| *at).map(|(_, task)| task)
}

/// Iterates over one replica's tasks that have the service's current spec. Tasks that ended before the update began are
/// left out, so that a resumed update retries replicas that failed earlier.
fn slot_tasks_in_current_update<'a>(
    service: &Service,
    slot: &'a SlotTasks,
) -> impl Iterator<Item = &'a Task> + use<'a> {
    let began_at = service.update_status.as_ref().map(|status| status.started_at);
    let spec_version = service.spec_version;
    slot.iter().map(Arc::as_ref).filter(move |task| {
        let ended_before = task.status.state.is_terminal() && began_at.is_none_or(|at| task.ended_at < at);
        task.spec_version == spec_version && task.desired_state != TaskState::Remove && !ended_before
    })
}

fn has_failed_start_first_replacement(service: &Service, slot: &SlotTasks, config: &UpdateConfig) -> bool {
    task_kept_during_replacement(service, slot, config).is_some()
        && slot_tasks_in_current_update(service, slot).any(has_exited_on_its_own)
}

/// Returns the task that keeps running while its replacement starts, or `None` if the slot is updated stop-first.
pub(super) fn task_kept_during_replacement<'a>(
    service: &Service,
    slot: &'a SlotTasks,
    config: &UpdateConfig,
) -> Option<&'a Arc<Task>> {
    let running = active_tasks(slot).rev().find(|task| task.status.state == TaskState::Running);
    running.filter(|task| config.order == UpdateOrder::StartFirst && !volumes::must_update_stop_first(service, task))
}

/// Whether a slot takes part in the update. A global service's slot is skipped while its node is not active or not
/// eligible.
fn is_slot_updatable(draft: &DraftPlan<'_>, service: &Service, key: &SlotKey) -> bool {
    let SlotKey::Node(id) = key else { return true };
    let node = draft.store.node(id);
    node.is_some_and(|node| {
        node.spec.availability == Availability::Active && is_eligible_for_global_task(service, node)
    })
}

/// Whether a replica still needs updating: its active task has an old spec, or it has ended for good and its last task
/// has an old spec.
fn is_slot_outdated(draft: &DraftPlan<'_>, service: &Service, key: &SlotKey, slot: &SlotTasks) -> bool {
    let mut present = active_tasks(slot).peekable();
    if present.peek().is_some() {
        return present.any(|task| !is_task_up_to_date(&draft.store, service, task));
    }
    let last = slot.iter().rev().find(|task| task.desired_state != TaskState::Remove);
    let finished = matches!(decide_slot_restart(service, key, slot, draft.now), SlotRestartDecision::Finished { .. });
    finished && last.is_some_and(|last| last.spec_version != service.spec_version && *last.spec != service.spec.task)
}

/// Returns when the task started running or exited, or `None` if it has done neither.
fn started_or_exited_at(task: &Task) -> Option<Timestamp> {
    if task.running_at.is_set() {
        return Some(task.running_at);
    }
    has_exited_on_its_own(task).then_some(task.ended_at)
}
