//! Makes an update wait until one node has the new image, so that a failing registry or a mistyped tag takes no service
//! down. The other nodes can then take the image from that one. A job of the leader runs the download.

use super::progress::{UpdateProgress, effective_update_config};
use crate::node_status::node_display_name;
use crate::placement_constraint::{node_satisfies_placement, platform_matches, required_platforms};
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::spec_for_new_tasks;
use crate::rollback::roll_back_failed_update;
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::volumes::must_update_stop_first;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::service::{
    FailureAction, ImageDownload, Service, ServiceMode, TaskSpec, UpdateConfig, UpdateOrder, UpdateState,
};
use skep_model::task::{Task, TaskState};
use skep_settings::STOPPED_REPLICAS;
use std::sync::Arc;

/// The first level whose nodes say whether they have an image.
const IMAGE_CHECKS: FeatureLevel = FeatureLevel(0, 5);

/// Adds a download to the `writes` of a service's update, if the update would replace a task of another image.
pub fn add_image_download(store: &Store, writes: &mut [Write]) {
    for write in writes {
        if let Write::Put { object: Object::Service(service), .. } = write
            && let Some(present) = store.service(service.id.as_str())
            && let Some(mut download) = plan_download(store, present, service)
        {
            let service = Arc::make_mut(service);
            // If the download of a fix fails, the service must not go back to the version that needs the fix.
            if let Some(survivor) =
                find_survivor_of_paused_update(store, present).filter(|_| service.update_status.is_none())
            {
                service.previous_spec.clone_from(&present.previous_spec);
                download.previous_version = survivor.spec_version;
            }
            service.image_download = Some(Box::new(download));
        }
    }
}

/// Finds a task that still runs the previous spec, although the service's update has failed.
fn find_survivor_of_paused_update<'a>(store: &'a Store, service: &Service) -> Option<&'a Arc<Task>> {
    service.update_status.as_ref().filter(|status| status.state == UpdateState::Paused)?;
    let previous = service.previous_spec.as_deref().filter(|previous| previous.task != service.spec.task)?;
    let mut tasks = store.tasks_of_service(service.id.as_str());
    tasks.find(|task| task.is_active() && task.status.state == TaskState::Running && *task.spec == previous.task)
}

fn plan_download(store: &Store, present: &Service, updated: &Service) -> Option<ImageDownload> {
    let (_, previous_version) = spec_for_new_tasks(present);
    let on = |node: &NodeId| ImageDownload { node: node.clone(), previous_version, ..ImageDownload::default() };
    let nodes = nodes_at_risk(store, present, updated);
    if let Some(node) = nodes.first().filter(|_| !store.nodes().any(|node| has_platform(updated, node))) {
        return Some(ImageDownload { failure: "it is for a platform that no node has".into(), ..on(&node.id) });
    }
    let must_move = nodes.iter().any(|node| !node_satisfies_placement(&updated.spec.task.placement, node));
    let mut candidates = nodes.into_iter().chain(store.nodes().filter(|_| must_move));
    let chosen = candidates.find(|node| can_download(updated, node)).map(|node| &node.id);
    chosen.or_else(|| node_of_same_download(present, updated)).map(on)
}

/// Lists the nodes of the tasks that the update replaces, because their replacements are likely to run there too.
fn nodes_at_risk<'a>(store: &'a Store, present: &Service, service: &Service) -> Vec<&'a Arc<Node>> {
    if service.spec.mode.is_job() || has_no_replicas(service) {
        return Vec::new();
    }
    let new = &service.spec.task.container;
    // An idle service has no task, but still serves requests.
    let is_idle = has_no_replicas(present) && crate::autoscaling::active_policy(present).is_some();
    if is_idle && new.image_pin.is_none() && new.image != present.spec.task.container.image {
        return store.nodes().collect();
    }
    let has_other_image =
        |task: &Task| (&task.spec.container.image, &task.spec.container.image_pin) != (&new.image, &new.image_pin);
    let order = effective_update_config(service).order;
    let is_stopped_first = |task: &Task| order == UpdateOrder::StopFirst || must_update_stop_first(service, task);
    let tasks = store.tasks_of_service(service.id.as_str());
    // A task that waits out its restart delay is about to run again.
    let runs = |task: &Task| task.status.state >= TaskState::Ready || task.start_not_before.is_set();
    let outdated = tasks.filter(|task| task.is_active() && runs(task) && has_other_image(task));
    // A node has a build already, so a start-first update to one need not wait.
    let at_risk = outdated.filter(|task| new.image_pin.is_none() || is_stopped_first(task));
    at_risk.filter_map(|task| store.node(task.node_id.as_str())).collect()
}

fn has_no_replicas(service: &Service) -> bool {
    service.spec.mode == ServiceMode::Replicated { replicas: 0 }
}

fn can_download(service: &Service, node: &Node) -> bool {
    node.status.state == NodeState::Ready
        && node.feature_level() >= Some(IMAGE_CHECKS)
        && node_satisfies_placement(&service.spec.task.placement, node)
        && has_platform(service, node)
}

