//! Makes a stop-first update wait until one node has the new image, so that a failing registry or a mistyped tag stops
//! no healthy task. The other nodes can then take the image from that one. A job of the leader runs the download.

use super::progress::{UpdateProgress, effective_update_config};
use crate::node_status::node_display_name;
use crate::placement_constraint::node_satisfies_placement;
use crate::plan::draft_plan::DraftPlan;
use crate::rollback::roll_back_failed_update;
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::volumes::must_update_stop_first;
use skep_model::feature_level::FeatureLevel;
use skep_model::node::{Node, NodeState};
use skep_model::service::{ImageDownload, Service, UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

/// The first level whose nodes say whether they have an image.
const IMAGE_CHECKS: FeatureLevel = FeatureLevel(0, 5);

/// Marks the status messages of an update that has failed at its download. Clients look for it.
pub(crate) const NO_TASK_STOPPED: &str = "with no task stopped";

/// Adds a download to the `writes` of a service's update, if the update would stop a running task of another image
/// before its replacement has started.
pub fn add_image_download(store: &Store, writes: &mut [Write]) {
    for write in writes {
        if let Write::Put { object: Object::Service(service), .. } = write
            && let Some(node) = choose_node(store, service)
        {
            let download = ImageDownload { node: node.id.clone(), ..ImageDownload::default() };
            Arc::make_mut(service).image_download = Some(Box::new(download));
        }
    }
}

/// Chooses the node of a task that the update replaces, because its replacement is likely to run there too.
fn choose_node<'a>(store: &'a Store, service: &Service) -> Option<&'a Node> {
    if service.spec.mode.is_job() {
        return None;
    }
    let new = &service.spec.task.container;
    let has_other_image =
        |task: &Task| (&task.spec.container.image, &task.spec.container.image_pin) != (&new.image, &new.image_pin);
    let order = effective_update_config(service).order;
    let is_stopped_first = |task: &Task| order == UpdateOrder::StopFirst || must_update_stop_first(service, task);
    let tasks = store.tasks_of_service(service.id.as_str());
    let running = tasks.filter(|task| task.is_active() && task.status.state == TaskState::Running);
    let replaced = running.filter(|task| has_other_image(task) && is_stopped_first(task));
    replaced.filter_map(|task| store.node(task.node_id.as_str())).map(Arc::as_ref).find(|node| {
        node.status.state == NodeState::Ready
            && node.feature_level() >= Some(IMAGE_CHECKS)
            && node_satisfies_placement(&service.spec.task.placement, node)
    })
}

pub(super) enum DownloadOutcome {
    Proceed,
    /// Holds what the update waits for, once that is worth saying.
    Pending(Option<String>),
    /// Holds the end of the update's status message.
    Failed(String),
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
        let obstacle = format!("node {node} is downloading the image {image}, and the old tasks keep running");
        draft.record_wait_reason(|| format!("service {}: {obstacle}", service.spec.name));
        return DownloadOutcome::Pending(download.is_slow.then_some(obstacle));
    }
    draft.edit_service(service.id.as_str(), |service| service.image_download = None);
    if 1.0 / progress.total.max(1) as f32 <= config.max_failure_ratio {
        return DownloadOutcome::Proceed;
    }
    let failure = &download.failure;
    DownloadOutcome::Failed(format!("{NO_TASK_STOPPED}, because node {node} cannot get the image {image}: {failure}"))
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
mod tests {
    use super::*;
    use crate::edit;
    use crate::testing::{TestCluster, replicated_spec};
    use skep_model::id::ServiceId;
    use skep_model::service::FailureAction;

    /// Returns a service of two replicas whose update to the image `v2` has begun.
    fn updating(config: UpdateConfig) -> (TestCluster, ServiceId) {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut spec = replicated_spec("web", 2);
        spec.update = Some(config);
        let id = world.create_service(spec);
        world.run_until_idle();
        update(&mut world, &id, "v2", false);
        (world, id)
    }

