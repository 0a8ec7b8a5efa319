//! Rolling updates, which replace outdated tasks a few slots at a time. All progress is derived from the tasks, so a
//! new leader continues where the previous one stopped.

use super::draft_plan::DraftPlan;
use super::task_slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, apply_restart_delay, create_task_in_slot,
    decide_slot_restart, earliest_retry_time, has_exited_on_its_own, is_eligible_for_global_task, is_task_up_to_date,
    new_task, tasks_by_slot,
};
use super::volume_affinity::{self, RelocationOutcome};
use crate::volumes;
use skep_model::Timestamp;
use skep_model::id::TaskId;
use skep_model::node::Availability;
use skep_model::service::{FailureAction, Service, UpdateConfig, UpdateOrder, UpdateState, UpdateStatus};
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The progress of an update across a service's slots.
#[derive(Default)]
struct UpdateProgress<'a> {
    /// Slots whose tasks still have to be replaced.
    outdated: Vec<(&'a SlotKey, &'a SlotTasks)>,
    /// Number of slots that are being replaced or are still within the update delay.
    busy: usize,
    /// The earliest time at which a slot's update delay ends.
    free_at: Option<Timestamp>,
    /// Number of slots whose new task has started running or has exited.
    done: usize,
    /// The most recent time at which a slot's new task started running or exited.
    last_done: Timestamp,
    /// For each slot in which a new task failed, the first such task.
    failed: Vec<&'a Task>,
    /// Number of slots whose new task has neither started running nor failed yet.
    unsettled: usize,
}

/// Whether an update or rollback is in progress or paused.
pub(super) fn is_update_in_progress(service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    !matches!(state, None | Some(UpdateState::Completed | UpdateState::RollbackCompleted))
}

pub(super) fn reconcile_rolling_update(draft: &mut DraftPlan<'_>, service: &Arc<Service>) {
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    finish_start_first_replacements(draft, service, &slots);
    let state = service.update_status.as_ref().map(|status| status.state);
    let config = effective_update_config(service, state);
    let progress = compute_update_progress(draft, service, &slots, &config);
    match state {
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => {
            advance_update(draft, service, &config, &progress)
        }
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            let outdated = progress.outdated.len();
            draft.record_wait_reason(|| {
                format!("service {}: update is paused, {outdated} slots are outdated", service.spec.name)
            });
        }
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => {
            if !progress.outdated.is_empty() {
                set_update_status(draft, service, UpdateState::Updating, "update in progress");
            }
        }
    }
}

fn effective_update_config(service: &Service, state: Option<UpdateState>) -> UpdateConfig {
    let rolling_back = matches!(state, Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused));
    let config = if rolling_back { &service.spec.rollback } else { &service.spec.update };
    config.clone().unwrap_or_default()
}

/// Completes start-first replacements: stops a slot's old tasks once its new task is running.
fn finish_start_first_replacements(draft: &mut DraftPlan<'_>, service: &Service, slots: &BTreeMap<SlotKey, SlotTasks>) {
    for slot in slots.values() {
        stop_replaced_tasks(draft, slot);
        let (new, old): (Vec<_>, Vec<_>) =
            active_tasks(slot).partition(|task| is_task_up_to_date(&draft.store, service, task));
        // A lost write can leave two current tasks in a slot; keep the newest.
        let runs = |task: &&&Arc<Task>| task.status.state == TaskState::Running;
        let Some(survivor) = new.iter().rev().find(runs).or_else(|| new.last()).copied() else {
            // The spec changed again mid-update. Of two running outdated tasks, keep the newer.
            old.iter()
                .rev()
                .filter(runs)
                .skip(1)
                .for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
            continue;
        };
        if survivor.status.state == TaskState::Running {
            old.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
        }
        // Spare a task that is meant to replace the one being kept.
        let is_successor = |task: &&&Arc<Task>| task.beside.as_ref() == Some(&survivor.id);
        for task in new.iter().filter(|task| task.id != survivor.id && !is_successor(task)) {
            draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
        }
    }
}

/// Stops a slot's tasks that are being replaced, in case the earlier write that should have stopped them was dropped.
fn stop_replaced_tasks(draft: &mut DraftPlan<'_>, slot: &SlotTasks) {
    let replaced = active_tasks(slot).filter_map(|task| task.replaces.clone());
    // Stop a task once its replacement runs, regardless of their specs.
    let running = active_tasks(slot).filter(|task| task.status.state == TaskState::Running);
    let relieved = running.filter_map(|task| task.beside.clone());
    for old in replaced.chain(relieved).collect::<Vec<_>>() {
        draft.advance_desired_state(old.as_str(), TaskState::Shutdown);
    }
}

