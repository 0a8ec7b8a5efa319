//! Tests what happens to a service while its new image is downloaded, and after a failed download.

use super::*;
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::constrained_to_node;
use skep_model::container::{Mount, MountKind};
use skep_model::id::SecretId;
use skep_model::node::{NodeState, Platform};
use skep_model::secret::SecretSpec;
use skep_model::service::{PortConfig, SecretOrConfigTarget, SecretReference, UpdateConfig, UpdateOrder};
use skep_model::task::TaskState;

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
    let present = shown(world, id);
    let mut request = UpdateRequest { spec: present.spec, is_rollback: rollback, ..UpdateRequest::default() };
    edit_spec(&mut request.spec);
    let writes = request_update(&world.store, id, present.meta.version, &request, world.now).unwrap();
    world.apply_writes(writes).unwrap();
    settle(world);
}

fn stored<'a>(world: &'a TestCluster, id: &ServiceId) -> &'a Service {
    world.store.service(id.as_str()).unwrap()
}

fn shown(world: &TestCluster, id: &ServiceId) -> Service {
    stored(world, id).as_requested().into_owned()
}

fn image(world: &TestCluster, id: &ServiceId) -> String {
    shown(world, id).spec.task.container.image
}

fn settle(world: &mut TestCluster) {
    for _ in 0..4 {
        world.advance_clock(6);
        world.run_until_idle();
    }
}

fn finish_download(world: &mut TestCluster, id: &ServiceId, failure: Option<&str>) {
    let requested_at = stored(world, id).waiting_update().unwrap().requested_at;
    world.apply_writes(end_download(&world.store, id, requested_at, failure, world.now)).unwrap();
}

fn end(world: &mut TestCluster, id: &ServiceId, failure: Option<&str>) {
    finish_download(world, id, failure);
    settle(world);
}

/// Returns the update's state, and the number of tasks that the service has ever had.
fn outcome(world: &TestCluster, id: &ServiceId) -> (UpdateState, usize) {
    assert_eq!(world.running_tasks(id).len(), 2);
    let status = shown(world, id).update_status.unwrap();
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
        end(&mut world, &id, failure);
        assert_eq!(running_images(&world, &id), [last_image; 3]);
    }
}

#[test]
fn a_service_that_is_stopped_during_a_failing_download_stays_so_with_the_image_that_ran() {
    let (mut world, id) = updating(UpdateConfig::default());
    let spec = world.store.service(id.as_str()).unwrap().spec.clone();
    change(&mut world, &id, false, |spec| spec.mode = ServiceMode::Replicated { replicas: 0 });
    assert!(crate::operations::require_restorable(&world.store, &spec).is_err());
    end(&mut world, &id, Some("not found"));
    assert_eq!((world.running_tasks(&id).len(), image(&world, &id)), (0, "busybox".into()));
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
    let first = world.running_tasks(&id)[0].node_id.clone();
    let chosen = |world: &TestCluster| choose_download_node(&world.store, &shown(world, &id).spec);
    assert!(matches!(chosen(&world), DownloadNode::Up(node) if node.id == first));
    world.set_node_state(first.as_str(), NodeState::Down);
    settle(&mut world);
    assert!(matches!(chosen(&world), DownloadNode::Up(node) if node.id != first));
    assert!(world.service_tasks(&id).iter().all(|task| task.spec.container.image == "busybox"));
}

#[test]
fn an_update_waits_for_the_only_node_of_its_service_while_that_is_cut_off() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(constrained_to_node(replicated_spec("web", 1), "n2"));
    world.run_until_idle();
    // Otherwise the other node seems to have taken over its address.
    world.change_node_description("n2", |node| node.addresses = ["192.0.2.2".parse().unwrap()].into());
    world.set_node_state("n2", NodeState::Down);
    settle(&mut world);
    update(&mut world, &id, "v2", false);
    assert!(matches!(choose_download_node(&world.store, &shown(&world, &id).spec), DownloadNode::Away(_)));
    world.set_node_state("n2", NodeState::Ready);
    settle(&mut world);
    assert_eq!(running_images(&world, &id), ["busybox"]);
}

