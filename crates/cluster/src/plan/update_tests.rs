//! Tests of rolling updates that run into failures.

use crate::testing::{TestCluster, spec};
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
    world.running(id).iter().filter(|task| task.spec.container.image == image).count()
}

/// Lets enough time pass for every delay.
fn wait(world: &mut TestCluster) {
    for _ in 0..8 {
        world.pass(6);
        world.work();
    }
}

#[test]
fn a_paused_update_goes_on_when_it_is_asked_for_again() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create(spec("web", 3));
    world.work();
    world.update(&id, with_image("v2"));
    let fail = |world: &mut TestCluster| {
        world.pass(6);
        world.settle();
        let new =
            |task: &&std::sync::Arc<skep_model::task::Task>| task.spec.container.image == "v2" && task.is_wanted();
        let task = world.tasks(&id).iter().find(new).unwrap().clone();
        world.report(&task, TaskState::Rejected);
        world.settle();
        let status = world.store.service(id.as_str()).unwrap().update_status.clone().unwrap();
        assert_eq!(status.state, UpdateState::Paused);
        assert!(status.message.ends_with(task.id.as_str()), "{}", status.message);
    };
    fail(&mut world);
    world.pass(1);
    world.update(&id, |_| {});
    world.settle();
    assert_eq!(state(&world, &id), UpdateState::Updating);
    assert_eq!(running(&world, &id, "busybox"), 2, "the next slot waits until the first one works");
    fail(&mut world);
    world.pass(1);
    world.update(&id, |_| {});
    wait(&mut world);
    assert_eq!((state(&world, &id), running(&world, &id, "v2")), (UpdateState::Completed, 3));
}

#[test]
fn a_paused_node_keeps_its_task_of_a_global_service_until_it_is_active() {
    let mut world = TestCluster::with_nodes(3);
    let id = world.create(ServiceSpec { mode: ServiceMode::Global, ..spec("agent", 0) });
    world.work();
    world.availability("n1", Availability::Pause);
    world.update(&id, with_image("v2"));
    wait(&mut world);
    assert_eq!((running(&world, &id, "busybox"), running(&world, &id, "v2")), (1, 2));
    assert_eq!(state(&world, &id), UpdateState::Completed);
    world.availability("n1", Availability::Active);
    wait(&mut world);
    assert_eq!((state(&world, &id), running(&world, &id, "v2")), (UpdateState::Completed, 3));
}

#[test]
fn a_new_replica_without_a_node_does_not_hold_up_the_others() {
    let mut world = TestCluster::with_nodes(3);
    let mut web = spec("web", 3);
    web.task.placement.max_replicas_per_node = 1;
    let id = world.create(web);
    world.work();
    world.update(&id, |spec| {
        spec.task.container.image = "v2".into();
        spec.mode = ServiceMode::Replicated { replicas: 4 };
    });
    wait(&mut world);
    assert_eq!((state(&world, &id), running(&world, &id, "v2")), (UpdateState::Completed, 3));
}
