//! Tests of the problems that the store shows.

use super::{explain, observe};
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::constrained_to_node;
use skep_model::node::{Availability, NodeState};
use skep_model::service::{RestartCondition, UNFINISHED_RESTORE_LABEL};
use skep_model::task::TaskState;

fn keys(world: &TestCluster) -> Vec<String> {
    observe(&world.store, world.now).alerts.into_keys().collect()
}

#[test]
fn a_lost_node_and_the_service_that_needs_it_are_problems_until_it_is_drained() {
    let mut world = TestCluster::with_current_version_nodes(2);
    world.create_service(constrained_to_node(replicated_spec("bound", 1), "n2"));
    world.create_service(replicated_spec("free", 2));
    world.run_until_idle();
    assert_eq!(keys(&world), [""; 0]);
    world.set_node_state("n2", NodeState::Down);
    world.run_until_idle();
    world.advance_clock(10);
    world.run_until_idle();
    assert_eq!(keys(&world), ["below-replicas/service bound", "node-lost/node n2"]);
    let seen = observe(&world.store, world.now);
    let cause = explain(&world.store, &seen.alerts["below-replicas/service bound"], world.now).cause;
    assert!(cause.starts_with("0 of 1 serve; ") && cause.contains("n2"), "{cause}");
    world.set_availability("n2", Availability::Drain);
    assert_eq!(keys(&world), ["below-replicas/service bound"]);
}

#[test]
fn a_stopped_service_is_a_problem_only_while_its_restore_is_unfinished() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("db", 0));
    world.run_until_idle();
    assert_eq!(keys(&world), [""; 0]);
    world.update_service(&id, |spec| _ = spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), "0a1b2c3d".into()));
    let seen = observe(&world.store, world.now);
    let cause = explain(&world.store, &seen.alerts["below-replicas/service db"], world.now).cause;
    assert!(cause.contains("skep service restore db 0a1b2c3d"), "{cause}");
}

#[test]
fn a_task_that_may_end_is_missed_only_if_it_fails() {
    for (end, expected) in [(TaskState::Complete, 0), (TaskState::Failed, 1)] {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut spec = replicated_spec("migrate", 1);
        spec.task.restart.condition = RestartCondition::None;
        let id = world.create_service(spec);
        world.run_until_idle();
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, end);
        world.run_until_idle();
        assert_eq!(keys(&world).len(), expected, "{end:?}");
    }
}

#[test]
fn a_crash_loop_is_one_problem() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    for _ in 0..3 {
        world.run_until_idle();
        world.advance_clock(30);
        world.run_until_idle();
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, TaskState::Failed);
    }
    world.plan_until_idle();
    assert_eq!(keys(&world), ["crash-loop/service web"]);
}