fn secret(data: &str) -> SecretSpec {
    SecretSpec { name: "key".into(), data: data.into(), ..SecretSpec::default() }
}

fn create_secret(world: &mut TestCluster) -> (SecretId, SecretReference) {
    let (id, writes) = edit::create_secret(&world.store, secret("old"), &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let file = SecretOrConfigTarget { name: "key".into(), ..SecretOrConfigTarget::default() };
    (id.clone(), SecretReference { secret_id: id, secret_name: "key".into(), file, unknown: Default::default() })
}

#[test]
fn a_secret_that_is_updated_before_or_during_a_download_reaches_the_tasks() {
    for (is_before, failure) in [(true, Some("not found")), (false, Some("not found")), (true, None), (false, None)] {
        let mut world = TestCluster::with_current_version_nodes(1);
        let (secret_id, reference) = create_secret(&mut world);
        let mut spec = replicated_spec("web", 2);
        spec.task.container.secrets.push(reference);
        let id = world.create_service(spec);
        world.run_until_idle();
        let old_tasks = world.running_tasks(&id);
        if !is_before {
            update(&mut world, &id, "v2", false);
        }
        let version = world.store.secret(secret_id.as_str()).unwrap().meta.version;
        world.apply_writes(edit::update_secret(&world.store, &secret_id, version, secret("new")).unwrap()).unwrap();
        if is_before {
            update(&mut world, &id, "v2", false);
        }
        end(&mut world, &id, failure);
        assert_eq!(running_images(&world, &id), [if failure.is_some() { "busybox" } else { "v2" }; 2]);
        for task in world.running_tasks(&id) {
            assert!(old_tasks.iter().all(|old| old.id != task.id));
            assert_eq!(task.spec.container.secrets[0].secret_id, secret_id);
        }
    }
}

#[test]
fn the_secret_of_an_update_that_waits_is_in_use() {
    let (mut world, id) = updating(UpdateConfig::default());
    let (secret_id, reference) = create_secret(&mut world);
    change(&mut world, &id, false, |spec| spec.task.container.secrets.push(reference));
    assert!(edit::remove_secret(&world.store, &secret_id).unwrap_err().message.contains("in use"));
}

#[test]
fn an_update_reserves_its_port_and_stops_no_task_if_an_older_manager_gives_that_away() {
    let (mut world, id) = updating(UpdateConfig::default());
    let mut other = replicated_spec("other", 0);
    other.endpoint.ports.push(PortConfig { target_port: 80, published_port: 8080, ..PortConfig::default() });
    change(&mut world, &id, false, |spec| spec.endpoint = other.endpoint.clone());
    assert!(world.try_create_service(other.clone()).is_err());
    let other = Service { id: "other".into(), spec: other, ..Service::default() };
    world.apply_writes(vec![Write::put(Object::Service(Arc::new(other)))]).unwrap();
    end(&mut world, &id, None);
    assert_eq!(outcome(&world, &id), (UpdateState::Paused, 2));
    assert!(shown(&world, &id).update_status.unwrap().message.contains("port '8080' is already in use"));
}

#[test]
fn the_routes_of_an_update_apply_only_with_its_image() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let route = |port: u16| [(skep_settings::HTTPS.to_owned(), format!("a.test:{port}"))].into();
    let id = world.create_service(ServiceSpec { labels: route(80), ..replicated_spec("web", 2) });
    world.run_until_idle();
    let before = stored(&world, &id).spec.clone();
    change(&mut world, &id, false, |spec| {
        spec.task.container.image = "v2".into();
        spec.labels = route(81);
    });
    assert_eq!((&stored(&world, &id).spec, shown(&world, &id).spec.labels), (&before, route(81)));
    assert!(!crate::plan::is_task_up_to_date(&world.store, &shown(&world, &id), &world.running_tasks(&id)[0]));
    end(&mut world, &id, None);
    assert_eq!(stored(&world, &id).spec.labels, route(81));
    assert_eq!(stored(&world, &id).previous_spec.as_deref(), Some(&before));
}

