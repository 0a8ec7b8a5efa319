//! The reaper, which deletes removed tasks, old task history, and services and networks marked for removal.

mod former_services;
mod required_history;

use super::backups::destinations::keep_backup_destinations;
use super::draft_plan::DraftPlan;
use super::tasks::slots::{SlotTasks, completed_in_current_iteration, may_still_be_running, tasks_by_slot};
use crate::secret_config_history::unused_previous_versions;
use crate::store_command::{ObjectKey, ObjectKind};
use required_history::{tasks_retained_for_restart_decision, tasks_retained_for_update_progress};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

/// Marks all tasks of a removed service for removal.
pub(super) fn mark_service_tasks_for_removal(draft: &mut DraftPlan<'_>, service: &str) {
    let tasks: Vec<Arc<Task>> = draft.store.tasks_of_service(service).cloned().collect();
    tasks.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Remove));
}

/// Deletes a service's obsolete tasks, and the service itself if it is marked for removal and its tasks have stopped.
pub(super) fn reap_service(draft: &mut DraftPlan<'_>, id: &str) {
    let service = draft.store.service(id).cloned();
    reap_tasks(draft, service.as_deref(), id);
    let Some(service) = service.filter(|service| service.pending_delete) else { return };
    let running = draft.store.tasks_of_service(id).filter(|task| may_still_be_running(&draft.store, task)).count();
    if running > 0 {
        draft
            .record_wait_reason(|| format!("service {} goes when its {running} tasks have stopped", service.spec.name));
        return;
    }
    // Tasks on nodes that are down keep their addresses, but must not block ports and names.
    keep_backup_destinations(draft, &service);
    former_services::record_former_service(draft, &service);
    draft.add_action_to_report(|| format!("service {} is removed", service.spec.name));
    draft.remove_object(ObjectKey::new(ObjectKind::Service, id));
}

fn reap_tasks(draft: &mut DraftPlan<'_>, service: Option<&Service>, id: &str) {
    if !draft.store.tasks_of_service(id).any(|task| is_task_stopped(task)) {
        return;
    }
    let all = tasks_by_slot(&draft.store, id);
    let limit = service.map_or(Some(0), |service| task_history_limit(draft, service));
    // The write that ends an update may be dropped, so the update keeps its tasks until that write is committed.
    let committed = draft.store_before_plan().service(id).cloned();
    for slot in all.values() {
        let (gone, history): (SlotTasks, SlotTasks) = slot
            .iter()
            .filter(|task| is_task_stopped(task) && !is_kept_as_job_result(service, task))
            .cloned()
            .partition(|t| is_excluded_from_history(t));
        gone.iter().for_each(|task| draft.remove_task(task));
        // As in Docker Swarm, current tasks count towards the limit too.
        let present = slot.len() - gone.len() - history.len();
        let excess = limit.map_or(0, |limit| history.len().saturating_sub(limit.saturating_sub(present)));
        if excess == 0 {
            continue;
        }
        let mut required = tasks_retained_for_restart_decision(slot, &history);
        for service in service.into_iter().chain(committed.as_deref()) {
            required.extend(tasks_retained_for_update_progress(service, slot));
        }
        let removable = history.iter().filter(|task| !required.contains(&&task.id));
        removable.take(excess).for_each(|task| draft.remove_task(task));
    }
}

/// Whether the task's desired state is to be stopped, and its container is certain not to be running.
fn is_task_stopped(task: &Task) -> bool {
    let state = task.status.state;
    task.desired_state > TaskState::Complete && (state < TaskState::Assigned || state.is_terminal())
}

/// Whether the task records a job's successful completion, and so must not be pruned with the task history yet.
fn is_kept_as_job_result(service: Option<&Service>, task: &Task) -> bool {
    task.desired_state != TaskState::Remove
        && service.is_some_and(|service| completed_in_current_iteration(service, task))
}

/// Whether a stopped task is deleted immediately instead of being kept as history.
fn is_excluded_from_history(task: &Task) -> bool {
    task.desired_state == TaskState::Remove || task.status.state < TaskState::Assigned
}

/// Returns how many tasks of each replica to keep in the task history; `None` keeps all.
fn task_history_limit(draft: &DraftPlan<'_>, service: &Service) -> Option<usize> {
    let limit = draft.store.cluster().map_or(0, |cluster| cluster.spec.task_history_retention_limit);
    let limit = usize::try_from(limit).ok()?;
    let attempts = service.spec.task.restart.max_attempts;
    Some(if attempts > 0 { usize::try_from(attempts).unwrap_or(limit).saturating_add(1) } else { limit })
}

/// Deletes the networks that are marked for removal and are no longer in use.
pub(super) fn reap_networks(draft: &mut DraftPlan<'_>) {
    let leaving: Vec<String> = draft.store.networks().filter(|n| n.pending_delete).map(|n| n.id.0.clone()).collect();
    for id in leaving {
        if draft.store.allocated_addresses(&id).is_none_or(std::collections::BTreeMap::is_empty) {
            draft.remove_object(ObjectKey::new(ObjectKind::Network, &id));
        } else {
            draft.record_wait_reason(|| format!("network {id} goes when its last address is free"));
        }
    }
}

/// Removes previous versions of secrets and configs that no service can be rolled back to.
pub(super) fn reap_old_secrets_and_configs(draft: &mut DraftPlan<'_>) {
    let mut unused = unused_previous_versions(&draft.store);
    if unused.is_empty() {
        return;
    }
    // Removals are applied first, so the store would refuse to remove a version that this very plan stops using. The
    // write to the service causes another plan, which removes it.
    let unused_before = unused_previous_versions(draft.store_before_plan());
    unused.retain(|key| unused_before.contains(key));
    unused.into_iter().for_each(|key| draft.remove_object(key));
}

#[cfg(test)]
mod history_limit_tests;
