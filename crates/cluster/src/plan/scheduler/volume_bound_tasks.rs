//! Schedules tasks that must run on the node that has their volumes or bind mounts.

use super::bind_mounts::{BindMountPlacement, decide_bind_mount_placement};
use super::{assign_task_to_node, mark_unschedulable, reason_to_wait_for_volume_writer, spread_tasks_over_nodes};
use crate::placement_constraint;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::node_suitability::{self, NodeLoads, SchedulerFilters, node_display_name};
use crate::plan::tasks::slots::is_task_stopping;
use crate::plan::volumes::{
    VolumeMoveRequestOutcome, VolumePlacement, bind_task_to_volume_copies, decide_volume_placement,
    ensure_volume_move_started,
};
use crate::store::Store;
use crate::volumes::{self, find_volume_move, task_volumes_on_node};
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::volume::VolumeMovePhase;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Assigns each task to the node that has its volumes, or lets it wait for that node. A task whose volumes do not exist
/// yet is placed like any other task.
pub(super) fn schedule_volume_bound_tasks(
    draft: &mut DraftPlan<'_>,
    loads: &mut NodeLoads,
    service: &Service,
    tasks: &[&str],
) {
    let mut free = Vec::new();
    for id in tasks.iter().copied() {
        let Some(task) = draft.store.task(id).cloned() else { continue };
        let waits = match decide_volume_placement(&draft.store, service, &task) {
            // Replicas that share their volumes are placed one by one, so that they follow the first.
            VolumePlacement::Anywhere { except }
                if except.is_empty() && !volumes::keeps_replicas_together(&service.spec) =>
            {
                free.push(id);
                None
            }
            VolumePlacement::Anywhere { except } => {
                spread_tasks_over_nodes(draft, loads, service.id.as_str(), &[id], &except);
                record_volumes_if_task_assigned(draft, service, id);
                None
            }
            VolumePlacement::At { node, name } => {
                let may_be_drained = volumes::node_has_volume(&node, &name);
                let state = assign_to_node_of_data(draft, loads, service, &task, &node, may_be_drained);
                state.map(|state| format!("volume {name} is on node {}, {state}", node_display_name(&node)))
            }
            VolumePlacement::Excluded { node, volumes } => {
                Some(move_volumes_off_excluded_node(draft, service, &task, &node, volumes))
            }
            VolumePlacement::Split { from, volumes, to, may_move } => {
                Some(move_volumes_to_one_node(draft, service, &task, (&from, &to), volumes, may_move))
            }
            VolumePlacement::Unavailable(reason) => Some(reason),
        };
        if let Some(reason) = waits {
            mark_unschedulable(draft, id, &format!("no suitable node ({reason})"));
        }
    }
    spread_tasks_over_nodes(draft, loads, service.id.as_str(), &free, &BTreeSet::new());
    free.into_iter().for_each(|id| record_volumes_if_task_assigned(draft, service, id));
}

/// Assigns each task to the node that has its bind mounts, or lets it wait for that node.
pub(super) fn schedule_tasks_with_bind_mounts(
    draft: &mut DraftPlan<'_>,
    loads: &mut NodeLoads,
    service: &Service,
    tasks: &[&str],
) {
    for id in tasks.iter().copied() {
        let Some(task) = draft.store.task(id).cloned() else { continue };
        if let Some(reason) = assign_by_bind_mounts(draft, loads, service, &task) {
            mark_unschedulable(draft, id, &format!("no suitable node ({reason})"));
        }
    }
}