#[test]
fn an_update_waits_while_the_only_task_is_being_replaced() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    world.update_service(&id, |spec| spec.task.force_update += 1);
    world.plan_until_idle();
    update(&mut world, &id, "v2", false);
    end(&mut world, &id, Some("not found"));
    assert_eq!(running_images(&world, &id), ["busybox"]);
}

#[test]
fn a_service_whose_tasks_are_all_rejected_gets_its_new_image_at_once() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    world.plan_until_idle();
    world.report_task_state(&world.service_tasks(&id)[0], TaskState::Rejected);
    update(&mut world, &id, "v2", false);
    assert_eq!(running_images(&world, &id), ["v2"]);
}

#[test]
fn an_update_waits_for_an_image_that_it_mounts() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    let mount = Mount { kind: MountKind::Image, source: "assets".into(), target: "/assets".into(), ..Mount::default() };
    change(&mut world, &id, false, |spec| spec.task.container.mounts.push(mount));
    end(&mut world, &id, Some("not found"));
    assert_eq!(outcome(&world, &id), (UpdateState::Paused, 2));
}

#[test]
fn the_version_that_a_client_has_read_during_a_download_holds_unless_the_download_fails() {
    for failure in [None, Some("not found")] {
        let (mut world, id) = updating(UpdateConfig::default());
        let seen = shown(&world, &id);
        end(&mut world, &id, failure);
        let request = UpdateRequest { spec: seen.spec, ..UpdateRequest::default() };
        let writes = request_update(&world.store, &id, seen.meta.version, &request, world.now);
        assert_eq!(writes.is_ok(), failure.is_none());
    }
}

#[test]
fn the_update_of_an_identity_that_was_removed_meanwhile_does_not_begin() {
    let (mut world, id) = updating(UpdateConfig::default());
    let author = Grant { id: "ci".into(), ..Grant::default() };
    let sign = |service: &mut Service| service.pending_update.as_mut().unwrap().author = Some(author.clone());
    world.apply_writes(edit::update_service_status(&world.store, &id, sign)).unwrap();
    end(&mut world, &id, None);
    assert_eq!(outcome(&world, &id), (UpdateState::Paused, 2));
    assert!(shown(&world, &id).update_status.unwrap().message.ends_with("the identity ci has been removed"));
}

#[test]
fn a_rollback_cancels_an_update_that_waits() {
    let (mut world, id) = updating(UpdateConfig::default());
    let requested_at = stored(&world, &id).waiting_update().unwrap().requested_at;
    update(&mut world, &id, "", true);
    assert!(end_download(&world.store, &id, requested_at, None, world.now).is_empty());
    assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::RollbackCompleted, 2), "busybox".into()));
}

#[test]
fn an_update_by_an_older_manager_replaces_the_one_that_waits() {
    let (mut world, id) = updating(UpdateConfig::default());
    let mut service = stored(&world, &id).clone();
    service.spec.task.container.image = "v3".into();
    assert!(service.pending_update.is_some());
    world.apply_writes(vec![Write::put(Object::Service(Arc::new(service)))]).unwrap();
    settle(&mut world);
    assert!(stored(&world, &id).waiting_update().is_none());
    assert_eq!(running_images(&world, &id), ["v3"; 2]);
}

#[test]
fn a_followed_tag_is_tried_again_after_a_failed_download() {
    let (mut world, id) = updating(UpdateConfig::default());
    let follow = |service: &mut Service| service.followed = "sha256:2".into();
    world.apply_writes(edit::update_service_status(&world.store, &id, follow)).unwrap();
    end(&mut world, &id, Some("toomanyrequests"));
    assert_eq!(world.store.service(id.as_str()).unwrap().followed, "");
}

