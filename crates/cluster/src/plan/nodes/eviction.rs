//! Evicts tasks from nodes that are drained, down or removed, or no longer satisfy the task's constraints or
//! reservations.

use super::stranded_tasks;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, create_start_first_replacement, create_task_in_slot, evaluate_restart_policy,
    is_returning, is_task_up_to_date, placement_allows_node, slot_key_of_task, task_age_sort_key,
};
use crate::plan::volumes::{
    VolumeMoveRequestOutcome, move_volumes_for_constraints, uses_superseded_volume_copy, volumes_on_excluded_node,
};
use crate::store::Store;
use crate::volumes;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, ServiceMode, TaskResources, UpdateOrder};
use skep_model::task::{AssignedGenericResource, Task, TaskState};
use skep_model::volume::VolumeMovePhase;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a node may be down before its tasks are orphaned.
const ORPHAN_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Why a task must leave its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EvictionReason {
    Gone,
    Down,
    Drained,
    Constraints,
    Resources,
    Grants,
    VolumesMove,
    StaleCopy,
}

impl EvictionReason {
    fn message(self) -> &'static str {
        match self {
            Self::Gone => "node was removed",
            Self::Down => "node is down",
            Self::Drained => "node is drained",
            Self::Constraints => "assigned node no longer meets constraints",
            Self::Resources => "assigned node no longer has the reserved resources",
            Self::Grants => "assigned node no longer allows the access to its host",
            Self::VolumesMove => "its volumes move to another node",
            Self::StaleCopy => "another copy of its volume was chosen",
        }
    }
}

pub(crate) fn evict_tasks_from_nodes(draft: &mut DraftPlan<'_>, nodes: &BTreeSet<String>) {
    // The empty id stands for tasks that have no node yet.
    for id in nodes.iter().filter(|id| !id.is_empty()) {
        let tasks: Vec<Arc<Task>> = draft.store.tasks_of_node(id).cloned().collect();
        let node = draft.store.node(id).cloned();
        let overfull = node.as_deref().map(|node| overcommitted_tasks(node, &tasks)).unwrap_or_default();
        for task in tasks.iter().filter(|task| !task.status.state.is_terminal()) {
            let reason = node
                .as_deref()
                .map_or(Some(EvictionReason::Gone), |node| eviction_reason(&draft.store, node, task, &overfull));
            if let Some(reason) = reason.filter(|_| task.is_active())
                && !should_defer_eviction(draft, task, reason)
            {
                evict_task(draft, task, reason);
            }
            mark_orphaned(draft, node.as_deref(), task);
        }
    }
}

/// Whether a task that must leave its node should keep running there for now, because its data must move first or
/// its replacement is not running yet.
fn should_defer_eviction(draft: &mut DraftPlan<'_>, task: &Task, reason: EvictionReason) -> bool {
    match reason {
        // A task with bound volumes is stopped by the last phase of their move. Without a move, stopping it would only
        // cause downtime.
        EvictionReason::Drained => {
            !volumes::volumes_pinning_task_to_node(&draft.store, task).is_empty()
                || crate::bind_mounts::is_task_pinned(&draft.store, task)
                || try_keep_task_until_replaced(draft, task)
        }
        EvictionReason::Constraints => {
            let Some(service) = draft.store.service(task.service_id.as_str()).cloned() else { return false };
            match move_volumes_for_constraints(draft, &service, task) {
                Some(VolumeMoveRequestOutcome::Moving(_)) => true,
                Some(VolumeMoveRequestOutcome::Blocked(reason)) => {
                    draft.record_wait_reason(|| {
                        let (name, slot) = (&service.spec.name, task.slot_name());
                        format!("service {name}: {slot} stays on a node that its constraints exclude: {reason}")
                    });
                    true
                }
                None => task.status.state == TaskState::Running && is_at_excluded_home(&draft.store, &service, task),
            }
        }
        _ => false,
    }
}

fn is_at_excluded_home(store: &Store, service: &Service, task: &Task) -> bool {
    crate::bind_mounts::find_excluded_home(store, service, task).is_some_and(|home| home.node == task.node_id)
}