/// Returns the reason why the task must wait, unless it is assigned or has been given a reason already.
fn assign_by_bind_mounts(
    draft: &mut DraftPlan<'_>,
    loads: &mut NodeLoads,
    service: &Service,
    task: &Task,
) -> Option<String> {
    let of_volumes = match volumes::has_volume_affinity(service) {
        true => decide_volume_placement(&draft.store, service, task),
        false => VolumePlacement::Anywhere { except: BTreeSet::new() },
    };
    match (decide_bind_mount_placement(&draft.store, service, task), of_volumes) {
        (BindMountPlacement::Unavailable(reason), _) => return Some(reason),
        (BindMountPlacement::Unused { preferred }, VolumePlacement::Anywhere { mut except }) => {
            except.extend(nodes_not_preferred(&draft.store, loads, task, &preferred, &except));
            spread_tasks_over_nodes(draft, loads, service.id.as_str(), &[task.id.as_str()], &except);
            record_volumes_if_task_assigned(draft, service, task.id.as_str());
        }
        (BindMountPlacement::At { node, directory }, VolumePlacement::Anywhere { except }) => {
            let state = match except.contains(&node.id) {
                true => Some("which has an old copy of one of its volumes".to_owned()),
                false => assign_to_node_of_data(draft, loads, service, task, &node, true),
            };
            return Some(format!("directory {directory} is on node {}, {}", node_display_name(&node), state?));
        }
        (BindMountPlacement::At { node, directory }, VolumePlacement::At { node: other, name })
            if other.id != node.id =>
        {
            let (here, there) = (node_display_name(&node), node_display_name(&other));
            return Some(format!("directory {directory} is on node {here}, and volume {name} on node {there}"));
        }
        _ => schedule_volume_bound_tasks(draft, loads, service, &[task.id.as_str()]),
    }
    None
}

/// Lists the nodes outside the first of the `preferred` sets in which a node that is not in `except` can run the task.
fn nodes_not_preferred(
    store: &Store,
    loads: &NodeLoads,
    task: &Task,
    preferred: &[BTreeSet<NodeId>],
    except: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let filters = SchedulerFilters::for_task(store, task);
    let fitting = loads.0.iter().filter(|load| filters.find_failed_filter(load, 0).is_none());
    let usable: BTreeSet<NodeId> = fitting.map(|load| load.node.id.clone()).filter(|id| !except.contains(id)).collect();
    match preferred.iter().find(|nodes| !nodes.is_disjoint(&usable)) {
        Some(nodes) => usable.difference(nodes).cloned().collect(),
        None => Vec::new(),
    }
}

fn record_volumes_if_task_assigned(draft: &mut DraftPlan<'_>, service: &Service, id: &str) {
    if volumes::has_volume_affinity(service)
        && draft.store.task(id).is_some_and(|task| task.status.state == TaskState::Assigned)
    {
        bind_task_to_volume_copies(draft, service, id);
    }
}

/// Assigns a task to the node that has its data, or returns why that node cannot take it now.
fn assign_to_node_of_data(
    draft: &mut DraftPlan<'_>,
    loads: &mut NodeLoads,
    service: &Service,
    task: &Task,
    node: &Node,
    may_be_drained: bool,
) -> Option<String> {
    let at = loads.index_of_node(node.id.as_str())?;
    let filters = SchedulerFilters::for_task(&draft.store, task);
    // The task being replaced in an update does not count against the limits, since there is no other node to use.
    let is_sibling =
        |other: &&Arc<Task>| other.service_id == task.service_id && other.slot != task.slot && other.is_active();
    let siblings = draft.store.tasks_of_node(node.id.as_str()).filter(is_sibling).count();
    let load = &mut loads.0[at];
    let siblings = u32::try_from(siblings).unwrap_or(u32::MAX);
    let failed = match may_be_drained {
        true => filters.failed_filter_ignoring_drain(load, siblings),
        false => filters.find_failed_filter(load, siblings),
    };
    let unfit = failed
        .map(|failed| node_suitability::format_failed_filter(failed, 1))
        .or_else(|| reason_to_wait_for_old_task(&draft.store, task, node));
    if unfit.is_none() && !volumes::are_volumes_leaving_node(task, node) {
        let resources = load.reserve_resources(&filters.reservation);
        assign_task_to_node(
            draft,
            task.id.as_str(),
            load,
            resources,
            "scheduler assigned task to the node of its volumes",
        );
        record_volumes_if_task_assigned(draft, service, task.id.as_str());
        return None;
    }
    Some(describe_why_node_unusable(&draft.store, task, node, &unfit.unwrap_or_default()))
}