#[test]
fn an_update_waits_for_its_image_in_either_order() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut world, id) = updating(UpdateConfig { order, ..UpdateConfig::default() });
        assert_eq!(outcome(&world, &id), (UpdateState::Updating, 2));
        end(&mut world, &id, None);
        assert_eq!(outcome(&world, &id), (UpdateState::Completed, 4));
    }
}

#[test]
fn after_a_failed_download_one_rollback_changes_nothing_and_the_next_goes_back() {
    let (mut world, id) = updating(UpdateConfig::default());
    end(&mut world, &id, None);
    update(&mut world, &id, "v3", false);
    update(&mut world, &id, "v4", false);
    end(&mut world, &id, Some("not found"));
    assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::Paused, 4), "v2".into()));
    update(&mut world, &id, "", true);
    assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::Completed, 4), "v2".into()));
    update(&mut world, &id, "", true);
    end(&mut world, &id, None);
    assert_eq!(running_images(&world, &id), ["busybox"; 2]);
}

#[test]
fn a_rollback_stops_no_task_without_its_image_and_can_be_repeated() {
    let (mut world, id) = updating(UpdateConfig::default());
    end(&mut world, &id, None);
    update(&mut world, &id, "", true);
    end(&mut world, &id, Some("not found"));
    assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::RollbackPaused, 4), "v2".into()));
    update(&mut world, &id, "", true);
    end(&mut world, &id, None);
    assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::RollbackCompleted, 6), "busybox".into()));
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
        end(&mut world, &id, Some("toomanyrequests"));
        assert_eq!(outcome(&world, &id), expected, "{failure_action:?}");
        let service = shown(&world, &id);
        let has_cause = service.update_status.as_ref().unwrap().message.ends_with("toomanyrequests");
        assert_eq!(has_cause, expected.0 != UpdateState::Completed);
    }
}

#[test]
fn a_route_that_is_added_during_a_failing_download_stays() {
    let (mut world, id) = updating(UpdateConfig::default());
    change(&mut world, &id, false, |spec| spec.labels = [(skep_settings::HTTPS.into(), "a.test:80".into())].into());
    end(&mut world, &id, Some("not found"));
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
        assert_eq!((outcome(&world, &id), image(&world, &id)), ((UpdateState::Paused, 2), "busybox".into()));
    }
}

#[test]
fn a_global_service_for_nodes_that_the_swarm_lacks_is_updated_at_once() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let mut spec = ServiceSpec { mode: ServiceMode::Global, ..replicated_spec("agent", 1) };
    spec.task.placement.platforms = vec![Platform { architecture: "s390x".into(), ..Platform::default() }];
    let id = world.create_service(spec);
    world.run_until_idle();
    update(&mut world, &id, "v2", false);
    assert_eq!(stored(&world, &id).spec.task.container.image, "v2");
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
    end(&mut world, &id, Some("not found"));
    assert_eq!(image(&world, &id), "busybox");
}

#[test]
fn a_failed_download_of_a_fix_does_not_spread_the_broken_version() {
    let (mut world, id) = updating(UpdateConfig::default());
    finish_download(&mut world, &id, None);
    world.plan_until_idle();
    let broken = world.service_tasks(&id).into_iter().find(|task| task.spec.container.image == "v2").unwrap();
    world.report_task_state(&broken, TaskState::Rejected);
    settle(&mut world);
    update(&mut world, &id, "v3", false);
    end(&mut world, &id, Some("not found"));
    assert!(running_images(&world, &id).contains(&"busybox".to_owned()));
    update(&mut world, &id, "", true);
    if stored(&world, &id).waiting_update().is_some() {
        end(&mut world, &id, None);
    }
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
