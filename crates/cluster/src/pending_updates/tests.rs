//! Tests what happens to a service while its new image is downloaded, and after a failed download.

use super::*;
use crate::edit;
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::constrained_to_node;
use skep_model::id::ServiceId;
use skep_model::node::Platform;
use skep_model::secret::SecretSpec;
use skep_model::service::{SecretOrConfigTarget, SecretReference, ServiceSpec};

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
    change(world, id, rollback, |spec| spec.task.container.image = image.into());
}

fn change(world: &mut TestCluster, id: &ServiceId, rollback: bool, edit_spec: impl FnOnce(&mut ServiceSpec)) {
    let present = world.store.service(id.as_str()).unwrap().clone();
    let mut spec = present.spec.clone();
    edit_spec(&mut spec);
    let mut writes = edit::update_service(&world.store, id, present.meta.version, spec, rollback, world.now).unwrap();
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

fn running_images(world: &TestCluster, id: &ServiceId) -> Vec<String> {
    world.running_tasks(id).iter().map(|task| task.spec.container.image.clone()).collect()
}

#[test]
fn tasks_that_crash_or_are_added_during_a_download_get_the_image_that_runs() {
    for (failure, last_image) in [(None, "v2"), (Some("not found"), "busybox")] {
        let (mut world, id) = updating(UpdateConfig::default());
        for task in world.running_tasks(&id) {
            world.report_task_state(&task, TaskState::Failed);
        }
        world.plan_until_idle();
        let delayed = world.service_tasks(&id).into_iter().filter(|task| task.start_not_before > world.now);
        assert_eq!(delayed.count(), 2, "the restart delay applies");
        change(&mut world, &id, false, |spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        assert_eq!(running_images(&world, &id), ["busybox"; 3]);
        end_download(&mut world, &id, failure);
        assert_eq!(running_images(&world, &id), [last_image; 3]);
    }
}

#[test]
fn a_service_that_is_stopped_during_a_failing_download_stays_so_with_the_image_that_ran() {
    let (mut world, id) = updating(UpdateConfig::default());
    let spec = world.store.service(id.as_str()).unwrap().spec.clone();
    change(&mut world, &id, false, |spec| spec.mode = ServiceMode::Replicated { replicas: 0 });
    assert!(crate::operations::require_restorable(&world.store, &spec).is_err());
    end_download(&mut world, &id, Some("not found"));
    assert_eq!((world.running_tasks(&id).len(), image(&world, &id)), (0, "busybox"));
    crate::operations::require_restorable(&world.store, &spec).unwrap();
}

#[test]
fn a_download_begins_during_a_restart_delay_and_leaves_a_lost_node() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    world.report_task_state(&world.running_tasks(&id)[0], TaskState::Failed);
    world.plan_until_idle();
    update(&mut world, &id, "v2", false);
    let node = |world: &TestCluster| world.store.service(id.as_str()).unwrap().image_download.clone().unwrap().node;
    let first = node(&world);
    world.set_node_state(first.as_str(), NodeState::Down);
    settle(&mut world);
    assert_ne!(node(&world), first);
    assert!(world.service_tasks(&id).iter().all(|task| task.spec.container.image == "busybox"));
}

#[test]
fn a_secret_that_is_updated_during_a_failing_download_reaches_the_tasks() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let content = |data: &str| SecretSpec { name: "key".into(), data: data.into(), ..SecretSpec::default() };
    let (secret_id, writes) = edit::create_secret(&world.store, content("old"), &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let mut spec = replicated_spec("web", 2);
    spec.task.container.secrets.push(SecretReference {
        secret_id: secret_id.clone(),
        secret_name: "key".into(),
        file: SecretOrConfigTarget { name: "key".into(), ..SecretOrConfigTarget::default() },
        unknown: Default::default(),
    });
    let id = world.create_service(spec);
    world.run_until_idle();
    update(&mut world, &id, "v2", false);
    let version = world.store.secret(secret_id.as_str()).unwrap().meta.version;
    world.apply_writes(edit::update_secret(&world.store, &secret_id, version, content("new")).unwrap()).unwrap();
    end_download(&mut world, &id, Some("not found"));
    assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::RollbackCompleted, 4), "busybox"));
    assert!(world.running_tasks(&id).iter().all(|task| task.spec.container.secrets[0].secret_id == secret_id));
}

