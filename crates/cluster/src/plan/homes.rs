//! Keeps each slot with its volumes: remembers their node, sends the slot's tasks there, and has the volumes moved
//! when that node is drained.

use super::draft::Draft;
use super::schedule::{Filters, Loads, name};
use crate::store::Store;
use crate::volumes::{binding, binds, move_of, of_task_on};
use skep_model::level::Level;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::volume::{MovePhase, VolumeMove};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Records where the slots run that have volumes. Several nodes may have a volume of that name, from before the
/// task stayed with it, or for other slots.
pub(super) fn record(draft: &mut Draft<'_>, service: &Service) {
    if !binds(service) {
        return;
    }
    let running = draft.store.tasks_of_service(service.id.as_str());
    let running = running.filter(|task| task.is_wanted() && task.status.state == TaskState::Running);
    // Of two tasks in an update, the one that stays is the newer.
    let mut bound: Vec<&Arc<Task>> = running.filter(|task| !binding(&draft.store, task).is_empty()).collect();
    bound.sort_by_key(|task| task.created_index);
    let homes: Vec<_> = bound.into_iter().map(|task| (task.slot.to_string(), task.node_id.clone())).collect();
    draft.edit_service(service.id.as_str(), |service| service.homes.extend(homes));
}

/// Takes back a drain's moves that have not stopped a task yet, once the node is not drained any more.
pub(super) fn undrain(draft: &mut Draft<'_>, id: &str) {
    if draft.store.node(id).is_some_and(|node| !node.moves.is_empty() && node.spec.availability != Availability::Drain)
    {
        draft.edit_node(id, |node| {
            node.moves.retain(|moving| !(moving.by_drain && moving.phase == MovePhase::Failed));
            for moving in node.moves.iter_mut().filter(|moving| moving.by_drain && moving.phase == MovePhase::Copying) {
                // As a failure, so that the leader removes what was copied.
                (moving.phase, moving.by_drain, moving.error) =
                    (MovePhase::Failed, false, "the drain was taken back".into());
            }
        });
    }
}

/// Lets a running task stay on its drained node while its volumes are copied, and begins that move.
pub(super) fn stays_for_copy(draft: &mut Draft<'_>, task: &Task) -> bool {
    let volumes = binding(&draft.store, task);
    let Some(node) = draft.store.node(task.node_id.as_str()).cloned().filter(|_| !volumes.is_empty()) else {
        return false;
    };
    if let Some(moving) = move_of(&node, &volumes).filter(|moving| moving.by_drain || moving.phase != MovePhase::Failed)
    {
        return moving.phase == MovePhase::Copying;
    }
    let volumes = group(&draft.store, &node, volumes);
    let tasks =
        |other: &&Arc<Node>| draft.store.tasks_of_node(other.id.as_str()).filter(|task| task.is_wanted()).count();
    let loads = Loads::of(&draft.store);
    let targets = draft.store.nodes().filter(|to| refusal_with(&draft.store, &loads, &node, to, &volumes).is_none());
    let Some(to) = targets.min_by_key(tasks).map(|to| to.id.clone()) else { return false };
    draft.done(|| format!("task {} stays on drained node {} while its volumes are copied to {to}", task.id, node.id));
    let id = draft.fresh_id();
    draft.edit_node(node.id.as_str(), |node| {
        node.moves.retain(|moving| moving.volumes.is_disjoint(&volumes));
        node.moves.push(VolumeMove {
            id,
            volumes,
            to,
            phase: MovePhase::Copying,
            by_drain: true,
            ..VolumeMove::default()
        });
    });
    true
}

/// Adds the volumes that must go along with these: those that tasks on the node use together with one of them.
pub(crate) fn group(store: &Store, node: &Node, mut volumes: BTreeSet<String>) -> BTreeSet<String> {
    let of_service = |task: &&Arc<Task>| {
        store
            .service(task.service_id.as_str())
            .is_some_and(|service| task.is_wanted() || service.spec_version == task.spec_version)
    };
    let mut uses: Vec<_> =
        store.tasks_of_node(node.id.as_str()).filter(of_service).map(|task| of_task_on(task, node)).collect();
    while let Some(at) = uses.iter().position(|used| !used.is_disjoint(&volumes)) {
        volumes.append(&mut uses.swap_remove(at));
    }
    volumes
}

/// Says why volumes cannot move between two nodes now.
pub(crate) fn refusal(store: &Store, from: &Node, to: &Node, volumes: &BTreeSet<String>) -> Option<String> {
    refusal_with(store, &Loads::of(store), from, to, volumes)
}

fn refusal_with(store: &Store, loads: &Loads, from: &Node, to: &Node, volumes: &BTreeSet<String>) -> Option<String> {
    let is_unfit = |node: &&Node| node.status.state == NodeState::Down || node.level() < Some(Level::INVENTORIES);
    if let Some(node) = [from, to].into_iter().find(is_unfit) {
        return Some(format!("node {} is down or runs a skep older than {}", name(node), Level::INVENTORIES));
    }
    let mut moves = store.nodes().flat_map(|node| &node.moves);
    let is_awaited =
        moves.any(|other| other.to == to.id && other.phase != MovePhase::Failed && !other.volumes.is_disjoint(volumes));
    if is_awaited || !to.volumes.is_disjoint(volumes) {
        return Some(format!("node {} has a volume of that name already: remove it there first", name(to)));
    }
    let load = loads.position(to.id.as_str()).map(|at| &loads.0[at]);
    let users = store.tasks_of_node(from.id.as_str()).filter(|task| task.is_wanted());
    users.filter(|task| !of_task_on(task, from).is_disjoint(volumes)).find_map(|task| {
        if binding(store, task).is_empty() {
            return Some(format!("task {} uses it and would not go along", task.slot_name()));
        }
        let filters = Filters::of(store, task);
        let siblings = store
            .tasks_of_node(to.id.as_str())
            .filter(|other| other.service_id == task.service_id && other.is_wanted());
        let siblings = u32::try_from(siblings.count()).unwrap_or(u32::MAX);
        let fits = filters.suits(to) && load.is_some_and(|load| filters.fits(load, siblings));
        (!fits).then(|| format!("task {} uses it and cannot run on node {}", task.slot_name(), name(to)))
    })
}