/// Returns the reason why a task must not be assigned to `node` yet, if an old task of the same slot, or another writer
/// of its volume, has not stopped there. This can happen after the node was down. A task that is held in the READY
/// state is exempt, so that it can already fetch its image.
fn reason_to_wait_for_old_task(store: &Store, task: &Task, node: &Node) -> Option<String> {
    let is_held = task.replaces.is_some() && task.desired_state < TaskState::Running;
    let is_predecessor =
        |old: &Arc<Task>| (&old.service_id, old.slot) == (&task.service_id, task.slot) && is_task_stopping(old);
    let overlaps = !is_held && store.tasks_of_node(node.id.as_str()).any(is_predecessor);
    overlaps
        .then(|| "the former task has not stopped yet".to_owned())
        .or_else(|| reason_to_wait_for_volume_writer(store, task, node.id.as_str()))
}

fn describe_why_node_unusable(store: &Store, task: &Task, node: &Node, unfit: &str) -> String {
    let stopping = find_volume_move(node, &task_volumes_on_node(task, node))
        .filter(|moving| moving.phase == VolumeMovePhase::Stopping);
    match (stopping, node.status.state, node.spec.availability) {
        (_, NodeState::Down, _) => "which is down".to_owned(),
        (Some(moving), ..) => {
            format!(
                "and moves to {}",
                store.node(moving.to.as_str()).map_or(moving.to.as_str(), |to| node_display_name(to))
            )
        }
        (_, _, Availability::Pause) => "which is paused".to_owned(),
        _ if node.description.shutting_down => "which is shutting down".to_owned(),
        (_, NodeState::Unknown | NodeState::Disconnected, _) => "which has not reported yet".to_owned(),
        (_, NodeState::Ready, _) => format!("but {unfit}"),
    }
}

fn move_volumes_off_excluded_node(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    task: &Task,
    node: &Node,
    volumes: BTreeSet<String>,
) -> String {
    let volume = volumes.first().cloned().unwrap_or_default();
    let outcome = match ensure_volume_move_started(draft, node, volumes, Some((service, task.slot)), None) {
        VolumeMoveRequestOutcome::Moving(to) => format!("and moves to {to}"),
        VolumeMoveRequestOutcome::Blocked(reason) => format!("and cannot move: {reason}"),
    };
    format!("volume {volume} is on node {}, which the constraints exclude, {outcome}", node_display_name(node))
}

/// For a task whose volumes are on two nodes, starts moving `volumes` off the node `from` to join those on `to`, if
/// `may_move` is set. Returns a message that says why the task is waiting.
fn move_volumes_to_one_node(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    task: &Task,
    (from, to): (&Node, &Node),
    volumes: BTreeSet<String>,
    may_move: bool,
) -> String {
    let volume = volumes.first().cloned().unwrap_or_default();
    let here = node_display_name(from);
    let there = node_display_name(to);
    if !may_move {
        return format!(
            "volume {volume} is on node {here}, and the other volumes on node {there}: bring them together with skep \
             volume move {volume} {there}"
        );
    }
    // If the constraints exclude both nodes, the volumes move to a third.
    let only = placement_constraint::node_satisfies_placement(&task.spec.placement, to).then_some(to);
    match ensure_volume_move_started(draft, from, volumes, Some((service, task.slot)), only) {
        VolumeMoveRequestOutcome::Moving(to) => format!("volume {volume} is on node {here}, and moves to {to}"),
        VolumeMoveRequestOutcome::Blocked(reason) => {
            format!("volume {volume} is on node {here}, and cannot join the other volumes on node {there}: {reason}")
        }
    }
}
