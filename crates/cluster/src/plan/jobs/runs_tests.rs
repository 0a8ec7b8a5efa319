//! Tests of jobs, as seen by users and nodes.

use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::ServiceId;
use skep_model::node::Availability;
use skep_model::service::{RestartCondition, ServiceMode, ServiceSpec, UpdateConfig};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

fn job(max_concurrent: u64, total_completions: u64) -> ServiceSpec {
    let mut spec = replicated_spec("job", 0);
    spec.mode = ServiceMode::ReplicatedJob { max_concurrent, total_completions };
    spec
}

fn in_state(world: &TestCluster, id: &ServiceId, state: TaskState) -> Vec<Arc<Task>> {
    world.service_tasks(id).into_iter().filter(|task| task.status.state == state).collect()
}

fn finish(world: &mut TestCluster, id: &ServiceId, count: usize, state: TaskState) {
    for task in world.running_tasks(id).iter().take(count) {
        world.report_task_state(task, state);
    }
    world.run_until_idle();
}

#[test]
fn a_job_runs_so_many_at_a_time_until_so_many_are_completed() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(job(2, 5));
    world.run_until_idle();
    let running = world.running_tasks(&id);
    assert_eq!(running.len(), 2);
    assert!(running.iter().all(|task| task.desired_state == TaskState::Complete && task.job_iteration == Some(0)));
    finish(&mut world, &id, 1, TaskState::Complete);
    assert_eq!((world.running_tasks(&id).len(), in_state(&world, &id, TaskState::Complete).len()), (2, 1));
    for _ in 0..2 {
        finish(&mut world, &id, 2, TaskState::Complete);
    }
    assert_eq!((world.running_tasks(&id).len(), in_state(&world, &id, TaskState::Complete).len()), (0, 5));
    world.advance_clock(3600);
    world.run_until_idle();
    assert_eq!(world.service_tasks(&id).len(), 5, "a job that is done stays done, with one result a slot");
}

#[test]
fn a_failed_attempt_is_repeated_in_its_slot_after_the_delay() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(job(1, 2));
    world.run_until_idle();
    let slot = world.running_tasks(&id)[0].slot;
    finish(&mut world, &id, 1, TaskState::Failed);
    assert_eq!(world.running_tasks(&id).len(), 0);
    world.advance_clock(5);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].slot, slot);
    finish(&mut world, &id, 1, TaskState::Complete);
    finish(&mut world, &id, 1, TaskState::Complete);
    assert_eq!(in_state(&world, &id, TaskState::Complete).len(), 2);
}

#[test]
fn attempts_are_limited_and_others_go_on() {
    let mut world = TestCluster::with_nodes(1);
    let mut spec = job(1, 2);
    spec.task.restart.max_attempts = 1;
    spec.task.restart.delay = Duration::ZERO;
    let id = world.create_service(spec);
    world.run_until_idle();
    for _ in 0..2 {
        finish(&mut world, &id, 1, TaskState::Failed);
    }
    assert_eq!(world.running_tasks(&id)[0].slot, 2, "the first slot is given up");
    finish(&mut world, &id, 1, TaskState::Complete);
    assert_eq!((world.running_tasks(&id).len(), in_state(&world, &id, TaskState::Complete).len()), (0, 1));
}

#[test]
fn without_restarts_a_failure_is_final() {
    let mut world = TestCluster::with_nodes(1);
    let mut spec = job(3, 3);
    spec.task.restart.condition = RestartCondition::None;
    let id = world.create_service(spec);
    world.run_until_idle();
    finish(&mut world, &id, 3, TaskState::Failed);
    assert_eq!(world.service_tasks(&id).len(), 3);
    assert!(world.running_tasks(&id).is_empty());
}

#[test]
fn an_update_runs_the_job_again() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(job(2, 2));
    world.run_until_idle();
    finish(&mut world, &id, 1, TaskState::Complete);
    world.update_service(&id, |spec| spec.task.force_update = 1);
    world.run_until_idle();
    let running = world.running_tasks(&id);
    assert_eq!(running.len(), 2);
    assert!(running.iter().all(|task| task.job_iteration == Some(1)), "what ran before was told to go");
    finish(&mut world, &id, 2, TaskState::Complete);
    let service = world.store.service(id.as_str()).unwrap();
    assert_eq!((service.job_status.as_ref().unwrap().iteration, &service.update_status), (1, &None));
    let results = in_state(&world, &id, TaskState::Complete);
    assert_eq!(results.iter().filter(|task| task.job_iteration == Some(1)).count(), 2);
    world.update_service(&id, |_| {});
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 2, "even an update that changes nothing");
}

#[test]
fn a_drained_nodes_share_of_a_job_runs_elsewhere_within_the_limit() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(job(2, 4));
    world.run_until_idle();
    world.set_availability("n2", Availability::Drain);
    world.plan_until_idle();
    let wanted = |world: &TestCluster| world.service_tasks(&id).iter().filter(|task| task.is_active()).count();
    assert_eq!(wanted(&world), 2);
    world.run_until_idle();
    assert!(world.running_tasks(&id).iter().all(|task| task.node_id.as_str() == "n1"));
    assert_eq!(wanted(&world), 2);
}

#[test]
fn a_result_counts_even_when_its_task_is_stopping() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(job(1, 1));
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    world.set_availability(task.node_id.as_str(), Availability::Drain);
    world.plan_until_idle();
    assert_eq!(world.service_tasks(&id).len(), 2, "a successor is made");
    world.report_task_state(&task, TaskState::Complete);
    world.run_until_idle();
    assert!(world.running_tasks(&id).is_empty());
    assert_eq!(in_state(&world, &id, TaskState::Complete).len(), 1);
}

#[test]
fn a_global_job_runs_once_on_every_node_also_a_later_one() {
    let mut world = TestCluster::with_nodes(3);
    let mut spec = replicated_spec("each", 0);
    spec.mode = ServiceMode::GlobalJob;
    world.set_availability("n3", Availability::Drain);
    let id = world.create_service(spec);
    world.run_until_idle();
    finish(&mut world, &id, 2, TaskState::Complete);
    assert!(world.running_tasks(&id).is_empty());
    world.set_availability("n3", Availability::Active);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].node_id.as_str(), "n3");
    finish(&mut world, &id, 1, TaskState::Complete);
    assert_eq!(in_state(&world, &id, TaskState::Complete).len(), 3);
}

#[test]
fn a_removed_job_leaves_nothing() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(job(2, 3));
    world.run_until_idle();
    finish(&mut world, &id, 1, TaskState::Complete);
    world.remove_service(&id);
    world.run_until_idle();
    assert_eq!((world.store.task_count(), world.store.services().count()), (0, 0));
}

#[test]
fn jobs_are_not_rolled_out() {
    let mut world = TestCluster::with_nodes(1);
    let mut spec = job(1, 1);
    spec.update = Some(UpdateConfig::default());
    let error = world.try_create_service(spec).unwrap_err();
    assert_eq!(error.message, "rpc error: code = InvalidArgument desc = Jobs may not have an update config");
    let error = world.try_create_service(job(u64::MAX, 1)).unwrap_err();
    assert!(error.message.ends_with("Maximum concurrent jobs must not be negative"), "{error}");
}
