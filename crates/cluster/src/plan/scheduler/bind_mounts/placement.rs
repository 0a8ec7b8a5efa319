//! Decides on which node a task finds the data of its bind mounts.

use super::after_restore::{explain_doubt, explain_wait_for_workers};
use crate::bind_mounts::{
    belongs_with, data_directories, find_home, find_last_home, is_being_freed, names_one_node, stack_of,
    stays_with_bind_mounts,
};
use crate::placement_constraint::node_satisfies_placement;
use crate::plan::node_suitability::find_replacement;
use crate::plan::tasks::slots::task_age_sort_key;
use crate::store::Store;
use skep_model::bind_mounts::{BindMountHome, DataDirectories};
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::project_paths::{PathKind, labelled_paths};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Where a task's bind mounts allow it to run.
pub(in crate::plan::scheduler) enum BindMountPlacement {
    /// No directory ties the task to a node. The first of these sets of nodes that can run the task should.
    Unused { preferred: Vec<BTreeSet<NodeId>> },
    /// The task must run on this node, which has `directory`.
    At { node: Arc<Node>, directory: String },
    /// The task must wait, for the given reason.
    Unavailable(String),
}

pub(in crate::plan::scheduler) fn decide_bind_mount_placement(
    store: &Store,
    service: &Service,
    task: &Task,
) -> BindMountPlacement {
    if is_being_freed(service) {
        let last = find_node_of_predecessor(store, task);
        return BindMountPlacement::Unused { preferred: vec![BTreeSet::from_iter(last)] };
    }
    if let Some(reason) = explain_doubt(store, service, task) {
        return BindMountPlacement::Unavailable(format!("{reason}: see skep service why"));
    }
    if let Some(reason) = explain_wait_for_workers(store, task) {
        return BindMountPlacement::Unavailable(reason);
    }
    let directories = data_directories(&task.spec);
    if names_one_node(&task.spec.placement) {
        let is_named = |home: &&BindMountHome| {
            is_allowed(store, task, &home.node)
                && store.node(home.node.as_str()).is_some_and(|node| find_replacement(store, node).is_none())
        };
        if find_home(store, task).filter(is_named).is_none() {
            return BindMountPlacement::Unused { preferred: Vec::new() };
        }
    }
    if let Some(home) = find_home(store, task) {
        let directory = directories.all().find(|directory| home.directories.overlaps(directory));
        return place_at_home(store, task, home, directory.unwrap_or_default());
    }
    follow_homes_of_others(store, service, task, &directories)
        .or_else(|| follow_starting_task(store, service, task, &directories))
        .or_else(|| stay_with_earlier_directories(store, service, task))
        .unwrap_or_else(|| BindMountPlacement::Unused {
            preferred: preferred_nodes(store, service, task, &directories),
        })
}

/// Finds the node of the replica's last task, unless that was rejected there or leaves no place for `task`.
fn find_node_of_predecessor(store: &Store, task: &Task) -> Option<NodeId> {
    let is_earlier = |other: &&Arc<Task>| other.slot == task.slot && other.id != task.id && !other.node_id.is_empty();
    let earlier = store.tasks_of_service(task.service_id.as_str()).filter(is_earlier);
    let last = earlier.max_by(|a, b| task_age_sort_key(a).cmp(&task_age_sort_key(b)))?;
    let mut others = store.tasks_of_node(last.node_id.as_str()).filter(|other| other.service_id == task.service_id);
    let may_be_full = task.spec.placement.max_replicas_per_node > 0 && others.any(|other| other.is_active());
    (last.status.state != TaskState::Rejected && !may_be_full).then(|| last.node_id.clone())
}

/// Whether the task's constraints allow a node. Nothing is known against one that has left the swarm.
fn is_allowed(store: &Store, task: &Task, node: &NodeId) -> bool {
    store.node(node.as_str()).is_none_or(|node| node_satisfies_placement(&task.spec.placement, node))
}

/// Finds the node that has taken the name of a home's node. It may be the same machine after it has joined again, or a
/// new one with an empty disk. Only the user knows.
pub(super) fn find_namesake<'a>(store: &'a Store, home: &BindMountHome) -> Option<&'a Node> {
    match store.node(home.node.as_str()) {
        Some(old) => find_replacement(store, old),
        None => store.nodes().map(AsRef::as_ref).find(|node| node.description.hostname == home.hostname),
    }
}

fn place_at_home(store: &Store, task: &Task, home: &BindMountHome, directory: &str) -> BindMountPlacement {
    let problem = match store.node(home.node.as_str()) {
        None if find_namesake(store, home).is_some() => "which was removed, and another node has its name now",
        None => "which is not in the swarm, and must join again",
        Some(_) if !is_allowed(store, task, &home.node) => "which the constraints exclude",
        Some(node) => return BindMountPlacement::At { node: Arc::clone(node), directory: directory.to_owned() },
    };
    let host = &home.hostname;
    BindMountPlacement::Unavailable(format!("directory {directory} is on node {host}, {problem}: see skep service why"))
}

/// Lists the homes of the service and its stack that the task's constraints allow, and whether their service exists.
fn related_homes<'a>(store: &'a Store, service: &Service, task: &Task) -> Vec<(&'a BindMountHome, bool)> {
    let mut found = Vec::new();
    for (name, homes) in store.cluster().into_iter().flat_map(|cluster| &cluster.bind_mount_homes) {
        if !belongs_with(service, name, &homes.stack) {
            continue;
        }
        let exists = store.service_by_name(name).is_some();
        for home in homes.replicas.values().filter(|home| is_allowed(store, task, &home.node)) {
            if exists || store.node(home.node.as_str()).is_some() {
                found.push((home, exists));
            }
        }
    }
    found
}

