//! The scheduler, which assigns PENDING tasks to nodes or records why no node is suitable.

pub(super) mod bind_mounts;
mod blocked_proxies;
pub(super) mod held_room;
pub(super) mod rebalance;
pub(super) mod release_room;
pub(super) mod restore_room;
mod spread_tree;
mod volume_bound_tasks;

use super::draft_plan::DraftPlan;
use super::node_suitability::{
    NodeLoad, NodeLoads, SchedulerFilters, TaskReservation, no_suitable_node_message, node_display_name,
};
use super::tasks::waiting::{WaitingTask, WaitingTasks};
use super::volumes::{has_conflicting_volume_on_node, warn_of_other_user};
use crate::bind_mounts::{is_being_freed, stays_with_bind_mounts};
use crate::routes::table::is_unreachable_on_node;
use crate::store::Store;
use crate::volumes;
use blocked_proxies::ReachableReplicas;
use held_room::{Claim, claim_of};
use skep_model::id::NodeId;
use skep_model::node::Node;
use skep_model::task::{AssignedGenericResource, Task, TaskState};
use skep_model::volume_mounts::{SlotVolumeMounts, has_named_volume};
use spread_tree::SpreadTree;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) fn schedule_pending_tasks(draft: &mut DraftPlan<'_>, waiters: WaitingTasks) {
    // A group is a task with a preassigned node, or the other tasks of one service and spec version.
    let mut groups: Vec<(String, Vec<WaitingTask>)> = Vec::new();
    for (service, tasks) in waiters {
        let pending = tasks.into_iter().filter(|task| task.is_pending);
        let (bound, mut free): (Vec<_>, Vec<_>) = pending.partition(|task| task.has_node);
        groups.extend(bound.into_iter().map(|task| (service.clone(), vec![task])));
        free.sort_by(|a, b| (a.spec_version, a.slot, &a.id).cmp(&(b.spec_version, b.slot, &b.id)));
        while let Some(first) = free.first() {
            let end = free.partition_point(|task| task.spec_version == first.spec_version);
            let rest = free.split_off(end);
            groups.push((service.clone(), std::mem::replace(&mut free, rest)));
        }
    }
    if groups.is_empty() {
        return;
    }
    let mut loads = NodeLoads::from_store(&draft.store);
    held_room::hold_room_of_successors(&draft.store, &mut loads);
    for (claim, service, tasks) in order_by_claim(&draft.store, groups) {
        let Some(first) = draft.store.task(&tasks[0].id).cloned() else { continue };
        let needs_room = TaskReservation::is_needed_by(&first);
        if needs_room && claim.is_new() {
            keep_room_for_updates(draft, &mut loads, &service, &tasks);
        }
        for held in loads.0.iter_mut().filter(|_| needs_room).flat_map(|load| &mut load.held) {
            held.is_claimed = held.service.as_str() == service && (!claim.is_new() || held.task.is_none());
        }
        match tasks[0].has_node {
            true => schedule_preassigned_task(draft, &mut loads, &first),
            false => schedule_group(draft, &mut loads, &service, &tasks),
        }
        let is_waiting = |id: &str| draft.store.task(id).is_some_and(|task| task.status.state < TaskState::Assigned);
        for load in loads.0.iter_mut().filter(|_| needs_room) {
            load.is_kept = false;
            load.held.retain(|held| held.task.as_ref().is_none_or(|id| is_waiting(id.as_str())));
        }
    }
}

/// Splits a group that needs room, so that a replica which has never fitted does not take that of a successor.
fn order_by_claim(store: &Store, groups: Vec<(String, Vec<WaitingTask>)>) -> Vec<(Claim, String, Vec<WaitingTask>)> {
    let mut ordered = Vec::new();
    for (service, tasks) in groups {
        let needs_room = store.task(&tasks[0].id).is_some_and(|task| TaskReservation::is_needed_by(task));
        let claim = |task: &WaitingTask| store.task(&task.id).map_or(Claim::New, |task| claim_of(store, task));
        let (new, others): (Vec<_>, Vec<_>) = tasks.into_iter().partition(|task| needs_room && claim(task).is_new());
        for part in [others, new] {
            ordered.extend(part.iter().map(claim).min().map(|strongest| (strongest, service.clone(), part)));
        }
    }
    ordered.sort_by_key(|(claim, _, tasks)| (*claim, !tasks[0].has_node));
    ordered
}

fn keep_room_for_updates(draft: &mut DraftPlan<'_>, loads: &mut NodeLoads, service: &str, tasks: &[WaitingTask]) {
    let newest = tasks.iter().filter_map(|task| draft.store.task(&task.id)).map(|task| task.meta.created_at).max();
    let waiting = draft.store.service(service).cloned().zip(newest.filter(|since| *since < draft.now));
    let Some((service, since)) = waiting else { return };
    for node in held_room::nodes_kept_for_updates(draft, &service, since) {
        if let Some(at) = loads.index_of_node(node.as_str()) {
            loads.0[at].is_kept = true;
        }
    }
}