#[test]
fn a_followed_tag_is_tried_again_after_a_failed_download() {
    let (mut world, id) = updating(UpdateConfig::default());
    let follow = |service: &mut Service| service.followed = "sha256:2".into();
    world.apply_writes(edit::update_service_status(&world.store, &id, follow)).unwrap();
    end_download(&mut world, &id, Some("toomanyrequests"));
    assert_eq!(world.store.service(id.as_str()).unwrap().followed, "");
}

#[test]
fn an_update_waits_for_its_image_in_either_order() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut world, id) = updating(UpdateConfig { order, ..UpdateConfig::default() });
        assert_eq!(outcome(&world, &id), (UpdateState::Updating, 2));
        end_download(&mut world, &id, None);
        assert_eq!(outcome(&world, &id), (UpdateState::Completed, 4));
    }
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
        let (mut world, id) = updating(UpdateConfig { failure_action, max_failure_ratio, ..UpdateConfig::default() });
        end_download(&mut world, &id, Some("toomanyrequests"));
        assert_eq!(outcome(&world, &id), expected, "{failure_action:?}");
        let service = world.store.service(id.as_str()).unwrap();
        assert_eq!(service.image_download, None);
        let has_cause = service.update_status.as_ref().unwrap().message.ends_with("toomanyrequests");
        assert_eq!(has_cause, expected.0 != UpdateState::Completed);
    }
}

#[test]
fn a_route_that_is_added_during_a_failing_download_stays() {
    let (mut world, id) = updating(UpdateConfig::default());
    change(&mut world, &id, false, |spec| spec.labels = [(skep_settings::HTTPS.into(), "a.test:80".into())].into());
    end_download(&mut world, &id, Some("not found"));
    assert!(world.store.service(id.as_str()).unwrap().spec.labels.contains_key(skep_settings::HTTPS));
}

#[test]
fn an_image_for_another_platform_stops_no_task() {
    for mode in [ServiceMode::Replicated { replicas: 2 }, ServiceMode::Global] {
        let mut world = TestCluster::with_current_version_nodes(2);
        let id = world.create_service(ServiceSpec { mode, ..replicated_spec("web", 2) });
        world.run_until_idle();
        change(&mut world, &id, false, |spec| {
            spec.task.container.image = "v2".into();
            spec.task.placement.platforms = vec![Platform { architecture: "s390x".into(), ..Platform::default() }];
        });
        assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::Paused, 2), "busybox"));
    }
}

#[test]
fn an_idle_service_keeps_its_image_after_a_failed_download() {
    use skep_settings::{AUTOSCALE_MAX, AUTOSCALE_MIN, HTTPS};
    let mut world = TestCluster::with_current_version_nodes(1);
    let mut spec = replicated_spec("web", 1);
    spec.labels = [(HTTPS, "a.test:80"), (AUTOSCALE_MIN, "0"), (AUTOSCALE_MAX, "1")]
        .map(|(key, value)| (key.into(), value.into()))
        .into();
    let id = world.create_service(spec);
    let sleep = skep_model::autoscaling::ScalingDecision { from: 1, to: 0, ..Default::default() };
    world.apply_writes(crate::autoscaling::apply_decision(&world.store, &id, &sleep)).unwrap();
    settle(&mut world);
    assert!(world.running_tasks(&id).is_empty());
    update(&mut world, &id, "v2", false);
    end_download(&mut world, &id, Some("not found"));
    assert_eq!(image(&world, &id), "busybox");
}

#[test]
fn a_failed_download_of_a_fix_does_not_spread_the_broken_version() {
    let (mut world, id) = updating(UpdateConfig::default());
    world
        .apply_writes(edit::update_service_status(&world.store, &id, |service| service.image_download = None))
        .unwrap();
    world.plan_until_idle();
    let broken = world.service_tasks(&id).into_iter().find(|task| task.spec.container.image == "v2").unwrap();
    world.report_task_state(&broken, TaskState::Rejected);
    settle(&mut world);
    change(&mut world, &id, false, |spec| {
        spec.task.container.image = "v3".into();
        spec.update.get_or_insert_default().failure_action = FailureAction::Rollback;
    });
    end_download(&mut world, &id, Some("not found"));
    assert_eq!(running_images(&world, &id), ["busybox"; 2]);
}

#[test]
fn a_task_that_must_move_runs_until_its_next_node_has_the_image() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(constrained_to_node(replicated_spec("web", 2), "n1"));
    world.run_until_idle();
    change(&mut world, &id, false, |spec| {
        *spec = constrained_to_node(replicated_spec("web", 2), "n2");
        spec.task.container.image = "v2".into();
    });
    assert_eq!(outcome(&world, &id), (UpdateState::Updating, 2));
}
