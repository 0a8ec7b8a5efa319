//! The orchestrator for jobs, whose tasks run to completion. A job's progress is derived from the tasks of its current
//! run (iteration); the tasks of earlier runs are only kept as history.

use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, create_task_in_slot, current_job_iteration,
    decide_slot_restart, is_eligible_for_global_task, is_returning, is_slot_filled, is_task_stopping,
    is_task_up_to_date, node_accepts_new_tasks, tasks_by_slot,
};
use skep_model::node::{Availability, Node};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state of one slot of a job in the job's current run. Each slot needs one task that completes successfully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobSlotState {
    /// The slot needs a new task: it has had none in this run, or a retry is due.
    Vacant,
    Active,
    Done,
    /// The slot's tasks have failed, and the restart policy allows no more attempts.
    GivenUp,
}

/// The overall state of a job's current run.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct JobProgress {
    /// Whether any tasks are running or will run.
    pub(crate) is_active: bool,
    /// Whether every slot has completed successfully.
    pub(crate) is_complete: bool,
}

pub(crate) fn reconcile_job(draft: &mut DraftPlan<'_>, service: &Arc<Service>) -> JobProgress {
    clean_up_previous_job_runs(draft, service);
    remove_outdated_pending_tasks(draft, service);
    match service.spec.mode {
        ServiceMode::ReplicatedJob { max_concurrent, total_completions } => {
            plan_replicated_job(draft, service, max_concurrent, total_completions)
        }
        ServiceMode::GlobalJob => plan_global_job(draft, service),
        ServiceMode::Replicated { .. } | ServiceMode::Global => JobProgress::default(),
    }
}

/// Cleans up the tasks of a job's earlier runs. Terminated tasks are kept as task history, and all others are marked
/// for removal.
fn clean_up_previous_job_runs(draft: &mut DraftPlan<'_>, service: &Service) {
    let earlier = |task: &&Arc<Task>| task.job_iteration != current_job_iteration(service);
    let tasks: Vec<Arc<Task>> = draft.store.tasks_of_service(service.id.as_str()).filter(earlier).cloned().collect();
    for task in tasks {
        let state = if task.status.state.is_terminal() { TaskState::Shutdown } else { TaskState::Remove };
        draft.advance_desired_state(task.id.as_str(), state);
    }
}

/// An update leaves a scheduled job's run alone. But a task that no node can take would block all later runs, although
/// the update may have removed the cause. Its slot gets a new task.
fn remove_outdated_pending_tasks(draft: &mut DraftPlan<'_>, service: &Service) {
    let pending = draft
        .store
        .tasks_of_service(service.id.as_str())
        .filter(|task| task.is_active() && task.status.state <= TaskState::Pending);
    let outdated: Vec<_> = pending.filter(|task| !is_task_up_to_date(&draft.store, service, task)).cloned().collect();
    for task in outdated {
        draft.advance_desired_state(task.id.as_str(), TaskState::Remove);
    }
}

fn plan_replicated_job(draft: &mut DraftPlan<'_>, service: &Service, max_concurrent: u64, total: u64) -> JobProgress {
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    let mut taken: BTreeMap<u64, JobSlotState> = BTreeMap::new();
    for (key, slot) in &slots {
        let SlotKey::Number(number) = *key else { continue };
        if number > total {
            // A scheduled job was scaled down during its run.
            active_tasks(slot).for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
            continue;
        }
        match job_slot_state(draft, service, key, slot) {
            JobSlotState::Vacant => {}
            slot_state => {
                taken.insert(number, slot_state);
            }
        }
    }
    let count = |wanted: JobSlotState| taken.values().filter(|slot_state| **slot_state == wanted).count() as u64;
    let active = count(JobSlotState::Active);
    let done = count(JobSlotState::Done);
    let given_up = count(JobSlotState::GivenUp);
    let left = total.saturating_sub(done + active + given_up);
    // A stranded task that is back takes its place from one that has no node yet.
    let without_returning = slots.values().filter(|slot| !slot.iter().any(|task| is_returning(&draft.store, task)));
    let unplaced: Vec<_> = without_returning
        .flat_map(|slot| active_tasks(slot))
        .filter(|task| task.status.state <= TaskState::Pending)
        .collect();
    for (_, task) in (max_concurrent..active).zip(unplaced.into_iter().rev()) {
        draft.advance_desired_state(task.id.as_str(), TaskState::Remove);
    }
    let mut new = max_concurrent.saturating_sub(active).min(left);
    for number in (1..=total).filter(|number| !taken.contains_key(number)) {
        if new == 0 {
            break;
        }
        new -= 1;
        let key = SlotKey::Number(number);
        let predecessor = slots.get(&key).and_then(|slot| predecessor_task(service, slot));
        create_task_in_slot(draft, service, &key, predecessor.as_deref());
    }
    if done < total {
        draft.record_wait_reason(|| format!("service {}: job: {done} of {total} completed", service.spec.name));
    }
    if given_up > 0 {
        draft.record_wait_reason(|| {
            format!("service {}: job: {given_up} tasks failed and are not tried again", service.spec.name)
        });
    }
    JobProgress { is_active: active > 0 || (left > 0 && max_concurrent > 0), is_complete: done >= total }
}