    fn update(world: &mut TestCluster, id: &ServiceId, image: &str, rollback: bool) {
        let present = world.store.service(id.as_str()).unwrap().clone();
        let mut spec = present.spec.clone();
        spec.task.container.image = image.into();
        let mut writes =
            edit::update_service(&world.store, id, present.meta.version, spec, rollback, world.now).unwrap();
        add_image_download(&world.store, &mut writes);
        world.apply_writes(writes).unwrap();
        settle(world);
    }

    fn image<'a>(world: &'a TestCluster, id: &ServiceId) -> &'a str {
        &world.store.service(id.as_str()).unwrap().spec.task.container.image
    }

    fn settle(world: &mut TestCluster) {
        for _ in 0..4 {
            world.advance_clock(6);
            world.run_until_idle();
        }
    }

    fn end_download(world: &mut TestCluster, id: &ServiceId, failure: Option<&str>) {
        let download = failure.map(|failure| ImageDownload { failure: failure.into(), ..ImageDownload::default() });
        let store = |service: &mut Service| service.image_download = download.clone().map(Box::new);
        world.apply_writes(edit::update_service_status(&world.store, id, store)).unwrap();
        settle(world);
    }

    /// Returns the update's state, and the number of tasks that the service has ever had.
    fn outcome(world: &TestCluster, id: &ServiceId) -> (UpdateState, usize) {
        assert_eq!(world.running_tasks(id).len(), 2);
        let status = world.store.service(id.as_str()).unwrap().update_status.as_ref().unwrap();
        (status.state, world.service_tasks(id).len())
    }

    #[test]
    fn only_a_stop_first_update_waits_for_its_image() {
        let (mut world, id) = updating(UpdateConfig::default());
        assert_eq!(outcome(&world, &id), (UpdateState::Updating, 2));
        end_download(&mut world, &id, None);
        assert_eq!(outcome(&world, &id), (UpdateState::Completed, 4));

        let (world, id) = updating(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
        assert_eq!(outcome(&world, &id), (UpdateState::Completed, 4));
    }

    #[test]
    fn after_failed_downloads_a_crash_or_a_rollback_brings_the_image_that_ran() {
        let (mut world, id) = updating(UpdateConfig::default());
        update(&mut world, &id, "v3", false);
        end_download(&mut world, &id, Some("not found"));
        assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::Paused, 2), "busybox"));
        update(&mut world, &id, "", true);
        assert_eq!(outcome(&world, &id), (UpdateState::RollbackCompleted, 2));
    }

    #[test]
    fn a_rollback_stops_no_task_without_its_image_and_can_be_repeated() {
        let (mut world, id) = updating(UpdateConfig::default());
        end_download(&mut world, &id, None);
        update(&mut world, &id, "", true);
        end_download(&mut world, &id, Some("not found"));
        assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::RollbackPaused, 4), "v2"));
        update(&mut world, &id, "", true);
        end_download(&mut world, &id, None);
        assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::RollbackCompleted, 6), "busybox"));
    }

    #[test]
    fn a_failed_download_counts_like_a_failed_task_but_stops_none() {
        for (failure_action, max_failure_ratio, expected) in [
            (FailureAction::Pause, 0.0, (UpdateState::Paused, 2)),
            (FailureAction::Rollback, 0.4, (UpdateState::RollbackCompleted, 2)),
            (FailureAction::Pause, 0.5, (UpdateState::Completed, 4)),
            (FailureAction::Continue, 0.0, (UpdateState::Completed, 4)),
        ] {
            let (mut world, id) =
                updating(UpdateConfig { failure_action, max_failure_ratio, ..UpdateConfig::default() });
            end_download(&mut world, &id, Some("toomanyrequests"));
            assert_eq!(outcome(&world, &id), expected, "{failure_action:?}");
            let service = world.store.service(id.as_str()).unwrap();
            assert_eq!(service.image_download, None);
            let has_cause = service.update_status.as_ref().unwrap().message.ends_with("toomanyrequests");
            assert_eq!(has_cause, expected.0 != UpdateState::Completed);
        }
    }
}