/// Schedules tasks of one service and spec version.
fn schedule_group(draft: &mut DraftPlan<'_>, loads: &mut NodeLoads, service: &str, tasks: &[WaitingTask]) {
    let tasks: Vec<&str> = tasks.iter().map(|task| task.id.as_str()).collect();
    match draft.store.service(service).cloned() {
        Some(bound) if stays_with_bind_mounts(&bound.spec) || is_being_freed(&bound) => {
            volume_bound_tasks::schedule_tasks_with_bind_mounts(draft, loads, &bound, &tasks);
        }
        Some(bound) if volumes::has_volume_affinity(&bound) => {
            volume_bound_tasks::schedule_volume_bound_tasks(draft, loads, &bound, &tasks);
        }
        _ => spread_tasks_over_nodes(draft, loads, service, &tasks, &BTreeSet::new()),
    }
}

/// Returns the reason why a task must not be assigned to `node` yet, if another task there still writes to its volume.
/// A task whose desired state is READY is exempt, because it only fetches its image and does not start until the other
/// task has stopped.
fn reason_to_wait_for_volume_writer(store: &Store, task: &Task, node: &str) -> Option<String> {
    if task.desired_state < TaskState::Running {
        return None;
    }
    let (old, volume) = volumes::find_stopping_writer(store, task, node)?;
    Some(format!("task {} has not stopped writing to volume {volume} yet", old.container_name()))
}

/// Assigns a task to the node that was chosen at its creation, if that node is suitable. Such a task belongs to a
/// global service or is being moved, so it cannot run anywhere else.
fn schedule_preassigned_task(draft: &mut DraftPlan<'_>, loads: &mut NodeLoads, task: &Task) {
    let filters = SchedulerFilters::for_task(&draft.store, task);
    let Some(at) = loads.index_of_node(task.node_id.as_str()) else { return };
    if let Some(reason) = reason_to_wait_for_volume_writer(&draft.store, task, task.node_id.as_str()) {
        return mark_unschedulable(draft, task.id.as_str(), &format!("no suitable node ({reason})"));
    }
    let own = |other: &&Arc<Task>| other.service_id == task.service_id && other.is_active();
    let of_service = draft.store.tasks_of_node(task.node_id.as_str()).filter(own).count();
    let load = &mut loads.0[at];
    match filters.find_failed_filter(load, u32::try_from(of_service).unwrap_or(u32::MAX)) {
        None => {
            let resources = load.reserve_resources(&filters.reservation);
            let message = "scheduler confirmed task can run on preassigned node";
            assign_task_to_node(draft, task.id.as_str(), load, resources, message);
        }
        // Abandon the move; the task it would have replaced keeps running.
        Some(failed) if task.beside.is_some() => {
            draft.add_action_to_report(|| {
                format!("task {} is not moved to {}: {}", task.id, task.node_id, no_suitable_node_message(&[failed]))
            });
            draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
        }
        Some(failed) => mark_unschedulable(draft, task.id.as_str(), &no_suitable_node_message(&[failed])),
    }
}

