//! Keeps the way back open while an update takes a service to another node's bind mounts. The new node becomes the
//! replica's home as soon as a task is ready there, so only a constraint can return the service to its data.

use crate::bind_mounts::{data_directories, names_one_node, present_homes, stays_with_bind_mounts};
use crate::placement_constraint::node_satisfies_placement;
use crate::rollback::spec_to_restore;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::bind_mounts::names_a_node;
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, ServiceSpec, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_model::task_bind_mounts::constraints_that_name_a_node;
use std::collections::BTreeSet;
use std::time::Duration;

/// An update stays paused even if its task recovers. After this time, such a task has the newer data.
const TAKEOVER_TIME: Duration = Duration::from_secs(60);

/// The constraints that name the node with a service's data.
pub(crate) struct WayBack(BTreeSet<String>);

impl WayBack {
    /// Finds the way back for the update to `next`, if that is the service's first move or follows a failed one.
    pub(crate) fn find(store: &Store, present: &Service, next: &ServiceSpec, now: Timestamp) -> Option<Self> {
        let kept = data_directories(&next.task);
        let keeps_directory = data_directories(&present.spec.task).all().any(|directory| kept.overlaps(directory));
        if !stays_with_bind_mounts(&present.spec) || present.spec.mode.is_job() || !keeps_directory {
            return None;
        }
        match names_one_node(&present.spec.task.placement) {
            true => Self::of_failed_move(store, present, now),
            false => Self::of_first_move(store, present, next),
        }
    }

    /// A service that does not run has none, because its directories may have been moved and not copied.
    fn of_first_move(store: &Store, present: &Service, next: &ServiceSpec) -> Option<Self> {
        let tasks = Vec::from_iter(store.tasks_of_service(present.id.as_str()).filter(|task| task.is_active()));
        let node = store.node(tasks.first()?.node_id.as_str())?;
        let runs_there = node.status.state == NodeState::Ready
            && tasks.iter().all(|task| task.node_id == node.id && task.status.state == TaskState::Running);
        let leaves = names_one_node(&next.task.placement) && !node_satisfies_placement(&next.task.placement, node);
        (runs_there && leaves).then(|| Self([format!("node.hostname=={}", node.description.hostname)].into()))
    }

    fn of_failed_move(store: &Store, present: &Service, now: Timestamp) -> Option<Self> {
        let update = present.update_status.as_ref()?;
        let required = match update.state {
            UpdateState::Updating => Duration::ZERO,
            UpdateState::Paused => TAKEOVER_TIME,
            _ => return None,
        };
        let mut moved = store.tasks_of_service(present.id.as_str()).filter(|task| {
            task.meta.created_at >= update.started_at && task.spec.placement == present.spec.task.placement
        });
        if moved.any(|task| running_time(task, now).is_some_and(|time| time >= required)) {
            return None;
        }
        let earlier = constraints_that_name_a_node(&spec_to_restore(store, present)?.0.task.placement);
        let has_moved = !earlier.is_empty() && earlier != constraints_that_name_a_node(&present.spec.task.placement);
        has_moved.then_some(Self(earlier))
    }

    /// Sends the service back if `next` only withdraws the constraint of the failed move.
    pub(crate) fn take_unless_moved(&self, store: &Store, present: &Service, next: &mut ServiceSpec) {
        if names_one_node(&next.task.placement) || !stays_with_bind_mounts(next) {
            return;
        }
        let mut back = next.clone();
        self.put_into(&mut back);
        let is_allowed = |node: &Node| node_satisfies_placement(&back.task.placement, node);
        let tasks = store.tasks_of_service(present.id.as_str()).filter(|task| task.is_active());
        let homes = present_homes(store, next).into_iter().map(|home| &home.node);
        let mut used = homes.chain(tasks.map(|task| &task.node_id)).filter_map(|id| store.node(id.as_str()));
        let has_left = used.any(|node| !is_allowed(node));
        if has_left && store.nodes().any(|node| is_allowed(node)) {
            *next = back;
        }
    }

    /// Puts the constraints in the place of those of `spec` that name a node.
    pub(crate) fn put_into(&self, spec: &mut ServiceSpec) {
        let constraints = &mut spec.task.placement.constraints;
        constraints.retain(|constraint| !names_a_node(constraint));
        constraints.extend(self.0.iter().cloned());
    }
}

fn running_time(task: &Task, now: Timestamp) -> Option<Duration> {
    let end = if task.ended_at.is_set() { task.ended_at } else { now };
    task.running_at.is_set().then(|| end.duration_since(task.running_at))
}
