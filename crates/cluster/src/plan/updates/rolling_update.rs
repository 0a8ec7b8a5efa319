//! Rolling updates, which replace outdated tasks a few slots at a time. All progress is derived from the tasks, so a
//! new leader continues where the previous one stopped.

use super::before_the_move::{move_volumes_first, resume_previous_spec};
use super::progress::{
    UpdateProgress, compute_update_progress, effective_update_config, monitoring_period, task_kept_during_replacement,
};
use super::request_hold;
use super::room::{RoomCheck, select_tasks_that_trade_room};
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, apply_restart_delay_and_history, create_updated_task,
    earliest_retry_time, evaluate_restart_policy, has_exited_on_its_own, is_task_up_to_date, is_update_in_progress,
    is_waiting_for_room, must_replacement_listen, new_task, record_restart, slot_key_of_task, tasks_by_slot,
};
use crate::plan::volumes::VolumeMoveRequestOutcome;
use skep_model::Timestamp;
use skep_model::id::TaskId;
use skep_model::service::{FailureAction, Service, UpdateConfig, UpdateOrder, UpdateState, UpdateStatus};
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bounds the work of one plan for an update that has no room.
const SLOTS_WITHOUT_ROOM_MAX: usize = 50;

pub(crate) fn reconcile_rolling_update(draft: &mut DraftPlan<'_>, service: &Arc<Service>) {
    let mut slots = tasks_by_slot(&draft.store, service.id.as_str());
    if request_hold::has_failed_by_requests(service) {
        request_hold::withdraw_new_tasks(draft, service, &slots);
        slots = tasks_by_slot(&draft.store, service.id.as_str());
    }
    if is_update_in_progress(service) && resume_previous_spec(draft, service, &slots) {
        slots = tasks_by_slot(&draft.store, service.id.as_str());
    }
    let is_held = request_hold::reconcile_hold(draft, service, &slots);
    let held_slots = if is_held { request_hold::held_slots(&draft.store, service, &slots) } else { Vec::new() };
    let changes = draft.change_count();
    finish_start_first_replacements(draft, service, &slots, &held_slots);
    if draft.change_count() != changes {
        // A task that was just stopped must not make its slot outdated, or the slot's healthy task would be replaced.
        slots = tasks_by_slot(&draft.store, service.id.as_str());
    }
    let state = service.update_status.as_ref().map(|status| status.state);
    let config = effective_update_config(service);
    let progress = compute_update_progress(draft, service, &slots, &config);
    let stored = draft.store_before_plan().service(service.id.as_str());
    let is_state_stored = stored.and_then(|stored| Some(stored.update_status.as_ref()?.state)) == state;
    match state {
        // The write that begins the update can lose a version conflict. If the old tasks were stopped all the same, no
        // update would be left to begin, and nothing would roll back.
        Some(UpdateState::Updating) if !is_state_stored => {}
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => {
            advance_update(draft, service, &config, &progress, is_held)
        }
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            let outdated = progress.outdated.len();
            draft.record_wait_reason(|| {
                format!("service {}: update is paused, {outdated} slots are outdated", service.spec.name)
            });
        }
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => {
            if !progress.outdated.is_empty() || (state.is_none() && has_restarted_outdated_task(draft, service)) {
                set_update_status(draft, service, UpdateState::Updating, "update in progress");
            } else {
                retry_start_first_replacements(draft, service, &config, &progress);
            }
        }
    }
}

/// Completes start-first replacements: stops a slot's old tasks once its new task is running, unless it is held.
fn finish_start_first_replacements(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    slots: &BTreeMap<SlotKey, SlotTasks>,
    held_slots: &[&SlotKey],
) {
    let is_stop_first = effective_update_config(service).order == UpdateOrder::StopFirst;
    for (key, slot) in slots {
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
        if survivor.status.state == TaskState::Running && !held_slots.contains(&key) {
            old.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
        }
        // A start-first replacement may wait for the room of its old task, which only a stop-first one frees.
        let is_waiting =
            survivor.status.state < TaskState::Assigned && survivor.replaces.is_none() && survivor.beside.is_none();
        if is_stop_first && is_waiting && old.iter().any(|task| runs(&task)) {
            draft.advance_desired_state(survivor.id.as_str(), TaskState::Shutdown);
        }
        // Spare a task that is meant to replace the one being kept.
        let is_successor = |task: &&&Arc<Task>| task.beside.as_ref() == Some(&survivor.id);
        for task in new.iter().filter(|task| task.id != survivor.id && !is_successor(task)) {
            draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
        }
    }
}

