//! Finds the node that has a task's volumes.

use super::lacks::name;
use crate::plan::constraint;
use crate::store::Store;
use crate::volumes::{is_leaving, move_of, of_slot, of_task_on};
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::Service;
use skep_model::task::Task;
use skep_model::volume::MovePhase;
use std::sync::Arc;

/// Returns the only node on which a task may run; `None` leaves the choice to the scheduler. A constraint that
/// excludes the volume's node wins: the user has said where the task belongs.
pub(super) fn home(store: &Store, service: &Service, task: &Task) -> Option<Arc<Node>> {
    let has_them =
        |node: &&Arc<Node>| !of_task_on(task, node).is_empty() && constraint::matches(&task.spec.placement, node);
    let slot = task.slot.to_string();
    let holders: Vec<&Arc<Node>> = store.nodes().filter(has_them).collect();
    let recorded = holders.iter().find(|node| service.homes.get(&slot) == Some(&node.id));
    // The receiver of a move has the volumes a moment before they are whole.
    if let Some(node) = recorded.or_else(|| holders.iter().find(|node| is_leaving(task, node))) {
        return Some(Arc::clone(node));
    }
    // Where all slots name one volume, each copy of it belongs to one slot.
    let names = |slot| of_slot(&task.spec, &task.service_name, slot);
    let is_taken = |node: &Node| {
        let mut tasks = store.tasks_of_node(node.id.as_str());
        service.homes.iter().any(|(other, home)| *other != slot && *home == node.id)
            || tasks.any(|other| other.service_id == task.service_id && other.slot != task.slot && other.is_wanted())
    };
    let (taken, free): (Vec<&Arc<Node>>, Vec<_>) =
        holders.into_iter().partition(|node| names(1) == names(2) && is_taken(node));
    let is_up = |node: &Node| node.status.state != NodeState::Down && node.spec.availability == Availability::Active;
    let best = free.into_iter().max_by_key(|node| (of_task_on(task, node).len(), is_up(node)))?;
    // A further replica does not wait for a copy that it never used.
    (taken.is_empty() || is_up(best)).then(|| Arc::clone(best))
}

/// Explains why a task waits for its home; `unfit` is the scheduler's reason against that node.
pub(super) fn explain(store: &Store, task: &Task, node: &Node, unfit: &str) -> String {
    let volumes = of_task_on(task, node);
    let volume = volumes.first().map_or("", String::as_str);
    let moving = move_of(node, &volumes)
        .map(|moving| (moving, store.node(moving.to.as_str()).map_or(moving.to.as_str(), |to| name(to))));
    let state = match (moving, node.status.state, node.spec.availability) {
        (_, NodeState::Down, _) => "which is down".to_owned(),
        (Some((moving, to)), ..) if moving.phase != MovePhase::Failed => format!("and moves to {to}"),
        (Some((moving, to)), _, Availability::Drain) => {
            format!("which is drained; its move to {to} failed: {}", moving.error)
        }
        (_, _, Availability::Drain) => "which is drained: make it active, or see skep volume move".to_owned(),
        (_, _, Availability::Pause) => "which is paused".to_owned(),
        _ if node.description.shutting_down => "which is shutting down".to_owned(),
        (_, NodeState::Unknown | NodeState::Disconnected, _) => "which has not reported yet".to_owned(),
        (_, NodeState::Ready, Availability::Active) => format!("but {unfit}"),
    };
    format!("no suitable node (volume {volume} is on node {}, {state})", name(node))
}
