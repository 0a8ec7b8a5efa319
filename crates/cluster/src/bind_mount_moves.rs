//! Keeps the way back open while an update takes a service to another node's bind mounts. The new node becomes the
//! replica's home as soon as a task is ready there, so only a constraint can return the service to its data.

use crate::bind_mounts::{
    can_take_back, data_directories, homes_of_service, is_named_by, names_one_node, present_homes,
    stays_with_bind_mounts,
};
use crate::placement_constraint::node_satisfies_placement;
use crate::store::Store;
use skep_model::bind_mounts::{BindMountMove, names_a_node};
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, ServiceSpec, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_model::task_bind_mounts::constraints_that_name_a_node;
use std::collections::BTreeSet;

/// The constraints that name the node with a service's data.
pub(crate) struct WayBack(BTreeSet<String>);

impl WayBack {
    /// Finds the way back for the update to `next`, if that is the service's first move or follows a failed one.
    pub(crate) fn find(store: &Store, present: &Service, next: &ServiceSpec) -> Option<Self> {
        let kept = data_directories(&next.task);
        let keeps_directory = data_directories(&present.spec.task).all().any(|directory| kept.overlaps(directory));
        if !stays_with_bind_mounts(&present.spec) || present.spec.mode.is_job() || !keeps_directory {
            return None;
        }
        match names_one_node(&present.spec.task.placement) {
            true => Self::of_failed_move(store, &present.spec).or_else(|| Self::before_arrival(store, present)),
            false => Self::of_first_move(store, present, next),
        }
    }

    /// Also works for a service that has been removed since.
    pub(crate) fn of_failed_move(store: &Store, spec: &ServiceSpec) -> Option<Self> {
        find_failed_move(store, &spec.name).map(|failed| Self(failed.way_back.clone()))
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

    /// A move has no record until a task has mounted the directories of the new node.
    fn before_arrival(store: &Store, present: &Service) -> Option<Self> {
        let earlier = constraints_that_name_a_node(&present.previous_spec.as_ref()?.task.placement);
        let is_left = |node: &Node| is_named_by(&earlier, node);
        let is_at_origin = !earlier.is_empty() && home_nodes(store, &present.spec).any(is_left);
        (is_at_origin && !has_arrived(store, &present.spec)).then_some(Self(earlier))
    }

    /// Sends the service back if `next` only withdraws the constraint of the failed move.
    pub(crate) fn take_unless_moved(&self, store: &Store, next: &mut ServiceSpec) {
        if names_one_node(&next.task.placement) || !stays_with_bind_mounts(next) {
            return;
        }
        let mut back = next.clone();
        self.put_into(&mut back);
        let is_allowed = |node: &Node| node_satisfies_placement(&back.task.placement, node);
        let used = active_tasks(store, &next.name).filter_map(|task| store.node(task.node_id.as_str()));
        let has_left = used.map(AsRef::as_ref).chain(home_nodes(store, next)).any(|node| !is_allowed(node));
        if has_left && store.nodes().any(|node| can_take_back(node, &back.task.placement)) {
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

/// Finds the move of the service `name` if a task has failed on the new node, or none runs there yet.
pub(crate) fn find_failed_move<'a>(store: &'a Store, name: &str) -> Option<&'a BindMountMove> {
    let moving = homes_of_service(store, name)?.unconfirmed_move.as_ref()?;
    let runs = |task: &Task| task.status.state == TaskState::Running && is_on_new_node(store, moving, task);
    (moving.failed_at.is_set() || !active_tasks(store, name).any(runs)).then_some(moving)
}

/// Whether the node that the service's constraints name has newer data than any that they have named before.
pub(crate) fn has_move_succeeded(store: &Store, service: &Service) -> bool {
    let spec = &service.spec;
    match service.update_status.as_ref().map(|status| status.state) {
        Some(UpdateState::Updating) => false,
        // An update stays paused even if its task recovers.
        Some(UpdateState::Paused) => {
            has_arrived(store, spec)
                && homes_of_service(store, &spec.name).is_some_and(|homes| homes.unconfirmed_move.is_none())
        }
        _ => find_failed_move(store, &spec.name).is_none(),
    }
}

pub(crate) fn is_on_new_node(store: &Store, moving: &BindMountMove, task: &Task) -> bool {
    store.node(task.node_id.as_str()).is_some_and(|node| !is_named_by(&moving.way_back, node))
}

fn has_arrived(store: &Store, spec: &ServiceSpec) -> bool {
    home_nodes(store, spec).any(|node| node_satisfies_placement(&spec.task.placement, node))
}

fn home_nodes<'a>(store: &'a Store, spec: &ServiceSpec) -> impl Iterator<Item = &'a Node> + use<'a> {
    present_homes(store, spec).into_iter().filter_map(|home| store.node(home.node.as_str())).map(AsRef::as_ref)
}

fn active_tasks<'a>(store: &'a Store, name: &str) -> impl Iterator<Item = &'a Task> + use<'a> {
    let tasks = store.service_by_name(name).into_iter().flat_map(|service| store.tasks_of_service(service.id.as_str()));
    tasks.map(|task| &**task).filter(|task| task.is_active())
}
