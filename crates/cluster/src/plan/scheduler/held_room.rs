//! Keeps other tasks out of the room that an update needs: between the stop of a task and the start of its successor,
//! and for the way back.

use super::bind_mounts::{BindMountPlacement, decide_bind_mount_placement};
use crate::bind_mounts::{find_excluded_home, stack_of};
use crate::placement_constraint::node_satisfies_placement;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::node_suitability::{
    HeldRoom, NodeLoad, NodeLoads, SchedulerFilters, TaskReservation, format_failed_filter, no_suitable_node_message,
    node_display_name,
};
use crate::plan::tasks::slots::{is_slot_assigned, is_task_stopping, is_task_up_to_date, is_update_in_progress};
use crate::plan::volumes::{VolumePlacement, decide_volume_placement, tasks_on_the_move, tasks_stopped_for_restores};
use crate::store::Store;
use crate::volumes::{find_stopping_writer, has_volume_affinity, services_being_restored};
use skep_model::Timestamp;
use skep_model::id::{NodeId, TaskId};
use skep_model::node::{Availability, Node};
use skep_model::operation::Subject;
use skep_model::service::{FailureAction, Service, ServiceMode, ServiceSpec, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_model::volume_mounts::{SlotVolumeMounts, has_named_volume};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a release may take to create a renamed service after it has removed the previous user of its volume.
const HANDOVER_PERIOD: Duration = Duration::from_secs(30);

/// The order in which tasks get room. Otherwise a task that has never fitted would take the room of one that is being
/// replaced, and so stop a service that ran. A task with data may have no other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    UpdatedWithData,
    Updated,
    SuccessorWithData,
    Successor,
    NewWithData,
    New,
}

impl Claim {
    pub(super) fn is_new(self) -> bool {
        self >= Self::NewWithData
    }
}

pub(super) fn claim_of(store: &Store, task: &Task) -> Claim {
    let names = has_named_volume(&task.spec).then(|| SlotVolumeMounts::for_task(task).volume_names());
    let volumes = Vec::from_iter(names.iter().flatten().flat_map(|name| store.volumes_by_name(name)));
    // The task of a renamed service succeeds the previous writer of its volume.
    let is_successor = task.replaces.is_some()
        || task.beside.is_some()
        || task.start_not_before.is_set()
        || volumes.iter().any(|volume| find_stopping_writer(store, task, volume.node.as_str()).is_some());
    let service = store.service(task.service_id.as_str()).filter(|service| is_update_in_progress(service));
    let is_updated = service.and_then(|service| service.update_status.as_ref()).is_some_and(|update| {
        task.meta.created_at >= update.started_at && (is_successor || update.state == UpdateState::RollbackStarted)
    });
    match (is_updated, is_successor, !volumes.is_empty()) {
        (true, _, true) => Claim::UpdatedWithData,
        (true, _, false) => Claim::Updated,
        (false, true, true) => Claim::SuccessorWithData,
        (false, true, false) => Claim::Successor,
        (false, false, true) => Claim::NewWithData,
        (false, false, false) => Claim::New,
    }
}

/// The loads of the nodes once their stopping tasks have ended, and the successors of those have got their room.
pub(crate) struct ExpectedLoads {
    loads: NodeLoads,
}

impl ExpectedLoads {
    pub(crate) fn from_store(store: &Store) -> Self {
        Self::with_held_room(store, &successors_that_need_room(store)).0
    }

    fn with_held_room(store: &Store, successors: &[Arc<Task>]) -> (Self, Vec<(usize, HeldRoom)>) {
        let mut expected = Self { loads: NodeLoads::without(store, is_task_stopping) };
        let mut held = Vec::new();
        let mut hold = |at, task: &Task, id| {
            let (service, room) = (task.service_id.clone(), TaskReservation::from_task(task));
            held.push((at, HeldRoom { task: id, service, room, is_claimed: false }));
        };
        let moving = tasks_on_the_move(store);
        let restored = tasks_stopped_for_restores(store);
        let arriving = moving.iter().map(|(task, _, moving)| (task, &moving.to));
        // A task returns to the source if its move fails.
        let stopped = moving.iter().filter(|(task, ..)| !is_slot_assigned(store, task));
        let returning = stopped.map(|(task, source, _)| (task, &source.id));
        for (task, node) in arriving.chain(returning).chain(restored.iter().map(|(task, node)| (task, node))) {
            if let Some(at) = expected.loads.index_of_node(node.as_str()) {
                expected.loads.0[at].reserve_resources(&TaskReservation::from_task(task));
                hold(at, task, None);
            }
        }
        let has_room = |task: &Task| {
            let mut holders = moving.iter().map(|(it, ..)| it).chain(restored.iter().map(|(it, _)| it));
            holders.any(|it| (&it.service_id, it.slot) == (&task.service_id, task.slot))
        };
        for task in successors.iter().filter(|task| !has_room(task)) {
            let Some(service) = store.service(task.service_id.as_str()) else { continue };
            let old = task.replaces.as_ref().and_then(|id| store.task(id.as_str()));
            let is_preferred = |node: &NodeId| old.is_some_and(|old| old.node_id == *node);
            if let Ok(at) = reserve_on_suitable_node(store, &mut expected.loads, service, task, &is_preferred) {
                hold(at, task, Some(task.id.clone()));
            }
        }
        (expected, held)
    }

