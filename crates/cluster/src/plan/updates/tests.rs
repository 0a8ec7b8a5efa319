//! Tests of rolling updates that run into failures.

use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::ServiceId;
use skep_model::node::Availability;
use skep_model::service::{ServiceMode, ServiceSpec, UpdateState};
use skep_model::task::TaskState;

fn with_image(image: &str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| spec.task.container.image = image.into()
}

fn state(world: &TestCluster, id: &ServiceId) -> UpdateState {
    world.store.service(id.as_str()).unwrap().update_status.as_ref().unwrap().state
}

/// Counts the running tasks with a given image.
fn running(world: &TestCluster, id: &ServiceId, image: &str) -> usize {
    world.running_tasks(id).iter().filter(|task| task.spec.container.image == image).count()
}

/// Lets enough time pass for every delay.
fn wait(world: &mut TestCluster) {
    for _ in 0..8 {
        world.advance_clock(6);
        world.run_until_idle();
    }
}

#[test]
fn a_paused_update_goes_on_when_it_is_asked_for_again() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("web", 3));
    world.run_until_idle();
    world.update_service(&id, with_image("v2"));
    let fail = |world: &mut TestCluster| {
        world.advance_clock(6);
        world.plan_until_idle();
        let new =
            |task: &&std::sync::Arc<skep_model::task::Task>| task.spec.container.image == "v2" && task.is_active();
        let task = world.service_tasks(&id).iter().find(new).unwrap().clone();
        world.report_task_state(&task, TaskState::Rejected);
        world.plan_until_idle();
        let status = world.store.service(id.as_str()).unwrap().update_status.clone().unwrap();
        assert_eq!(status.state, UpdateState::Paused);
        assert!(status.message.ends_with(task.id.as_str()), "{}", status.message);
    };
    fail(&mut world);
    world.advance_clock(1);
    world.update_service(&id, |_| {});
    world.plan_until_idle();
    assert_eq!(state(&world, &id), UpdateState::Updating);
    assert_eq!(running(&world, &id, "busybox"), 2, "the next slot waits until the first one works");
    fail(&mut world);
    world.advance_clock(1);
    world.update_service(&id, |_| {});
    wait(&mut world);
    assert_eq!((state(&world, &id), running(&world, &id, "v2")), (UpdateState::Completed, 3));
}

#[test]
fn a_paused_node_keeps_its_task_of_a_global_service_until_it_is_active() {
    let mut world = TestCluster::with_nodes(3);
    let id = world.create_service(ServiceSpec { mode: ServiceMode::Global, ..replicated_spec("agent", 0) });
    world.run_until_idle();
    world.set_availability("n1", Availability::Pause);
    world.update_service(&id, with_image("v2"));
    wait(&mut world);
    assert_eq!((running(&world, &id, "busybox"), running(&world, &id, "v2")), (1, 2));
    assert_eq!(state(&world, &id), UpdateState::Completed);
    world.set_availability("n1", Availability::Active);
    wait(&mut world);
    assert_eq!((state(&world, &id), running(&world, &id, "v2")), (UpdateState::Completed, 3));
}

#[test]
fn a_new_replica_without_a_node_does_not_hold_up_the_others() {
    let mut world = TestCluster::with_nodes(3);
    let mut web = replicated_spec("web", 3);
    web.task.placement.max_replicas_per_node = 1;
    let id = world.create_service(web);
    world.run_until_idle();
    world.update_service(&id, |spec| {
        spec.task.container.image = "v2".into();
        spec.mode = ServiceMode::Replicated { replicas: 4 };
    });
    wait(&mut world);
    assert_eq!((state(&world, &id), running(&world, &id, "v2")), (UpdateState::Completed, 3));
}

#[test]
fn an_update_is_watched_even_if_its_first_status_loses_a_conflict() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    world.update_service(&id, with_image("v2"));
    let mut writes = crate::plan::run_planners(&world.store, &Default::default(), world.now, &mut world.ids).writes;
    writes.retain(|write| !matches!(write, crate::Write::Put { object: crate::Object::Service(_), .. }));
    if !writes.is_empty() {
        world.apply_writes(writes).unwrap();
    }
    world.plan_until_idle();
    assert_eq!(state(&world, &id), UpdateState::Updating);
}