/// Stops those tasks of one replica that are being replaced. An earlier plan should have stopped them already, but its
/// write can have failed with a version conflict.
fn stop_replaced_tasks(draft: &mut DraftPlan<'_>, slot: &SlotTasks) {
    let is_stranded = |id: &TaskId| slot.iter().any(|task| task.id == *id && task.is_stranded());
    let replaced = active_tasks(slot).filter_map(|task| task.replaces.clone()).filter(|id| !is_stranded(id));
    // Stop a task once its replacement runs, regardless of their specs.
    let running = active_tasks(slot).filter(|task| task.status.state == TaskState::Running);
    let relieved = running.filter_map(|task| task.beside.clone());
    for old in replaced.chain(relieved).collect::<Vec<_>>() {
        draft.advance_desired_state(old.as_str(), TaskState::Shutdown);
    }
}

/// Whether a task with an outdated spec had exited and was due for a restart when this plan began. The restarted task
/// gets the current spec, so the restart counts as the start of a rolling update even if no outdated task remains
/// afterwards.
fn has_restarted_outdated_task(draft: &DraftPlan<'_>, service: &Service) -> bool {
    let store = draft.store_before_plan();
    store.tasks_of_service(service.id.as_str()).any(|task| {
        task.planned_state() <= TaskState::Running
            && has_exited_on_its_own(task)
            && !is_task_up_to_date(store, service, task)
    })
}

fn advance_update(
    draft: &mut DraftPlan<'_>,
    service: &Arc<Service>,
    config: &UpdateConfig,
    progress: &UpdateProgress<'_>,
    is_held: bool,
) {
    if let Some(cause) = cause_of_failure(service, config, progress)
        && apply_failure_action(draft, service, config, &cause)
    {
        return;
    }
    // The next update may be the fix of this one, which must then not spread.
    let is_rollback = service.update_status.as_ref().is_some_and(|it| it.state == UpdateState::RollbackStarted);
    if service.waiting_update().is_some() && !is_rollback && !progress.outdated.is_empty() {
        return draft.record_wait_reason(|| format!("service {}: its next update awaits an image", service.spec.name));
    }
    retry_start_first_replacements(draft, service, config, progress);
    let parallelism =
        if config.parallelism == 0 { usize::MAX } else { usize::try_from(config.parallelism).unwrap_or(usize::MAX) };
    let mut free = parallelism.saturating_sub(progress.busy);
    let mut obstacle = None;
    let mut room = RoomCheck::default();
    let mut cramped = Vec::new();
    for (key, slot) in &progress.outdated {
        if free == 0 || cramped.len() == SLOTS_WITHOUT_ROOM_MAX {
            break;
        }
        let running = active_tasks(slot).find(|task| task.status.state == TaskState::Running);
        let present = running.or_else(|| active_tasks(slot).next_back());
        match present.and_then(|task| Some((task, move_volumes_first(draft, service, task)?))) {
            Some((task, VolumeMoveRequestOutcome::Moving(to))) => {
                free -= 1;
                obstacle = Some(format!("the volumes of {} are being copied to node {to}", task.slot_name()));
                continue;
            }
            Some((task, VolumeMoveRequestOutcome::Blocked(reason))) => {
                obstacle = Some(format!("the volumes of {} cannot move: {reason}", task.slot_name()));
                continue;
            }
            None => {}
        }
        // Others go on while a slot waits for its next attempt.
        let failed = last_failed_replacement(service, slot);
        if let Some(at) = failed.and_then(|failed| earliest_retry_time(service, failed, draft.now)) {
            draft.schedule_replan(at);
            continue;
        }
        let is_about_to_run = |task: &&Arc<Task>| {
            task.status.state >= TaskState::Assigned || task.replaces.is_some() || is_waiting_for_room(service)
        };
        let kept = running.or_else(|| active_tasks(slot).next_back().filter(is_about_to_run));
        if let Some(task) = kept.filter(|_| task_kept_during_replacement(service, slot, config).is_none())
            && let Some(reason) = room.find_obstacle(&draft.store, service, task)
        {
            cramped.push((Arc::clone(task), reason));
            continue;
        }
        free -= 1;
        replace_slot_task(draft, service, config, key, slot);
    }
    cramped.truncate(free);
    obstacle = cramped.first().map(|(_, reason)| reason.clone()).or(obstacle);
    draft.tasks_without_room.extend(cramped.into_iter().map(|(task, _)| task));
    set_update_blocked_reason(draft, service, obstacle);
    let outdated = progress.outdated.len();
    let busy = progress.busy;
    if outdated > 0 {
        progress.free_at.into_iter().for_each(|at| draft.schedule_replan(at));
        draft.record_wait_reason(|| format!("service {}: {outdated} slots to update, {busy} busy", service.spec.name));
    } else if progress.unsettled == 0 && !is_held {
        complete_update(draft, service, config, progress.last_done);
    }
}