    /// Reserves room for the successors of the `old` tasks, as if those stopped together. If some find no node, nothing
    /// is reserved, and the error has the reason for each of their predecessors.
    pub(crate) fn try_replace(&mut self, store: &Store, old: &[&Task]) -> Result<(), BTreeMap<TaskId, String>> {
        let mut loads = self.loads.clone();
        for task in old.iter().filter(|task| task.status.state >= TaskState::Assigned) {
            if let Some(at) = loads.index_of_node(task.node_id.as_str()) {
                loads.0[at].release(task);
            }
        }
        let mut refusals = BTreeMap::new();
        for task in old {
            let Some(service) = store.service(task.service_id.as_str()) else { continue };
            let is_preferred = |node: &NodeId| task.node_id == *node;
            let successor = successor_of(service, task);
            if let Err(reason) = reserve_on_suitable_node(store, &mut loads, service, &successor, &is_preferred) {
                refusals.insert(task.id.clone(), reason);
            }
        }
        if !refusals.is_empty() {
            return Err(refusals);
        }
        self.loads = loads;
        Ok(())
    }
}

/// Returns what the scheduler would need to know of the task with which an update replaces `old`.
pub(crate) fn successor_of(service: &Service, old: &Task) -> Task {
    let node_id = if old.slot == 0 { old.node_id.clone() } else { NodeId::default() };
    Task { slot: old.slot, node_id, ..first_task(service) }
}

pub(super) fn first_task(service: &Service) -> Task {
    let mut task = Task {
        service_id: service.id.clone(),
        service_name: service.spec.name.clone(),
        service_labels: service.spec.labels.clone().into(),
        slot: u64::from(service.spec.mode != ServiceMode::Global),
        spec: Arc::new(service.spec.task.clone()),
        ..Task::default()
    };
    task.endpoint.ports.clone_from(&service.spec.endpoint.ports);
    task
}

/// Lists them by claim. Of equal claims the newest comes first, since an old one has had its chance.
fn successors_that_need_room(store: &Store) -> Vec<Arc<Task>> {
    let mut found = Vec::new();
    for task in store.unassigned_tasks().filter(|task| task.is_active() && task.beside.is_none()) {
        let Some(service) = store.service(task.service_id.as_str()) else { continue };
        let needs_room = TaskReservation::is_needed_by(task) || room_of(&service.spec) != TaskReservation::default();
        let Some(claim) = needs_room.then(|| claim_of(store, task)).filter(|claim| !claim.is_new()) else { continue };
        let mut task = Arc::clone(task);
        // The allocator has not given it its ports yet.
        if task.status.state == TaskState::New && task.spec_version == service.spec_version {
            Arc::make_mut(&mut task).endpoint.ports.clone_from(&service.spec.endpoint.ports);
        }
        found.push((claim, task));
    }
    found.sort_by_key(|(claim, task)| (*claim, Reverse(task.meta.created_at)));
    found.into_iter().map(|(_, task)| task).collect()
}

/// Gives each waiting successor, and each task whose volumes are being moved or restored, the room that it will have once
/// the stopping tasks have ended.
pub(super) fn hold_room_of_successors(store: &Store, loads: &mut NodeLoads) {
    let successors = successors_that_need_room(store);
    let is_restoring = services_being_restored(store).next().is_some();
    if successors.is_empty() && !is_restoring && store.nodes().all(|node| node.moves.is_empty()) {
        return;
    }
    for (at, room) in ExpectedLoads::with_held_room(store, &successors).1 {
        loads.0[at].held.push(room);
    }
}