/// Places a replica's first task where other replicas use its directories. A removed service counts only for a
/// directory that no other uses, as after a rename.
fn follow_homes_of_others(
    store: &Store,
    service: &Service,
    task: &Task,
    directories: &DataDirectories,
) -> Option<BindMountPlacement> {
    let mut users = BTreeMap::<&str, Vec<(&BindMountHome, bool)>>::new();
    for (home, exists) in related_homes(store, service, task) {
        for directory in directories.shared_with(&home.directories) {
            users.entry(directory).or_default().push((home, exists));
        }
    }
    for homes in users.values_mut().filter(|homes| homes.iter().any(|(_, exists)| *exists)) {
        homes.retain(|(_, exists)| *exists);
    }
    let (directory, candidates) = users.first_key_value()?;
    let has_all = |home: &&BindMountHome| users.values().all(|homes| homes.iter().any(|(it, _)| it.node == home.node));
    let is_up =
        |home: &&BindMountHome| store.node(home.node.as_str()).is_some_and(|it| it.status.state == NodeState::Ready);
    if let Some(home) = candidates.iter().map(|(home, _)| *home).filter(has_all).max_by_key(is_up) {
        return Some(place_at_home(store, task, home, directory));
    }
    let mut places = Vec::new();
    for (directory, homes) in &users {
        places.extend(homes.first().map(|(home, _)| format!("{directory} on {}", home.hostname)));
    }
    Some(BindMountPlacement::Unavailable(format!("its directories are on different nodes: {}", places.join(", "))))
}

fn related_services<'a>(store: &'a Store, service: &'a Service) -> impl Iterator<Item = &'a Arc<Service>> {
    store.services().filter(|other| {
        !other.pending_delete
            && belongs_with(service, &other.spec.name, stack_of(&other.spec))
            && stays_with_bind_mounts(&other.spec)
    })
}

/// Lists the related tasks that have a node that `task` may use, but may yet be rejected there.
fn starting_tasks<'a>(store: &'a Store, service: &'a Service, task: &'a Task) -> impl Iterator<Item = &'a Arc<Task>> {
    let tasks = related_services(store, service).flat_map(|other| store.tasks_of_service(other.id.as_str()));
    tasks.filter(|other| {
        other.is_active() && other.status.state >= TaskState::Assigned && is_allowed(store, task, &other.node_id)
    })
}

/// Joins a task that is about to use one of the directories for the first time. After a failure the task waits for the
/// other's outcome instead, or the two could lead each other back to a node without the directory for ever.
fn follow_starting_task(
    store: &Store,
    service: &Service,
    task: &Task,
    directories: &DataDirectories,
) -> Option<BindMountPlacement> {
    for other in starting_tasks(store, service, task) {
        let theirs = data_directories(&other.spec);
        let Some(directory) = directories.shared_with(&theirs).next().map(str::to_owned) else { continue };
        if task.replaces.is_some() && other.status.state < TaskState::Ready {
            let reason = format!("it shares directory {directory} with {}, which is starting", other.slot_name());
            return Some(BindMountPlacement::Unavailable(reason));
        }
        return Some(BindMountPlacement::At { node: Arc::clone(store.node(other.node_id.as_str())?), directory });
    }
    None
}

/// Keeps a replica on its node when an update gives it other directories, because the user has most likely moved or
/// copied the data there. It may go elsewhere once that node has rejected it for lack of them.
fn stay_with_earlier_directories(store: &Store, service: &Service, task: &Task) -> Option<BindMountPlacement> {
    // Otherwise the home may be that of a removed service with this name.
    data_directories(&service.previous_spec.as_ref()?.task).all().next()?;
    let home = find_last_home(store, service, task)?;
    let may_create = labelled_paths(&task.spec.container.labels).any(|(_, kind)| kind == PathKind::Host);
    // A task that had got as far as mounting them would have made them its home.
    let is_rejected = task.earlier_failures.iter().any(|failure| failure.node == home.node);
    let is_possible = store.node(home.node.as_str()).is_some() && is_allowed(store, task, &home.node);
    let directory = home.directories.all().next()?;
    (is_possible && (may_create || !is_rejected)).then(|| place_at_home(store, task, home, directory))
}

/// Prefers the nodes that suit all services that share a directory with the task. Among those, a first attempt prefers
/// the replica's last node, and then those of the stack's removed services, because a directory may have been renamed
/// there. Next come the nodes of the stack's other directories, because a later service may mount several of them.
fn preferred_nodes(
    store: &Store,
    service: &Service,
    task: &Task,
    directories: &DataDirectories,
) -> Vec<BTreeSet<NodeId>> {
    let mut suitable: Vec<&Arc<Node>> = store.nodes().collect();
    for other in related_services(store, service) {
        if directories.shared_with(&data_directories(&other.spec.task)).next().is_some() {
            suitable.retain(|node| node_satisfies_placement(&other.spec.task.placement, node));
        }
    }
    let suitable: BTreeSet<NodeId> = suitable.into_iter().map(|node| node.id.clone()).collect();
    let mut last = BTreeSet::new();
    let mut vacated = BTreeSet::new();
    let mut used = BTreeSet::new();
    if task.replaces.is_none() && task.earlier_failures.is_empty() {
        last.extend(find_last_home(store, service, task).map(|home| home.node.clone()));
        for (home, exists) in related_homes(store, service, task) {
            vacated.extend((!exists).then(|| home.node.clone()));
            used.insert(home.node.clone());
        }
        used.extend(starting_tasks(store, service, task).map(|other| other.node_id.clone()));
    }
    vec![&last & &suitable, &vacated & &suitable, &used & &suitable, suitable]
}