/// Replaces the tasks whose updates wait only for each other's room. Runs after all services have been examined.
pub(crate) fn replace_tasks_that_trade_room(draft: &mut DraftPlan<'_>) {
    let waiting = std::mem::take(&mut draft.tasks_without_room);
    for old in select_tasks_that_trade_room(&draft.store, waiting) {
        let Some(service) = draft.store.service(old.service_id.as_str()).cloned() else { continue };
        let key = slot_key_of_task(&old);
        let slot = tasks_by_slot(&draft.store, service.id.as_str()).remove(&key).unwrap_or_default();
        replace_slot_task(draft, &service, &effective_update_config(&service), &key, &slot);
    }
}

/// Restarts the failed start-first replacements as the restart policy prescribes. Like any restart, this is independent
/// of the update's parallelism, and continues after the update has completed.
fn retry_start_first_replacements(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    config: &UpdateConfig,
    progress: &UpdateProgress<'_>,
) {
    for (key, slot) in &progress.awaiting_retry {
        let Some(failed) = last_failed_replacement(service, slot) else { continue };
        let Some(running) = task_kept_during_replacement(service, slot, config) else { continue };
        match evaluate_restart_policy(service, key, failed, draft.now) {
            SlotRestartDecision::Fill => {
                if begin_start_first_replacement(draft, service, key, slot, running) {
                    record_restart(draft, service, key);
                }
            }
            SlotRestartDecision::Held { until } => draft.schedule_replan(until),
            SlotRestartDecision::Finished { until } => until.into_iter().for_each(|at| draft.schedule_replan(at)),
        }
    }
}

/// Writes the reason why a rolling update is waiting into the service's update status, because the user would not see
/// it in any task's status.
fn set_update_blocked_reason(draft: &mut DraftPlan<'_>, service: &Service, obstacle: Option<String>) {
    const WAITS: &str = "update waits: ";
    let Some(status) = &service.update_status else { return };
    let before = status.message.split_once(WAITS).map(|(before, _)| before.trim_end_matches("; "));
    let message = match (obstacle, before) {
        // The message of a rollback says why it began.
        (Some(obstacle), _) if status.state == UpdateState::RollbackStarted => {
            format!("{}; {WAITS}{obstacle}", before.unwrap_or(&status.message))
        }
        (Some(obstacle), _) => format!("{WAITS}{obstacle}"),
        (None, Some("")) => "update in progress".to_owned(),
        (None, Some(before)) => before.to_owned(),
        (None, None) => return,
    };
    draft.edit_service(service.id.as_str(), |service| {
        service.update_status.iter_mut().for_each(|status| status.message.clone_from(&message));
    });
}