/// Whether a task runs against its constraints because of its data, and would not be started again if it ended.
pub(crate) fn is_held_on_excluded_node(store: &Store, service: &Service, task: &Task) -> bool {
    let Some(node) = store.node(task.node_id.as_str()) else { return false };
    if !task.is_active() || task.status.state != TaskState::Running {
        return false;
    }
    let held = volumes_on_excluded_node(store, service, task);
    if held.is_empty() {
        return is_at_excluded_home(store, service, task);
    }
    // While an update waits for the volumes, the task's own spec is started again.
    !placement_allows_node(store, task, node)
        && volumes::find_volume_move(node, &held).is_none_or(|moving| moving.phase == VolumeMovePhase::Failed)
}

fn eviction_reason(store: &Store, node: &Node, task: &Task, overfull: &BTreeSet<String>) -> Option<EvictionReason> {
    if node.status.state == NodeState::Down {
        return Some(EvictionReason::Down);
    }
    if volumes::are_volumes_leaving_node(task, node) {
        return Some(EvictionReason::VolumesMove);
    }
    if !task.spec.container.host_access.required_node_permissions().is_subset(&node.description.grants) {
        return Some(EvictionReason::Grants);
    }
    if node.spec.availability == Availability::Drain {
        return Some(EvictionReason::Drained);
    }
    if node.spec.availability == Availability::Active && !placement_allows_node(store, task, node) {
        return Some(EvictionReason::Constraints);
    }
    overfull.contains(task.id.as_str()).then_some(EvictionReason::Resources)
}

/// Returns the ids of the tasks that no longer fit on `node`, for example after a reboot with less memory. The node's
/// resources go to the reservations of the oldest tasks first.
fn overcommitted_tasks(node: &Node, tasks: &[Arc<Task>]) -> BTreeSet<String> {
    if node.spec.availability != Availability::Active {
        return BTreeSet::new();
    }
    let mut kept: Vec<&Arc<Task>> = tasks.iter().filter(|task| task.is_active()).collect();
    kept.sort_by(|a, b| task_age_sort_key(a).cmp(&task_age_sort_key(b)));
    let mut left = RemainingResources::for_node(node);
    let reserves = |task: &&Arc<Task>| has_reservations(&task.spec.resources);
    kept.into_iter().filter(reserves).filter(|task| !left.try_reserve(task)).map(|task| task.id.0.clone()).collect()
}

/// Whether a task reserves any resources.
pub(crate) fn has_reservations(resources: &TaskResources) -> bool {
    resources.reserve_nano_cpus != 0 || resources.reserve_memory_bytes != 0 || !resources.reserve_generic.is_empty()
}

/// A node's resources, less its tasks' reservations.
struct RemainingResources<'a> {
    nano_cpus: i64,
    memory_bytes: i64,
    counted: BTreeMap<&'a str, i64>,
    named: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> RemainingResources<'a> {
    fn for_node(node: &'a Node) -> Self {
        let has = &node.description;
        let names = |(kind, names): (&'a String, &'a BTreeSet<String>)| {
            (kind.as_str(), names.iter().map(String::as_str).collect())
        };
        Self {
            nano_cpus: has.nano_cpus,
            memory_bytes: has.memory_bytes,
            counted: has.generic_resources.iter().map(|(kind, count)| (kind.as_str(), *count)).collect(),
            named: has.named_resources.iter().map(names).collect(),
        }
    }

    /// Subtracts a task's reservations. Returns false, and subtracts nothing, if they do not fit.
    fn try_reserve(&mut self, task: &Task) -> bool {
        let wanted = &task.spec.resources;
        let there = wanted.reserve_nano_cpus <= self.nano_cpus
            && wanted.reserve_memory_bytes <= self.memory_bytes
            && wanted
                .reserve_generic
                .iter()
                .all(|(kind, count)| self.has_generic_resource(task.resources.get(kind), kind, *count));
        if there {
            self.nano_cpus -= wanted.reserve_nano_cpus;
            self.memory_bytes -= wanted.reserve_memory_bytes;
            for (kind, count) in &wanted.reserve_generic {
                self.subtract_generic_resource(task.resources.get(kind), kind, *count);
            }
        }
        there
    }

    fn has_generic_resource(&self, given: Option<&AssignedGenericResource>, kind: &str, count: i64) -> bool {
        match given {
            Some(AssignedGenericResource::Named(names)) => {
                self.named.get(kind).is_some_and(|left| names.iter().all(|name| left.contains(name.as_str())))
            }
            Some(AssignedGenericResource::Count(_)) | None => count <= self.counted.get(kind).copied().unwrap_or(0),
        }
    }

    fn subtract_generic_resource(&mut self, given: Option<&AssignedGenericResource>, kind: &str, count: i64) {
        match given {
            Some(AssignedGenericResource::Named(names)) => {
                let left = self.named.get_mut(kind);
                left.into_iter().for_each(|left| left.retain(|name| !names.contains(*name)));
            }
            Some(AssignedGenericResource::Count(_)) | None => {
                self.counted.get_mut(kind).into_iter().for_each(|left| *left -= count);
            }
        }
    }
}