fn has_platform(service: &Service, node: &Node) -> bool {
    platform_matches(&required_platforms(&service.spec.task), node)
}

/// Scaling continues a download, even at a moment when no task runs.
fn node_of_same_download<'a>(present: &'a Service, updated: &Service) -> Option<&'a NodeId> {
    let is_same = present.spec.task == updated.spec.task;
    present.image_download.as_ref().filter(|_| is_same).map(|download| &download.node)
}

pub(super) enum DownloadOutcome {
    Proceed,
    /// Holds what the update waits for, once that is worth saying.
    Pending(Option<String>),
    /// Holds the end of the update's status message.
    Failed(String),
    /// It has failed, which the update's failure ratio allows.
    Tolerated,
}

/// Says what the download means for the update, and removes one that has failed. It counts like one failed task.
pub(super) fn take_outcome(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    config: &UpdateConfig,
    progress: &UpdateProgress<'_>,
) -> DownloadOutcome {
    let Some(download) = &service.image_download else {
        return DownloadOutcome::Proceed;
    };
    let node = draft.store.node(download.node.as_str());
    let node = node.map_or(download.node.as_str(), |node| node_display_name(node)).to_owned();
    let image = &service.spec.task.container.image;
    let image = image.split_once('@').map_or(image.as_str(), |(name, _digest)| name);
    if download.failure.is_empty() {
        replace_lost_node(draft, service, download);
        let obstacle = format!("node {node} {} {image}, and the old tasks keep running", ImageDownload::PENDING_MARKER);
        draft.record_wait_reason(|| format!("service {}: {obstacle}", service.spec.name));
        return DownloadOutcome::Pending(download.is_slow.then_some(obstacle));
    }
    draft.edit_service(service.id.as_str(), |service| service.image_download = None);
    if 1.0 / progress.total.max(1) as f32 <= config.max_failure_ratio {
        return DownloadOutcome::Tolerated;
    }
    if config.failure_action != FailureAction::Continue {
        draft.edit_service(service.id.as_str(), |service| {
            // The image itself has not failed, so a followed tag tries it again.
            service.followed.clear();
            keep_stopped(service);
        });
    }
    let failure = &download.failure;
    let marker = ImageDownload::FAILED_MARKER;
    DownloadOutcome::Failed(format!("{marker}, because node {node} cannot get the image {image}: {failure}"))
}

fn replace_lost_node(draft: &mut DraftPlan<'_>, service: &Service, download: &ImageDownload) {
    if draft.store.node(download.node.as_str()).is_none_or(|node| node.status.state == NodeState::Down) {
        let other = draft.store.nodes().find(|node| can_download(service, node));
        let Some(node) = other.map(|node| node.id.clone()) else { return };
        let moved = Box::new(ImageDownload { node, ..download.clone() });
        draft.edit_service(service.id.as_str(), |service| service.image_download = Some(moved));
    }
}

/// A service that was stopped during its download must not start when it gets its previous spec back.
fn keep_stopped(service: &mut Service) {
    if has_no_replicas(service)
        && let Some(previous) = &mut service.previous_spec
    {
        previous.mode = service.spec.mode;
        let label = service.spec.labels.get(STOPPED_REPLICAS);
        previous.labels.extend(label.map(|replicas| (STOPPED_REPLICAS.to_owned(), replicas.clone())));
    }
}

/// Returns the settings with which a failed download ends its update. If tasks still have to restart for a changed secret
/// or config, a pause becomes a rollback, which replaces them.
pub(super) fn config_after_failure(store: &Store, service: &Service, config: &UpdateConfig) -> UpdateConfig {
    let awaits_restart = |task: &Task| {
        let Some(previous) = service.previous_spec.as_deref().map(|previous| &previous.task) else { return false };
        task.spec.force_update < previous.force_update
            && TaskSpec { force_update: previous.force_update, ..TaskSpec::clone(&task.spec) } == *previous
    };
    let mut tasks = store.tasks_of_service(service.id.as_str());
    match config.failure_action == FailureAction::Pause && tasks.any(|task| task.is_active() && awaits_restart(task)) {
        true => UpdateConfig { failure_action: FailureAction::Rollback, ..config.clone() },
        false => config.clone(),
    }
}

/// Gives a paused service its previous spec back. Otherwise a task that crashes or moves would get the missing image.
pub(super) fn undo_paused_update(draft: &mut DraftPlan<'_>, service: &Service) {
    let Some(present) = draft.store.service(service.id.as_str()) else { return };
    let mut restored = roll_back_failed_update(&draft.store, present, draft.now);
    // `service rollback` then repeats a rollback that has failed, and changes nothing after an update.
    let previous = match present.update_status.as_ref().map(|status| status.state) {
        Some(UpdateState::Paused) => &restored.spec,
        Some(UpdateState::RollbackPaused) if present.previous_spec.is_some() => &present.spec,
        _ => return,
    };
    restored.previous_spec = Some(Box::new(previous.clone()));
    draft.edit_service(service.id.as_str(), |service| *service = restored);
}

#[cfg(test)]
#[path = "image_download_tests.rs"]
mod tests;