/// Returns the end of the status message if the update has failed.
fn cause_of_failure(service: &Service, config: &UpdateConfig, progress: &UpdateProgress<'_>) -> Option<String> {
    if request_hold::has_failed_by_requests(service) {
        return Some("because the new tasks failed more requests than the old ones".to_owned());
    }
    let failed = task_triggering_failure_action(config, progress)?;
    Some(format!("due to failure or early termination of task {}", failed.id))
}

fn task_triggering_failure_action<'a>(config: &UpdateConfig, progress: &UpdateProgress<'a>) -> Option<&'a Task> {
    let ratio = progress.failed.len() as f32 / progress.total.max(1) as f32;
    progress
        .failed
        .iter()
        .max_by_key(|task| (task.ended_at, &task.id))
        .copied()
        .filter(|_| ratio > config.max_failure_ratio)
}

/// Applies the update's failure action, and returns whether the update stops.
fn apply_failure_action(draft: &mut DraftPlan<'_>, service: &Service, config: &UpdateConfig, cause: &str) -> bool {
    let rolling_back = service.update_status.as_ref().is_some_and(|s| s.state == UpdateState::RollbackStarted);
    match config.failure_action {
        FailureAction::Continue => false,
        // A rollback is never rolled back.
        FailureAction::Rollback if !rolling_back && service.previous_spec.is_some() => {
            draft.add_action_to_report(|| format!("service {}: update rolled back {cause}", service.spec.name));
            let present = draft.store.service(service.id.as_str()).map_or(service, |present| &**present);
            let restored = crate::rollback::roll_back_failed_update(&draft.store, present, draft.now);
            draft.edit_service(service.id.as_str(), |service| *service = restored);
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
    if let Some(running) = task_kept_during_replacement(service, slot, config) {
        begin_start_first_replacement(draft, service, key, slot, running);
        return;
    }
    let old: Vec<&Arc<Task>> = active_tasks(slot).collect();
    old.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
    create_updated_task(draft, service, key, old.last().map(|task| &***task));
}

/// Creates a replica's new task in a `start-first` update, while its old task, `running`, keeps running. If an earlier
/// new task failed, this one waits for the restart delay. Returns whether the task was created.
fn begin_start_first_replacement(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    key: &SlotKey,
    slot: &SlotTasks,
    running: &Task,
) -> bool {
    let surplus = active_tasks(slot).filter(|task| task.id != running.id);
    surplus.for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
    // At most two tasks may run in a slot, so wait until the stop of the others is committed.
    let stored = slot.iter().filter_map(|task| draft.original_task(task.id.as_str()));
    if stored.filter(|task| task.is_active()).count() != 1 {
        return false;
    }
    draft.require_task_unchanged(&running.id);
    let mut task = new_task(draft, service, key);
    task.must_listen |= must_replacement_listen(&draft.store, service, running);
    if let Some(failed) = last_failed_replacement(service, slot) {
        apply_restart_delay_and_history(draft, service, &mut task, failed);
    }
    draft.add_action_to_report(|| format!("service {}: new task {} beside the old one", service.spec.name, task.id));
    draft.put_task(task);
    true
}

/// Returns the replica's most recent task that has the current spec and exited on its own. In a `start-first` update,
/// that is the last failed attempt to replace the old task.
fn last_failed_replacement<'a>(service: &Service, slot: &'a SlotTasks) -> Option<&'a Task> {
    let failed = |task: &&Arc<Task>| task.spec_version == service.spec_version && has_exited_on_its_own(task);
    slot.iter().rev().find(failed).map(Arc::as_ref)
}

/// Marks a rolling update as completed once its monitoring period has passed. All replicas must already have been
/// replaced.
fn complete_update(draft: &mut DraftPlan<'_>, service: &Service, config: &UpdateConfig, last_done: Timestamp) {
    let over_at = if last_done.is_set() { last_done.saturating_add(monitoring_period(config)) } else { draft.now };
    if over_at > draft.now {
        draft.schedule_replan(over_at);
        draft.record_wait_reason(|| {
            format!("service {}: update is watched until {}", service.spec.name, over_at.to_rfc3339())
        });
        return;
    }
    if service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::RollbackStarted) {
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
        if begins {
            request_hold::tie_watch_to_update(service, state, now);
        }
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