/// Spreads tasks of the same spec over the nodes. The nodes in `stale` are excluded, because they have a copy of the
/// tasks' volumes that must not be used.
fn spread_tasks_over_nodes(
    draft: &mut DraftPlan<'_>,
    loads: &mut NodeLoads,
    service: &str,
    tasks: &[&str],
    stale: &BTreeSet<NodeId>,
) {
    let Some(first) = tasks.first().and_then(|id| draft.store.task(id)).cloned() else { return };
    let filters = SchedulerFilters::for_task(&draft.store, &first);
    let spec_version = draft.store.service(service).map(|service| service.spec_version);
    let all_wait = draft.store.task_count_of_service(service) == tasks.len();
    let (mut counts, failures) = if all_wait {
        (vec![0; loads.0.len()], vec![0; loads.0.len()])
    } else {
        loads.task_and_failure_counts(&draft.store, service, spec_version, draft.now)
    };
    let standby_nodes = nodes_with_standby_of_same_name(&draft.store, &first).into_iter();
    let avoided = standby_nodes.filter_map(|node| loads.index_of_node(node.as_str())).collect();
    let spread = &first.spec.placement.spread;
    let wanted = match TaskReservation::is_needed_by(&first) {
        true => held_room::nodes_wanted_by_updates(&draft.store, loads, service, &filters.reservation, tasks.len()),
        false => BTreeSet::new(),
    };
    let owner = draft.store.service(service).cloned();
    let is_unreachable_on = |node: &Node| owner.as_ref().is_some_and(|owner| is_unreachable_on_node(owner, node));
    // Nodes that routes cannot reach, those with fuller disks, and those whose room an update may need, get only the
    // tasks that fit nowhere else.
    let rank = |at: usize| {
        let node = &loads.0[at].node;
        (is_unreachable_on(node), node.description.disk_pressure, wanted.contains(&at))
    };
    let mut trees = Vec::new();
    for tier in BTreeSet::from_iter((0..loads.0.len()).map(rank)) {
        trees.push(SpreadTree::build(loads, &counts, &failures, spread, &avoided, |at| {
            let node = &loads.0[at].node;
            rank(at) == tier && filters.is_node_eligible(node) && !stale.contains(&node.id)
        }));
    }
    let has_volumes = has_named_volume(&first.spec);
    let mut tasks = tasks.to_vec();
    let reachable = owner.as_ref().map(|owner| ReachableReplicas::find(&draft.store, loads, owner)).unwrap_or_default();
    if !reachable.is_empty() {
        // A tree forgets a node that does not fit, so the tasks that fit on fewer nodes come last.
        tasks.sort_by_cached_key(|id| reachable.is_successor(&draft.store, id));
    }
    let mut left = tasks.iter();
    while let Some(id) = left.as_slice().first() {
        let needs_proxy = !reachable.is_empty() && reachable.is_successor(&draft.store, id);
        let writer =
            |node: &NodeId| reason_to_wait_for_volume_writer(&draft.store, draft.store.task(id)?, node.as_str());
        let fits = |at: usize| {
            filters.has_capacity_on_node(&loads.0[at], counts[at])
                && !(needs_proxy && is_unreachable_on(&loads.0[at].node))
                && !(has_volumes && writer(&loads.0[at].node.id).is_some())
        };
        let Some(at) = trees.iter_mut().find_map(|tree| tree.pick_node(&fits)) else { break };
        counts[at] += 1;
        let load = &mut loads.0[at];
        let resources = load.reserve_resources(&filters.reservation);
        assign_task_to_node(draft, id, load, resources, "scheduler assigned task to node");
        left.next();
    }
    if left.as_slice().is_empty() {
        return;
    }
    let failed: Vec<_> =
        loads.0.iter().zip(&counts).filter_map(|(load, count)| filters.find_failed_filter(load, *count)).collect();
    let suitable =
        loads.0.iter().zip(&counts).filter(|(load, count)| filters.find_failed_filter(load, **count).is_none());
    let suitable: Vec<&Node> = suitable.map(|(load, _)| &*load.node).collect();
    for id in left {
        let reason = volume_conflict_reason(&draft.store, id, &suitable, stale)
            .or_else(|| reachable.reason_to_wait(&draft.store, id, &suitable));
        mark_unschedulable(
            draft,
            id,
            &reason.map_or_else(|| no_suitable_node_message(&failed), |reason| format!("no suitable node ({reason})")),
        );
    }
}

/// Lists the nodes on which a new volume of `task` would make another replica's standby unusable.
fn nodes_with_standby_of_same_name<'a>(store: &'a Store, task: &Task) -> Vec<&'a NodeId> {
    if store.standbys().next().is_none() {
        return Vec::new();
    }
    let names = SlotVolumeMounts::for_task(task).volume_names();
    let competing = store.standbys().filter(|standby| standby.volumes.keys().any(|name| names.contains(name)));
    competing.map(|standby| &standby.node).collect()
}

/// Explains which volume conflict keeps a task off the nodes that pass all filters.
fn volume_conflict_reason(store: &Store, task: &str, suitable: &[&Node], stale: &BTreeSet<NodeId>) -> Option<String> {
    let task = store.task(task).filter(|_| !suitable.is_empty())?;
    let writer = suitable.iter().find_map(|node| reason_to_wait_for_volume_writer(store, task, node.id.as_str()));
    writer.or_else(|| {
        let node = suitable.iter().find(|node| stale.contains(&node.id))?;
        let volume = SlotVolumeMounts::for_task(task)
            .volume_names()
            .into_iter()
            .find(|volume| has_conflicting_volume_on_node(store, node, volume))?;
        let host = node_display_name(node);
        Some(format!(
            "node {host} has an old copy of volume {volume}: to start empty, remove it there with skep volume rm \
             {volume}; to keep it, run skep volume use {volume} {host}{}",
            warn_of_other_user(store, task, &volume)
        ))
    })
}

fn assign_task_to_node(
    draft: &mut DraftPlan<'_>,
    task: &str,
    load: &mut NodeLoad,
    resources: BTreeMap<String, AssignedGenericResource>,
    message: &str,
) {
    let now = draft.now;
    let node = &load.node.id;
    if !load.is_touched {
        load.is_touched = true;
        draft.mark_node_tasks_changed(node.as_str());
    }
    draft.edit_task_without_dirtying_node(task, |task| {
        task.node_id.clone_from(node);
        task.resources = resources;
        task.status.state = TaskState::Assigned;
        task.status.timestamp = now;
        task.status.message = message.into();
        task.status.err.clear();
    });
}

fn mark_unschedulable(draft: &mut DraftPlan<'_>, task: &str, reason: &str) {
    draft.record_wait_reason(|| format!("task {task}: {reason}"));
    draft.set_task_error_message(task, reason);
}

#[cfg(test)]
mod rebalance_tests;
#[cfg(test)]
mod tests;