/// Evicts a service's tasks that use an outdated copy of a volume. This happens if a user switches the volume to
/// another node's copy just as a task is being scheduled.
///
/// Also looks again at its tasks on drained nodes, since a change of the service may have freed them from their data, or
/// the replacement of a `start-first` task may have failed.
pub(crate) fn evict_or_replace_service_tasks(draft: &mut DraftPlan<'_>, service: &Service) {
    if volumes::has_volume_affinity(service) {
        let is_misplaced = |task: &&Arc<Task>| task.is_active() && uses_superseded_volume_copy(&draft.store, task);
        let tasks = draft.store.tasks_of_service(service.id.as_str()).filter(is_misplaced);
        for task in tasks.cloned().collect::<Vec<_>>() {
            evict_task(draft, &task, EvictionReason::StaleCopy);
        }
    }
    let drained = |task: &&Arc<Task>| {
        let node = draft.store.node(task.node_id.as_str());
        let drained = |node: &Node| {
            node.spec.availability == Availability::Drain
                && eviction_reason(&draft.store, node, task, &BTreeSet::new()) == Some(EvictionReason::Drained)
        };
        task.is_active() && !task.status.state.is_terminal() && node.is_some_and(|node| drained(node))
    };
    let tasks: Vec<Arc<Task>> = draft.store.tasks_of_service(service.id.as_str()).filter(drained).cloned().collect();
    for task in tasks {
        if !should_defer_eviction(draft, &task, EvictionReason::Drained) {
            evict_task(draft, &task, EvictionReason::Drained);
        }
    }
    if is_start_first(service) {
        withdraw_needless_successors(draft, service);
    }
}

/// Stops each successor that has found no node, if its task may stay after all, as when a drain was undone.
fn withdraw_needless_successors(draft: &mut DraftPlan<'_>, service: &Service) {
    let store = &draft.store;
    let may_stay = |old: &Task| {
        old.is_active()
            && old.status.state == TaskState::Running
            && is_task_up_to_date(store, service, old)
            && store
                .node(old.node_id.as_str())
                .is_some_and(|node| eviction_reason(store, node, old, &BTreeSet::new()).is_none())
    };
    let is_needless = |task: &&Arc<Task>| {
        task.is_active()
            && task.node_id.is_empty()
            && task.beside.as_ref().and_then(|old| store.task(old.as_str())).is_some_and(|old| may_stay(old))
    };
    let needless: Vec<_> =
        store.tasks_of_service(service.id.as_str()).filter(is_needless).map(|task| task.id.clone()).collect();
    for id in needless {
        draft.add_action_to_report(|| format!("service {}: task {id} is no longer needed", service.spec.name));
        draft.advance_desired_state(id.as_str(), TaskState::Shutdown);
    }
}

fn is_start_first(service: &Service) -> bool {
    let order = service.spec.update.as_ref().map(|config| config.order);
    matches!(service.spec.mode, ServiceMode::Replicated { .. }) && order == Some(UpdateOrder::StartFirst)
}