/// Returns the index of the node, or why there is none.
pub(super) fn reserve_on_suitable_node(
    store: &Store,
    loads: &mut NodeLoads,
    service: &Service,
    task: &Task,
    is_preferred: &dyn Fn(&NodeId) -> bool,
) -> Result<usize, String> {
    if let Some(home) = find_excluded_home(store, service, task) {
        let host = &home.hostname;
        return Err(format!("no suitable node (its bind mounts are on node {host}, which the constraints exclude)"));
    }
    let filters = SchedulerFilters::for_task(store, task);
    let node_of_data = find_node_of_data(store, service, task);
    // Data leaves a drained node if it can, and otherwise keeps its task there.
    let tied_to = node_of_data.as_ref().filter(|node| node.spec.availability != Availability::Drain);
    let only_node = tied_to.map(|node| &node.id).or_else(|| Some(&task.node_id).filter(|node| !node.is_empty()));
    let count_siblings = |load: &NodeLoad| {
        let is_sibling = |it: &&Arc<Task>| it.service_id == service.id && it.slot != task.slot && it.is_active();
        let siblings = store.tasks_of_node(load.node.id.as_str()).filter(is_sibling);
        if filters.max_replicas == 0 { 0 } else { u32::try_from(siblings.count()).unwrap_or(u32::MAX) }
    };
    let mut failed = Vec::new();
    let mut suitable = Vec::new();
    for (at, load) in loads.0.iter_mut().enumerate().filter(|(_, it)| only_node.is_none_or(|id| *id == it.node.id)) {
        let filter = match node_of_data.as_ref().is_some_and(|node| node.id == load.node.id) {
            true => filters.failed_filter_ignoring_drain(load, count_siblings(load)),
            false => filters.find_failed_filter(load, count_siblings(load)),
        };
        match filter {
            Some(filter) => failed.push(filter),
            None => suitable.push((at, load)),
        }
    }
    let best = suitable.into_iter().max_by_key(|(_, load)| (is_preferred(&load.node.id), load.memory_bytes_left));
    match (best, &failed[..], tied_to) {
        (Some((at, load)), ..) => {
            load.reserve_resources(&filters.reservation);
            Ok(at)
        }
        (None, [filter], Some(node)) => Err(format!(
            "no suitable node (it needs {}, the node of its data: {})",
            node_display_name(node),
            format_failed_filter(*filter, 1)
        )),
        (None, ..) => Err(no_suitable_node_message(&failed)),
    }
}

/// Returns `None` also if the constraints make the data move.
pub(crate) fn find_node_of_data(store: &Store, service: &Service, task: &Task) -> Option<Arc<Node>> {
    if service.spec.mode == ServiceMode::Global {
        return None;
    }
    if let BindMountPlacement::At { node, .. } = decide_bind_mount_placement(store, service, task) {
        return Some(node);
    }
    match has_volume_affinity(service).then(|| decide_volume_placement(store, service, task))? {
        VolumePlacement::At { node, .. } => Some(node),
        _ => None,
    }
}

