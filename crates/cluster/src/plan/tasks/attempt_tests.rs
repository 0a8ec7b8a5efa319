//! Tests how often a task is retried when no node can prepare it.

use crate::testing::{TestCluster, replicated_spec};
use skep_model::node::Availability;
use skep_model::service::{FailureAction, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_model::task::{Task, TaskState};
use std::time::Duration;

/// The observed period: four restart delays of five seconds.
const WATCHED: Duration = Duration::from_secs(20);
/// The first task, the one made at once and prepared during the delay, and one at the end of
/// each delay.
const ATTEMPTS: usize = 6;

/// Has nodes reject every task for which `fails` holds, running the leader only on changes and timers. Returns the
/// number of rejections.
fn rejected(world: &mut TestCluster, fails: impl Fn(&Task) -> bool) -> usize {
    let end = world.now.saturating_add(WATCHED);
    let mut rejected = 0;
    while world.now <= end {
        let plan = world.plan_until_idle();
        let steps = world.next_task_states();
        for (task, state) in &steps {
            let fails = *state == TaskState::Ready && fails(task);
            rejected += usize::from(fails);
            world.report_task_state(task, if fails { TaskState::Rejected } else { *state });
        }
        if steps.is_empty() {
            let Some(at) = plan.wake_at else { break };
            assert!(at > world.now, "the leader wants to be woken in the past");
            world.now = at;
        } else {
            world.now = world.now.saturating_add(Duration::from_millis(10));
        }
        assert!(rejected < 1000, "it is tried without a pause");
    }
    rejected
}

fn in_mode(mode: ServiceMode) -> ServiceSpec {
    ServiceSpec { mode, ..replicated_spec("broken", 0) }
}

#[test]
fn what_cannot_be_prepared_is_tried_once_a_delay() {
    let modes = [
        ServiceMode::Replicated { replicas: 1 },
        ServiceMode::Global,
        ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        ServiceMode::GlobalJob,
    ];
    for mode in modes {
        for (max_attempts, expect) in [(0, ATTEMPTS), (3, 4), (100, ATTEMPTS)] {
            let mut world = TestCluster::with_nodes(1);
            let mut spec = in_mode(mode);
            spec.task.restart.max_attempts = max_attempts;
            world.create_service(spec);
            assert_eq!(rejected(&mut world, |_| true), expect, "{mode:?}, {max_attempts} attempts");
        }
    }
}

#[test]
fn every_slot_waits_for_itself() {
    let mut world = TestCluster::with_nodes(3);
    world.create_service(replicated_spec("broken", 4));
    assert_eq!(rejected(&mut world, |_| true), 4 * ATTEMPTS);
    let mut world = TestCluster::with_nodes(3);
    world.create_service(in_mode(ServiceMode::ReplicatedJob { max_concurrent: 2, total_completions: 5 }));
    assert_eq!(rejected(&mut world, |_| true), 2 * ATTEMPTS, "those that wait keep their places");
}

fn start_first() -> ServiceSpec {
    let mut spec = replicated_spec("web", 1);
    let config =
        UpdateConfig { order: UpdateOrder::StartFirst, failure_action: FailureAction::Continue, ..Default::default() };
    spec.update = Some(config);
    spec
}

#[test]
fn a_successor_that_cannot_be_prepared_beside_a_running_task_is_tried_once_a_delay() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(start_first());
    world.run_until_idle();
    let old = world.running_tasks(&id)[0].clone();
    world.set_availability(old.node_id.as_str(), Availability::Drain);
    assert_eq!(rejected(&mut world, |task| task.id != old.id), ATTEMPTS);
    assert_eq!(world.running_tasks(&id)[0].id, old.id, "it runs until another one does");

    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(start_first());
    world.run_until_idle();
    let old = world.running_tasks(&id)[0].clone();
    world.update_service(&id, |spec| spec.task.container.image = "nosuch".into());
    assert_eq!(rejected(&mut world, |task| task.id != old.id), ATTEMPTS);
    assert_eq!(world.running_tasks(&id)[0].id, old.id, "it runs until another one does");
}

#[test]
fn a_corrected_spec_does_not_wait_for_the_delay_of_the_wrong_one() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("web", 2));
    loop {
        world.plan_until_idle();
        let steps = world.next_task_states();
        if steps.is_empty() {
            break;
        }
        steps.iter().for_each(|(task, _)| world.report_task_state(task, TaskState::Rejected));
    }
    assert!(world.service_tasks(&id).iter().all(|task| !task.is_active()));
    let service = world.store.service(id.as_str()).unwrap().clone();
    let why = crate::plan::diagnose_service(&world.store, &service, world.now);
    assert!(why.waiting.iter().any(|line| line.contains("is tried again at")), "{why:?}");
    world.update_service(&id, |spec| spec.task.container.image = "corrected".into());
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 2);
}
