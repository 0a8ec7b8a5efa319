//! The orchestrator for replicated services, which keeps one occupied slot per replica.

use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, create_task_in_slot, decide_slot_restart, is_slot_filled,
    is_task_stopping, tasks_by_slot,
};
use crate::plan::volumes::preferred_scale_up_slots;
use crate::routes::table::is_unreachable_on_node;
use crate::volumes;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) fn reconcile_replicated_service(draft: &mut DraftPlan<'_>, service: &Arc<Service>, replicas: u64) {
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    let occupied: BTreeSet<u64> =
        slots.iter().filter_map(|(key, slot)| occupied_slot_number(draft, service, key, slot)).collect();
    let present = occupied.len() as u64;
    if present < replicas {
        scale_up(draft, service, &slots, &occupied, replicas - present);
    } else if present > replicas {
        scale_down(draft, service, &slots, &occupied, present - replicas);
    }
    prune_surplus_slot_history(draft, &slots, &occupied, replicas);
}

/// Returns the slot's replica number if the slot counts towards the service's replicas. It counts if it has an active
/// task, is waiting to be restarted, or has ended and must not be restarted.
fn occupied_slot_number(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey, slot: &SlotTasks) -> Option<u64> {
    let SlotKey::Number(number) = *key else { return None };
    if is_slot_filled(&draft.store, slot) {
        return Some(number);
    }
    if slot.iter().all(|task| task.desired_state == TaskState::Remove) {
        return None;
    }
    match decide_slot_restart(service, key, slot, draft.now) {
        SlotRestartDecision::Fill => None,
        SlotRestartDecision::Held { until } => {
            draft.schedule_replan(until);
            Some(number)
        }
        SlotRestartDecision::Finished { until } => {
            until.into_iter().for_each(|at| draft.schedule_replan(at));
            Some(number)
        }
    }
}

/// Adds `missing` replicas. Reuses the slots that still have volumes from earlier tasks first, and then the lowest free
/// slot numbers.
fn scale_up(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    slots: &BTreeMap<SlotKey, SlotTasks>,
    occupied: &BTreeSet<u64>,
    missing: u64,
) {
    draft.pregenerate_task_ids(missing);
    let mut preferred = preferred_scale_up_slots(&draft.store, service);
    let mut seen = BTreeSet::new();
    preferred.retain(|number| seen.insert(*number));
    let others = (1..).filter(|number| !seen.contains(number));
    let free = preferred.into_iter().chain(others).filter(|number| !occupied.contains(number));
    for number in free.take(usize::try_from(missing).unwrap_or(usize::MAX)) {
        let key = SlotKey::Number(number);
        let predecessor = slots.get(&key).and_then(predecessor_task);
        create_task_in_slot(draft, service, &key, predecessor.as_deref());
    }
}

/// Returns the task that the slot's next task will replace: a task that is still stopping, or else the slot's newest
/// task.
fn predecessor_task(slot: &SlotTasks) -> Option<Arc<Task>> {
    let is_finishing = |task: &Task| task.desired_state == TaskState::Remove && task.may_outlast_its_slot();
    let leaving = slot.iter().rev().find(|task| is_task_stopping(task) && !is_finishing(task));
    let last = slot.iter().rev().find(|task| task.desired_state != TaskState::Remove);
    leaving.or(last).cloned()
}

/// Removes `surplus` replicas: first those without a running task that their routes reach, then those on the nodes with
/// the most replicas. If the service has volumes, its replicas are not interchangeable, so those with the highest slot
/// numbers are removed instead, whatever their state.
fn scale_down(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    slots: &BTreeMap<SlotKey, SlotTasks>,
    occupied: &BTreeSet<u64>,
    surplus: u64,
) {
    let has_data = !service.homes.is_empty() && volumes::has_volume_affinity(service);
    let running_on = |number: u64| -> Option<String> {
        let slot = slots.get(&SlotKey::Number(number)).filter(|_| !has_data)?;
        let running = active_tasks(slot).find(|task| task.status.state == TaskState::Running)?;
        let node = draft.store.node(running.node_id.as_str());
        let is_unreachable = node.is_some_and(|node| is_unreachable_on_node(service, node));
        (!is_unreachable).then(|| running.node_id.0.clone())
    };
    let mut candidates: BTreeMap<u64, Option<String>> =
        occupied.iter().map(|number| (*number, running_on(*number))).collect();
    let mut copies: BTreeMap<String, usize> = BTreeMap::new();
    for node in candidates.values().flatten() {
        *copies.entry(node.clone()).or_default() += 1;
    }
    for _ in 0..surplus {
        // Slots that are not running sort highest; ties go to the highest number.
        let weight =
            |node: &Option<String>| node.as_ref().map_or(usize::MAX, |node| copies.get(node).copied().unwrap_or(0));
        let Some(number) = candidates.iter().max_by_key(|(number, node)| (weight(node), **number)).map(|(n, _)| *n)
        else {
            break;
        };
        if let Some(Some(node)) = candidates.remove(&number)
            && let Some(count) = copies.get_mut(&node)
        {
            *count -= 1;
        }
        draft.add_action_to_report(|| format!("service {}: slot {number} is no longer needed", service.spec.name));
        for task in slots.get(&SlotKey::Number(number)).into_iter().flatten() {
            draft.advance_desired_state(task.id.as_str(), TaskState::Remove);
        }
    }
}

/// Removes the task history of replicas that the service no longer has: those whose slot is unoccupied and has a number
/// above the replica count.
fn prune_surplus_slot_history(
    draft: &mut DraftPlan<'_>,
    slots: &BTreeMap<SlotKey, SlotTasks>,
    occupied: &BTreeSet<u64>,
    replicas: u64,
) {
    let empty = |key: &SlotKey| matches!(key, SlotKey::Number(n) if *n > replicas && !occupied.contains(n));
    for (_, slot) in slots.iter().filter(|(key, _)| empty(key)) {
        slot.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Remove));
    }
}
