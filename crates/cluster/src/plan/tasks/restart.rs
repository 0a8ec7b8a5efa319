//! Replaces tasks that exited, according to the restart policy. Replacements are held in the READY state until they may
//! start.

use super::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, completed_in_current_iteration, create_task_in_slot,
    current_job_iteration, desired_state_for_service_mode, evaluate_restart_policy, is_eligible_for_global_task,
    is_slot_filled, is_task_stopping, may_still_be_running, record_restart, tasks_by_slot,
};
use crate::plan::draft_plan::DraftPlan;
use crate::volumes::find_stopping_writer;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

/// How long a new task waits for the one it replaces to stop.
const OLD_TASK_WAIT: Duration = Duration::from_secs(60);

/// Moves each terminated task of a service to the task history, and creates a new task in its slot if the restart
/// policy allows.
pub(crate) fn restart_exited_tasks(draft: &mut DraftPlan<'_>, service: &Arc<Service>) {
    let unhandled = |task: &Task| has_unhandled_exit(task) && !completed_in_current_iteration(service, task);
    if !draft.store.tasks_of_service(service.id.as_str()).any(|task| unhandled(task)) {
        return;
    }
    for (key, slot) in tasks_by_slot(&draft.store, service.id.as_str()) {
        let mut occupied = is_slot_filled(&draft.store, &slot)
            || slot.iter().any(|task| completed_in_current_iteration(service, task));
        for task in slot.iter().filter(|task| unhandled(task)) {
            // Tasks from an earlier run of a job are not restarted.
            let repeats = !occupied && task.job_iteration == current_job_iteration(service);
            if repeats && is_restart_delayed(draft, service, &key, task) {
                continue;
            }
            draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
            occupied = occupied || (repeats && try_restart_slot(draft, service, &key, task));
        }
    }
}

fn has_unhandled_exit(task: &Task) -> bool {
    task.status.state.is_terminal() && task.desired_state <= TaskState::Complete
}

/// Whether it is too early to replace the terminated task `ended`, because its replica's restart delay has not passed.
fn is_restart_delayed(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey, ended: &Task) -> bool {
    let SlotRestartDecision::Held { until } = evaluate_restart_policy(service, key, ended, draft.now) else {
        return false;
    };
    draft.schedule_replan(until);
    draft.record_wait_reason(|| {
        let name = ended.slot_name();
        let state = ended.status.state.as_str();
        let error = &ended.status.err;
        format!(
            "service {}: {name} was {state} ({error}) and is tried again at {}",
            service.spec.name,
            until.to_rfc3339()
        )
    });
    true
}

/// Creates a replacement for the terminated task `ended` if the restart policy allows, and returns whether it did.
fn try_restart_slot(draft: &mut DraftPlan<'_>, service: &Arc<Service>, key: &SlotKey, ended: &Task) -> bool {
    let node = draft.store.node(ended.node_id.as_str());
    if service.spec.mode.is_one_task_per_node() && !node.is_some_and(|node| is_eligible_for_global_task(service, node))
    {
        return false;
    }
    match evaluate_restart_policy(service, key, ended, draft.now) {
        SlotRestartDecision::Fill => {
            record_restart(draft, service, key);
            create_task_in_slot(draft, service, key, Some(ended));
            true
        }
        SlotRestartDecision::Held { .. } => false,
        SlotRestartDecision::Finished { .. } => {
            let state = ended.status.state.as_str();
            draft.add_action_to_report(|| {
                format!("service {}: task {} is {state} and is not restarted", service.spec.name, ended.id)
            });
            false
        }
    }
}

/// Lets the tasks that are held in the READY state start, once their restart delay has passed and the tasks they
/// replace have stopped.
pub(crate) fn start_tasks_held_in_ready(draft: &mut DraftPlan<'_>, service: &Service) {
    let held = |task: &&Arc<Task>| task.desired_state < TaskState::Running && task.is_active();
    if !draft.store.tasks_of_service(service.id.as_str()).any(|task| held(&task)) {
        return;
    }
    for (_, slot) in tasks_by_slot(&draft.store, service.id.as_str()) {
        // Release only the newest; an older held task is being removed.
        let Some(task) = active_tasks(&slot).rev().find(held) else { continue };
        if task.replaces.is_some() && !is_only_active_task_in_slot(draft, &slot, task) {
            draft.record_wait_reason(|| format!("task {} waits until the one it replaces is told to stop", task.id));
            continue;
        }
        // This wait has no timeout: the old task is killed at the end of its grace period.
        let writer = find_stopping_writer(&draft.store, task, task.node_id.as_str())
            .filter(|_| task.status.state >= TaskState::Assigned);
        if let Some((old, volume)) = writer.map(|(old, volume)| (old.container_name(), volume)) {
            draft.record_wait_reason(|| {
                format!("task {} waits until {old} has stopped writing to volume {volume}", task.id)
            });
            continue;
        }
        match restart_delay_end_time(draft, &slot, task) {
            None => draft.advance_desired_state(task.id.as_str(), desired_state_for_service_mode(service)),
            Some(at) => {
                draft.schedule_replan(at);
                draft.record_wait_reason(|| format!("task {} is held until {}", task.id, at.to_rfc3339()));
            }
        }
    }
}

/// Whether `task` is the only task of its replica that is meant to run, according to the committed store. The current
/// plan's uncommitted writes are ignored, because they fail if a node reports a status for the same task first.
fn is_only_active_task_in_slot(draft: &DraftPlan<'_>, slot: &SlotTasks, task: &Task) -> bool {
    task.created_index != 0
        && slot.iter().filter(|other| other.id != task.id).all(|other| {
            let stored = draft.original_task(other.id.as_str());
            stored.is_none_or(|stored| !stored.is_active())
        })
}

/// Returns the time until which a task must stay in the READY state, or `None` if it may start.
fn restart_delay_end_time(draft: &DraftPlan<'_>, slot: &SlotTasks, task: &Task) -> Option<skep_model::Timestamp> {
    let now = draft.now;
    let delay = Some(task.start_not_before).filter(|at| *at > now);
    let wait_until = Some(task.meta.created_at.saturating_add(OLD_TASK_WAIT)).filter(|at| *at > now);
    let stopping = task.replaces.is_some()
        && slot.iter().any(|old| old.id != task.id && is_task_stopping(old) && may_still_be_running(&draft.store, old));
    let old = if stopping { wait_until } else { None };
    delay.max(old)
}
