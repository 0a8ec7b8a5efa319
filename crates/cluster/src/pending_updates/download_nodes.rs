//! Decides whether an update needs a download, and which node makes it.

use crate::placement_constraint::{node_satisfies_placement, platform_matches, required_platforms};
use crate::plan::updates::progress::effective_update_config;
use crate::store::Store;
use crate::volumes::must_update_stop_first;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeState, Role};
use skep_model::service::{Service, ServiceMode, ServiceSpec, TaskContainerSpec, UpdateOrder};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

/// The first level whose nodes say whether they have an image, and whose managers know pending updates.
const DOWNLOADS: FeatureLevel = FeatureLevel(0, 5);

#[derive(Debug, PartialEq)]
pub enum DownloadNode {
    Up(Arc<Node>),
    /// Every node that could make the download is away, as this one is.
    Away(Arc<Node>),
    /// No node could run the service, or those that could are too old to download in advance.
    None,
}

/// Chooses the node that gets the images of `spec` first. It prefers the nodes of the service's tasks, because their
/// replacements are likely to run there too.
pub fn choose_download_node(store: &Store, spec: &ServiceSpec) -> DownloadNode {
    let service = store.service_by_name(&spec.name);
    let rank = |node: &&Arc<Node>| {
        let tasks = || store.tasks_of_node(node.id.as_str()).filter(|task| task.is_active());
        let has_own_task = service.is_some_and(|service| tasks().any(|task| task.service_id == service.id));
        let is_inactive = node.spec.availability != Availability::Active;
        let is_away = node.status.state != NodeState::Ready;
        let is_down = node.status.state == NodeState::Down;
        (is_away, is_down, !has_own_task, is_inactive, node.description.disk_pressure > 0, tasks().count())
    };
    match store.nodes().filter(|node| can_download(spec, node)).min_by_key(rank).cloned() {
        Some(node) if node.status.state == NodeState::Ready => DownloadNode::Up(node),
        Some(node) => DownloadNode::Away(node),
        None => DownloadNode::None,
    }
}

/// Whether the update from `present` to `updated` would give a service that works another image. That must not depend on
/// a task running at this moment, since one may just be restarting.
pub(super) fn needs_download(store: &Store, present: &Service, updated: &Service) -> bool {
    // An idle service has no task, but still serves requests.
    let is_idle = has_no_replicas(present) && crate::autoscaling::active_policy(present).is_some();
    let is_stopped = has_no_replicas(updated) || (has_no_replicas(present) && !is_idle);
    if updated.spec.task == present.spec.task || updated.spec.mode.is_job() || is_stopped || has_older_manager(store) {
        return false;
    }
    let tasks: Vec<&Task> = store.tasks_of_service(present.id.as_str()).map(|task| &**task).collect();
    let has_no_node = present.spec.mode == ServiceMode::Global && !tasks.iter().any(|task| task.should_run());
    if has_no_node || is_only_rejected(&tasks) {
        return false;
    }
    let stops_first = effective_update_config(updated).order == UpdateOrder::StopFirst
        || tasks.iter().any(|task| task.is_active() && must_update_stop_first(updated, task));
    // After a paused update, some tasks have an earlier image than the spec.
    let running = tasks.iter().filter(|task| task.should_run()).map(|task| &task.spec.container);
    let mut replaced = running.chain([&present.spec.task.container]);
    replaced.any(|old| has_new_image(old, &updated.spec.task.container, stops_first && !is_idle))
}

/// Whether the nodes reject the service's tasks, as for a wrong image, and none has got further.
fn is_only_rejected(tasks: &[&Task]) -> bool {
    let is_rejected = |task: &&Task| task.status.state == TaskState::Rejected;
    tasks.iter().any(is_rejected) && tasks.iter().all(|task| is_rejected(task) || task.status.state < TaskState::Ready)
}

/// Some node has a build already, so its copy is worth waiting for only with `counts_builds`.
fn has_new_image(old: &TaskContainerSpec, new: &TaskContainerSpec, counts_builds: bool) -> bool {
    let mut wanted = new.images().filter(|(_, pin)| counts_builds || pin.is_none());
    wanted.any(|image| !old.images().any(|present| present == image))
}

/// Whether the `manager` can download the images of `spec` for the nodes that would run them.
pub(super) fn can_stand_in(store: &Store, spec: &ServiceSpec, manager: &Node) -> bool {
    manager.status.state != NodeState::Down && has_platform(spec, manager) && !has_older_manager(store)
}

/// Chooses a node to try after the one that has `failed`, since a registry may refuse a single address: the `manager`, or
/// else a node that may run the service. No other one may get the service's login.
pub fn choose_second_node(store: &Store, spec: &ServiceSpec, failed: &NodeId, manager: &NodeId) -> Option<Arc<Node>> {
    let own = store.node(manager.as_str()).filter(|node| can_stand_in(store, spec, node));
    let others = store.nodes().filter(|node| node.status.state == NodeState::Ready && can_download(spec, node));
    own.into_iter().chain(others).find(|node| node.id != *failed).cloned()
}

fn can_download(spec: &ServiceSpec, node: &Node) -> bool {
    node.feature_level() >= Some(DOWNLOADS)
        && node_satisfies_placement(&spec.task.placement, node)
        && has_platform(spec, node)
}

/// An older leader takes no part in downloads.
fn has_older_manager(store: &Store) -> bool {
    store.nodes().any(|node| node.role == Role::Manager && node.feature_level() < Some(DOWNLOADS))
}

fn has_no_replicas(service: &Service) -> bool {
    service.spec.mode == ServiceMode::Replicated { replicas: 0 }
}

pub(super) fn lacks_platform(store: &Store, spec: &ServiceSpec) -> bool {
    !store.nodes().any(|node| has_platform(spec, node))
}

fn has_platform(spec: &ServiceSpec, node: &Node) -> bool {
    platform_matches(&required_platforms(&spec.task), node)
}