fn compute_update_progress<'a>(
    draft: &DraftPlan<'_>,
    service: &Service,
    slots: &'a BTreeMap<SlotKey, SlotTasks>,
    config: &UpdateConfig,
) -> UpdateProgress<'a> {
    let mut progress = UpdateProgress::default();
    // An update that is resumed after a pause retries what failed before.
    let began_at = service.update_status.as_ref().map_or(Timestamp::NEVER, |status| status.started_at);
    let is_past = |task: &Task| has_exited_on_its_own(task) && task.ended_at < began_at;
    let is_old = |task: &Arc<Task>| task.spec_version != service.spec_version;
    for (key, slot) in slots {
        let current: Vec<&Arc<Task>> = slot.iter().filter(|task| !is_old(task) && !is_past(task)).collect();
        if let Some(failed) = current.iter().find(|task| failed_within_monitor_period(task, config.monitor)) {
            progress.failed.push(failed);
        }
        let outdated = is_slot_updatable(draft, service, key) && is_slot_outdated(draft, service, key, slot);
        let replacing = current.iter().any(|task| task.is_active());
        // An attempt to replace an old task, start-first or stop-first, is unsettled until it runs.
        let was_old = |id: &TaskId| slot.iter().any(|other| other.id == *id && is_old(other));
        let takes_over = |task: &&Arc<Task>| {
            task.is_active() && !task.running_at.is_set() && task.replaces.as_ref().is_some_and(was_old)
        };
        let unsettled = (outdated && replacing) || current.iter().any(takes_over);
        let settled = current.iter().filter_map(|task| started_or_exited_at(task)).min().filter(|_| !unsettled);
        match settled {
            Some(at) => {
                progress.done += 1;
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
                let replaced = slot.iter().any(|task| is_old(task) && task.desired_state != TaskState::Remove);
                let has_node = current.iter().any(|task| task.status.state >= TaskState::Assigned);
                progress.busy += usize::from(replaced);
                progress.unsettled += usize::from(replaced || has_node);
            }
            None => {}
        }
        if outdated && !replacing {
            progress.outdated.push((key, slot));
        }
    }
    progress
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

/// Whether a slot has an active task with an old spec, or has finished with an old spec.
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

fn failed_within_monitor_period(task: &Task, monitor: Duration) -> bool {
    has_exited_on_its_own(task)
        && (!task.running_at.is_set() || task.ended_at.duration_since(task.running_at) <= monitor)
}

fn advance_update(
    draft: &mut DraftPlan<'_>,
    service: &Arc<Service>,
    config: &UpdateConfig,
    progress: &UpdateProgress<'_>,
) {
    if let Some(failed) = task_triggering_failure_action(config, progress)
        && apply_failure_action(draft, service, config, failed)
    {
        return;
    }
    let parallelism =
        if config.parallelism == 0 { usize::MAX } else { usize::try_from(config.parallelism).unwrap_or(usize::MAX) };
    let mut free = parallelism.saturating_sub(progress.busy);
    let mut obstacle = None;
    for (key, slot) in &progress.outdated {
        if free == 0 {
            break;
        }
        // A task whose volumes must move first keeps running until the last step of that move stops it.
        let running = active_tasks(slot).find(|task| task.status.state == TaskState::Running);
        match running
            .and_then(|task| Some((task, volume_affinity::move_volumes_for_constraints(draft, service, task)?)))
        {
            Some((task, RelocationOutcome::Moving(to))) => {
                free -= 1;
                obstacle = Some(format!("the volumes of {} are being copied to node {to}", task.slot_name()));
                continue;
            }
            Some((task, RelocationOutcome::Blocked(reason))) => {
                obstacle = Some(format!("the volumes of {} cannot move: {reason}", task.slot_name()));
                continue;
            }
            None => {}
        }
        // Others go on while a slot waits for its next attempt.
        match last_failed_replacement(service, slot).and_then(|failed| earliest_retry_time(service, failed, draft.now))
        {
            Some(at) => draft.schedule_replan(at),
            None => {
                free -= 1;
                replace_slot_task(draft, service, config, key, slot);
            }
        }
    }
    set_update_blocked_reason(draft, service, obstacle);
    let outdated = progress.outdated.len();
    let busy = progress.busy;
    if outdated > 0 {
        progress.free_at.into_iter().for_each(|at| draft.schedule_replan(at));
        draft.record_wait_reason(|| format!("service {}: {outdated} slots to update, {busy} busy", service.spec.name));
    } else if progress.unsettled == 0 {
        complete_update(draft, service, config, progress.last_done);
    }
}

/// Writes the reason why a rolling update is waiting into the service's update status, because the user would not see
/// it in any task's status.
fn set_update_blocked_reason(draft: &mut DraftPlan<'_>, service: &Service, obstacle: Option<String>) {
    const WAITS: &str = "update waits: ";
    let Some(status) = &service.update_status else { return };
    let message = match obstacle {
        Some(obstacle) => format!("{WAITS}{obstacle}"),
        None if status.message.starts_with(WAITS) => "update in progress".to_owned(),
        None => return,
    };
    draft.edit_service(service.id.as_str(), |service| {
        service.update_status.iter_mut().for_each(|status| status.message.clone_from(&message));
    });
}