/// Runs a global job once on every eligible node.
fn plan_global_job(draft: &mut DraftPlan<'_>, service: &Service) -> JobProgress {
    let mut is_active = false;
    let mut done = 0;
    let mut given_up = 0;
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    let nodes: Vec<Arc<Node>> = draft.store.nodes().cloned().collect();
    for node in &nodes {
        let key = SlotKey::Node(node.id.0.clone());
        let slot = slots.get(&key).cloned().unwrap_or_default();
        let slot_state = job_slot_state(draft, service, &key, &slot);
        done += usize::from(slot_state == JobSlotState::Done);
        given_up += usize::from(slot_state == JobSlotState::GivenUp);
        // A node that has not reported to a new leader yet will be ready or down soon.
        let will_start = slot_state == JobSlotState::Vacant && node.spec.availability == Availability::Active;
        is_active |= is_eligible_for_global_task(service, node) && (slot_state == JobSlotState::Active || will_start);
        if !is_eligible_for_global_task(service, node) {
            active_tasks(&slot).for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
        } else if slot_state == JobSlotState::Vacant && node_accepts_new_tasks(node) {
            create_task_in_slot(draft, service, &key, predecessor_task(service, &slot).as_deref());
        }
    }
    let gone = slots.iter().filter(|(key, _)| matches!(key, SlotKey::Node(id) if draft.store.node(id).is_none()));
    let tasks: Vec<Arc<Task>> = gone.flat_map(|(_, slot)| slot.iter().cloned()).collect();
    tasks.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Remove));
    JobProgress { is_active, is_complete: done > 0 && given_up == 0 }
}

fn job_slot_state(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey, slot: &SlotTasks) -> JobSlotState {
    let present: SlotTasks =
        slot.iter().filter(|task| task.job_iteration == current_job_iteration(service)).cloned().collect();
    if present.iter().any(|task| task.status.state == TaskState::Complete) {
        // A task completed after its successor was created; one result is enough.
        active_tasks(&present).for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown));
        return JobSlotState::Done;
    }
    if is_slot_filled(&draft.store, &present) {
        return JobSlotState::Active;
    }
    match decide_slot_restart(service, key, &present, draft.now) {
        SlotRestartDecision::Fill => JobSlotState::Vacant,
        // The slot still counts towards the concurrency limit.
        SlotRestartDecision::Held { until } => {
            draft.schedule_replan(until);
            JobSlotState::Active
        }
        SlotRestartDecision::Finished { until } => {
            until.into_iter().for_each(|at| draft.schedule_replan(at));
            JobSlotState::GivenUp
        }
    }
}

/// Returns the task that the next task in a job's `slot` will replace. That is a task that is still stopping, from any
/// run of the job, or else the last task of the current run.
fn predecessor_task(service: &Service, slot: &SlotTasks) -> Option<Arc<Task>> {
    let leaving = slot.iter().rev().find(|task| is_task_stopping(task));
    let present = |task: &&Arc<Task>| {
        task.job_iteration == current_job_iteration(service) && task.desired_state != TaskState::Remove
    };
    leaving.or_else(|| slot.iter().rev().find(present)).cloned()
}
