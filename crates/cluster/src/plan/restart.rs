//! Replaces tasks that exited, according to the restart policy. Replacements are held in the READY state until they may
//! start.

use super::draft::Draft;
use super::slots::{
    RefillDecision, Slot, SlotKey, current_job_iteration, fill_slot, final_desired_state, is_current_job_result,
    is_leaving, may_still_run, node_is_eligible, record_restart, refill_decision_after, tasks_by_slot, wanted,
};
use crate::volumes::find_stopping_writer;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

/// How long a new task waits for the one it replaces to stop.
const OLD_TASK_WAIT: Duration = Duration::from_secs(60);

/// Moves each terminated task of a service to the task history, and creates a new task in its slot if the restart
/// policy allows.
pub(super) fn run(draft: &mut Draft<'_>, service: &Arc<Service>) {
    let unhandled = |task: &Task| has_unhandled_exit(task) && !is_current_job_result(service, task);
    if !draft.store.tasks_of_service(service.id.as_str()).any(|task| unhandled(task)) {
        return;
    }
    for (key, slot) in tasks_by_slot(&draft.store, service.id.as_str()) {
        let mut occupied =
            wanted(&slot).next().is_some() || slot.iter().any(|task| is_current_job_result(service, task));
        for task in slot.iter().filter(|task| unhandled(task)) {
            // Tasks from an earlier run of a job are not restarted.
            let repeats = !occupied && task.job_iteration == current_job_iteration(service);
            if repeats && is_restart_delayed(draft, service, &key, task) {
                continue;
            }
            draft.raise_desired_state(task.id.as_str(), TaskState::Shutdown);
            occupied = occupied || (repeats && restart(draft, service, &key, task));
        }
    }
}

fn has_unhandled_exit(task: &Task) -> bool {
    task.status.state.is_terminal() && task.desired_state <= TaskState::Complete
}

/// Whether it is too early to replace the terminated task `ended`, because the delay before its slot's next attempt has
/// not passed.
fn is_restart_delayed(draft: &mut Draft<'_>, service: &Service, key: &SlotKey, ended: &Task) -> bool {
    let RefillDecision::Held { until } = refill_decision_after(service, key, ended, draft.now) else { return false };
    draft.wake(until);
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

/// Restarts a slot if the policy allows, and returns whether a new task was created.
fn restart(draft: &mut Draft<'_>, service: &Arc<Service>, key: &SlotKey, ended: &Task) -> bool {
    let node = draft.store.node(ended.node_id.as_str());
    if service.spec.mode.is_per_node() && !node.is_some_and(|node| node_is_eligible(service, node)) {
        return false;
    }
    match refill_decision_after(service, key, ended, draft.now) {
        RefillDecision::Fill => {
            record_restart(draft, service, key);
            fill_slot(draft, service, key, Some(ended));
            true
        }
        RefillDecision::Held { .. } => false,
        RefillDecision::Finished { .. } => {
            let state = ended.status.state.as_str();
            draft.record_action(|| {
                format!("service {}: task {} is {state} and is not restarted", service.spec.name, ended.id)
            });
            false
        }
    }
}

/// Lets the tasks that are held in the READY state start, once their restart delay has passed and the tasks they
/// replace have stopped.
pub(super) fn release_held_tasks(draft: &mut Draft<'_>, service: &Service) {
    let held = |task: &&Arc<Task>| task.desired_state < TaskState::Running && task.is_wanted();
    if !draft.store.tasks_of_service(service.id.as_str()).any(|task| held(&task)) {
        return;
    }
    for (_, slot) in tasks_by_slot(&draft.store, service.id.as_str()) {
        // Release only the newest; an older held task is being removed.
        let Some(task) = wanted(&slot).rev().find(held) else { continue };
        if task.replaces.is_some() && !is_only_active_task(draft, &slot, task) {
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
        match held_until(draft, &slot, task) {
            None => draft.raise_desired_state(task.id.as_str(), final_desired_state(service)),
            Some(at) => {
                draft.wake(at);
                draft.record_wait_reason(|| format!("task {} is held until {}", task.id, at.to_rfc3339()));
            }
        }
    }
}

/// Whether `task` is the only task of its slot that is meant to run, according to the committed store. Changes made by
/// the current plan are ignored, because a concurrent status report from a node may cause them to be dropped.
fn is_only_active_task(draft: &Draft<'_>, slot: &Slot, task: &Task) -> bool {
    task.created_index != 0
        && slot.iter().filter(|other| other.id != task.id).all(|other| {
            let stored = draft.stored_task(other.id.as_str());
            stored.is_none_or(|stored| !stored.is_wanted())
        })
}

/// Returns the time until which a task must stay in the READY state, or `None` if it may start.
fn held_until(draft: &Draft<'_>, slot: &Slot, task: &Task) -> Option<skep_model::Timestamp> {
    let now = draft.now;
    let delay = Some(task.start_not_before).filter(|at| *at > now);
    let wait_until = Some(task.meta.created_at.plus(OLD_TASK_WAIT)).filter(|at| *at > now);
    let stopping = task.replaces.is_some()
        && slot.iter().any(|old| old.id != task.id && is_leaving(old) && may_still_run(&draft.store, old));
    let old = if stopping { wait_until } else { None };
    delay.max(old)
}