fn task_triggering_failure_action<'a>(config: &UpdateConfig, progress: &UpdateProgress<'a>) -> Option<&'a Task> {
    let total = (progress.done + progress.unsettled + progress.outdated.len()).max(1);
    let ratio = progress.failed.len() as f32 / total as f32;
    progress
        .failed
        .iter()
        .max_by_key(|task| (task.ended_at, &task.id))
        .copied()
        .filter(|_| ratio > config.max_failure_ratio)
}

/// Applies the update's failure action, and returns whether the update stops.
fn apply_failure_action(draft: &mut DraftPlan<'_>, service: &Service, config: &UpdateConfig, failed: &Task) -> bool {
    let rolling_back = service.update_status.as_ref().is_some_and(|s| s.state == UpdateState::RollbackStarted);
    let cause = format!("due to failure or early termination of task {}", failed.id);
    match config.failure_action {
        FailureAction::Continue => false,
        // A rollback is never rolled back.
        FailureAction::Rollback if !rolling_back && service.previous_spec.is_some() => {
            draft.add_action_to_report(|| format!("service {}: update rolled back {cause}", service.spec.name));
            draft.edit_service(service.id.as_str(), |service| {
                if let Some(previous) = service.previous_spec.take() {
                    service.spec = *previous;
                }
                service.restarts.clear();
            });
            set_update_status(draft, service, UpdateState::RollbackStarted, &format!("update rolled back {cause}"));
            true
        }
        FailureAction::Pause | FailureAction::Rollback => {
            let (state, what) = if rolling_back {
                (UpdateState::RollbackPaused, "rollback paused")
            } else {
                (UpdateState::Paused, "update paused")
            };
            draft.add_action_to_report(|| format!("service {}: {what} {cause}", service.spec.name));
            set_update_status(draft, service, state, &format!("{what} {cause}"));
            true
        }
    }
}

fn replace_slot_task(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    config: &UpdateConfig,
    key: &SlotKey,
    slot: &SlotTasks,
) {
    let old: Vec<&Arc<Task>> = active_tasks(slot).collect();
    let running = old.iter().rev().find(|task| task.status.state == TaskState::Running);
    let running = running.filter(|running| !volumes::must_update_stop_first(service, running));
    if let (UpdateOrder::StartFirst, Some(running)) = (config.order, running) {
        let surplus = old.iter().filter(|task| task.id != running.id);
        surplus.for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
        // At most two tasks may run in a slot, so wait until the stop of the others is committed.
        let stored = slot.iter().filter_map(|task| draft.original_task(task.id.as_str()));
        if stored.filter(|task| task.is_active()).count() == 1 {
            draft.require_task_unchanged(&running.id);
            begin_start_first_replacement(draft, service, key, slot);
        }
        return;
    }
    old.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
    create_task_in_slot(draft, service, key, old.last().map(|task| &***task));
}

/// Starts a slot's new task while the old task keeps running. If an earlier new task failed, this one waits for the
/// restart delay.
fn begin_start_first_replacement(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey, slot: &SlotTasks) {
    let mut task = new_task(draft, service, key);
    if let Some(failed) = last_failed_replacement(service, slot) {
        apply_restart_delay(draft, service, &mut task, failed);
    }
    draft.add_action_to_report(|| format!("service {}: new task {} beside the old one", service.spec.name, task.id));
    draft.put_task(task);
}

/// Returns the slot's last new task that failed while the old one kept running.
fn last_failed_replacement<'a>(service: &Service, slot: &'a SlotTasks) -> Option<&'a Task> {
    let failed = |task: &&Arc<Task>| task.spec_version == service.spec_version && has_exited_on_its_own(task);
    slot.iter().rev().find(failed).map(Arc::as_ref)
}

/// Completes an update whose slots are all replaced, once the monitoring period has passed.
fn complete_update(draft: &mut DraftPlan<'_>, service: &Service, config: &UpdateConfig, last_done: Timestamp) {
    let over_at =
        if last_done.is_set() { last_done.saturating_add(config.monitor.max(config.delay)) } else { draft.now };
    if over_at > draft.now {
        draft.schedule_replan(over_at);
        draft.record_wait_reason(|| {
            format!("service {}: update is watched until {}", service.spec.name, over_at.to_rfc3339())
        });
        return;
    }
    let rolling_back = service.update_status.as_ref().is_some_and(|s| s.state == UpdateState::RollbackStarted);
    if rolling_back {
        set_update_status(draft, service, UpdateState::RollbackCompleted, "rollback completed");
    } else {
        set_update_status(draft, service, UpdateState::Completed, "update completed");
    }
}

fn set_update_status(draft: &mut DraftPlan<'_>, service: &Service, state: UpdateState, message: &str) {
    let now = draft.now;
    let begins = matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
    let ends = matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted);
    draft.edit_service(service.id.as_str(), |service| {
        let before = service.update_status.take().unwrap_or_default();
        service.update_status = Some(UpdateStatus {
            state,
            started_at: if begins { now } else { before.started_at },
            completed_at: if ends { now } else { Timestamp::NEVER },
            message: message.to_owned(),
            unknown: UnknownFields::NONE,
        });
    });
}