/// Keeps a running task on its drained node until a replacement task runs elsewhere. This applies if the service's
/// update order is `start-first`, or if the replica is already being moved to another node. Returns whether the task
/// stays.
fn try_keep_task_until_replaced(draft: &mut DraftPlan<'_>, task: &Task) -> bool {
    let Some(service) = draft.store.service(task.service_id.as_str()).cloned() else { return false };
    let running = task.status.state == TaskState::Running;
    let key = slot_key_of_task(task);
    let goes_on = evaluate_restart_policy(&service, &key, task, draft.now) == SlotRestartDecision::Fill;
    // A successor could not run elsewhere without the volumes.
    let is_pinned = !volumes::volumes_pinning_task_to_node(&draft.store, task).is_empty()
        || crate::bind_mounts::is_task_pinned(&draft.store, task);
    if service.pending_delete || !running || is_pinned {
        return false;
    }
    let slot: Vec<Arc<Task>> =
        draft.store.tasks_of_service(service.id.as_str()).filter(|other| other.slot == task.slot).cloned().collect();
    let is_moved = slot.iter().any(|other| other.beside.as_ref() == Some(&task.id) && other.is_active());
    if !(is_moved || (is_start_first(&service) && goes_on)) {
        return false;
    }
    // The write that stops a replacement in this plan may be dropped, so leave that case to the next plan.
    let stored = |other: &Task| draft.original_task(other.id.as_str()).is_some_and(|stored| stored.is_active());
    let successor = slot.iter().any(|other| other.id != task.id && (other.is_active() || stored(other)));
    // An outdated task is replaced by one with the current spec, regardless of the update's parallelism and delay.
    if !successor {
        create_start_first_replacement(draft, &service, &key, task, &slot);
    }
    draft.record_wait_reason(|| {
        format!("task {} stays on drained node {} until its successor runs", task.id, task.node_id)
    });
    true
}

/// Stops or strands a task and, for a replicated service, immediately creates a replacement to run on another node.
fn evict_task(draft: &mut DraftPlan<'_>, task: &Task, reason: EvictionReason) {
    if reason == EvictionReason::Down && stranded_tasks::may_be_stranded(&draft.store, task) {
        draft.edit_task_in_place(task.id.as_str(), |task| task.stranded = true);
    } else {
        draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
    }
    if matches!(reason, EvictionReason::Constraints | EvictionReason::Resources | EvictionReason::Grants) {
        draft.set_task_error_message(task.id.as_str(), reason.message());
    }
    draft.add_action_to_report(|| format!("task {} leaves node {}: {}", task.id, task.node_id, reason.message()));
    let Some(service) = draft.store.service(task.service_id.as_str()).cloned() else { return };
    // A job fills its own slots, within its concurrency limit.
    let others_fill = service.spec.mode.is_one_task_per_node() || service.spec.mode.is_job();
    if service.pending_delete || others_fill || is_slot_occupied(draft, &service, task) {
        return;
    }
    let key: SlotKey = slot_key_of_task(task);
    // A volume move is not a task exit, so the restart policy does not apply.
    if reason == EvictionReason::VolumesMove
        || evaluate_restart_policy(&service, &key, task, draft.now) == SlotRestartDecision::Fill
    {
        create_task_in_slot(draft, &service, &key, Some(task));
    }
}

fn is_slot_occupied(draft: &DraftPlan<'_>, service: &Service, task: &Task) -> bool {
    let mut slot = draft.store.tasks_of_service(service.id.as_str()).filter(|other| other.slot == task.slot);
    slot.any(|other| other.is_active() || is_returning(&draft.store, other))
}

/// Marks a task as orphaned if its node was removed or has been down for too long. A stranded task may still serve.
fn mark_orphaned(draft: &mut DraftPlan<'_>, node: Option<&Node>, task: &Task) {
    let lost_at = match node {
        None => draft.now,
        Some(_) if draft.store.task(task.id.as_str()).is_some_and(|task| task.is_stranded()) => return,
        Some(node) if node.status.state == NodeState::Down => node.status.since.saturating_add(ORPHAN_AFTER),
        Some(_) => return,
    };
    if lost_at > draft.now {
        draft.schedule_replan(lost_at);
        return;
    }
    let now = draft.now;
    draft.edit_task_in_place(task.id.as_str(), |task| {
        task.status.state = TaskState::Orphaned;
        task.status.timestamp = now;
        task.status.message = "node is gone".into();
        task.desired_state = task.desired_state.max(TaskState::Shutdown);
    });
}