/// Lists the nodes on which a task that has waited for room since `since` must go on waiting. What a later release or
/// update has freed there is needed again if that fails. The waiting tasks of a release's own stack are exempt, because
/// the release may have been made for them, except while a volume passes to a renamed service.
pub(super) fn nodes_kept_for_updates(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    since: Timestamp,
) -> BTreeSet<NodeId> {
    let store = &draft.store;
    let nodes_of =
        |other: &Service| Vec::from_iter(store.tasks_of_service(other.id.as_str()).map(|it| it.node_id.clone()));
    let mut kept = BTreeSet::new();
    let mut handovers_end = Vec::new();
    let own_stack = stack_of(&service.spec);
    let is_released = store.operation(&Subject::Rollout(own_stack).id()).is_some();
    let is_exempt = |other: &Service| {
        let rolls_back = other.spec.update.as_ref().is_some_and(|it| it.failure_action == FailureAction::Rollback);
        let makes_way = is_released && stack_of(&other.spec) == own_stack && spec_after_failure(other).is_some();
        other.id == service.id || (makes_way && !rolls_back)
    };
    for other in store.services().filter(|other| may_need_room_back(other, since) && !is_exempt(other)) {
        kept.extend(nodes_of(other));
        // The task history may not show the node that the update has left.
        let old = &spec_after_failure(other).unwrap_or(&other.spec).task.placement;
        let new = other.previous_spec.as_deref().filter(|_| spec_after_failure(other).is_none());
        let new = &new.unwrap_or(&other.spec).task.placement;
        let is_left = |node: &&Arc<Node>| node_satisfies_placement(old, node) && !node_satisfies_placement(new, node);
        kept.extend(store.nodes().filter(is_left).map(|node| node.id.clone()));
    }
    for operation in store.operations().filter(|operation| operation.meta.created_at > since) {
        let Some(Subject::Rollout(stack)) = Subject::parse(&operation.id) else { continue };
        let is_foreign = stack != own_stack;
        for other in store.services().filter(|other| is_foreign && stack_of(&other.spec) == stack) {
            kept.extend(nodes_of(other));
        }
        let prefix = format!("{stack}_");
        for volume in store.volumes().filter(|volume| volume.users.keys().any(|user| user.starts_with(&prefix))) {
            let end = volume.idle_since.saturating_add(HANDOVER_PERIOD);
            if is_foreign || end > draft.now {
                kept.insert(volume.node.clone());
                handovers_end.push(end);
            }
        }
    }
    let now = draft.now;
    handovers_end.into_iter().filter(|end| *end > now).for_each(|end| draft.schedule_replan(end));
    kept
}

/// Whether an update that began after `since` is being rolled back, or may be, to a spec that reserves something else, or on
/// other nodes.
fn may_need_room_back(service: &Service, since: Timestamp) -> bool {
    let Some(update) = service.update_status.as_ref().filter(|update| update.started_at > since) else { return false };
    match update.state {
        UpdateState::RollbackStarted => room_of(&service.spec) != TaskReservation::default(),
        _ => spec_after_failure(service).is_some_and(|old| {
            let has_moved = old.task.placement.constraints != service.spec.task.placement.constraints;
            room_of(old) != room_of(&service.spec) || (has_moved && room_of(old) != TaskReservation::default())
        }),
    }
}

/// Returns the spec to which the service returns if its update fails: by itself, or by the rollback that a paused update
/// asks for.
fn spec_after_failure(service: &Service) -> Option<&ServiceSpec> {
    let state = service.update_status.as_ref().map(|update| update.state);
    let goes_on = service.spec.update.as_ref().is_some_and(|it| it.failure_action == FailureAction::Continue);
    let is_open = matches!(state, Some(UpdateState::Updating | UpdateState::Paused));
    service.previous_spec.as_deref().filter(|_| is_open && !goes_on)
}

fn room_of(spec: &ServiceSpec) -> TaskReservation {
    TaskReservation::new(&spec.task.resources, &spec.endpoint.ports)
}

/// Lists the nodes on which `count` more tasks with `reservation` would keep a task with data from getting its next
/// spec, or its previous one after a failed release. Tasks that have a choice go elsewhere.
pub(super) fn nodes_wanted_by_updates(
    store: &Store,
    loads: &NodeLoads,
    service: &str,
    reservation: &TaskReservation,
    count: usize,
) -> BTreeSet<usize> {
    let mut wanted = BTreeSet::new();
    for other in store.services().filter(|other| other.id.as_str() != service) {
        let is_released = || store.operation(&Subject::Rollout(stack_of(&other.spec)).id()).is_some();
        let previous = other.previous_spec.as_deref().filter(|old| room_of(old) != room_of(&other.spec));
        let previous = previous.filter(|_| spec_after_failure(other).is_some() || is_released());
        if previous.is_none() && !is_update_in_progress(other) {
            continue;
        }
        let runs = |task: &&Arc<Task>| task.is_active() && task.status.state >= TaskState::Assigned;
        for task in store.tasks_of_service(other.id.as_str()).filter(runs) {
            let next = if is_task_up_to_date(store, other, task) { previous } else { Some(&other.spec) };
            let Some((next, at)) = next.zip(loads.index_of_node(task.node_id.as_str())) else { continue };
            if task.slot != 0 && find_node_of_data(store, other, task).is_none() {
                continue;
            }
            let mut load = loads.0[at].clone();
            load.release(task);
            (0..count).for_each(|_| _ = load.reserve_resources(reservation));
            if !load.has_room(&room_of(next)) {
                wanted.insert(at);
            }
        }
    }
    wanted
}
