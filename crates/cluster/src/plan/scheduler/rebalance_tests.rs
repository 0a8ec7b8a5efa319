//! Tests of rebalancing, and of the explanations of what a service waits for.

use crate::plan::{RebalancePlan, diagnose_service, plan_rebalance};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::ServiceId;
use skep_model::node::Availability;
use skep_model::service::{RestartCondition, ServiceMode, ServiceSpec};
use skep_model::task::TaskState;
use std::collections::BTreeMap;

fn used(world: &TestCluster, service: &ServiceId) -> BTreeMap<String, usize> {
    let mut used = BTreeMap::new();
    for task in world.running_tasks(service) {
        *used.entry(task.node_id.0.clone()).or_default() += 1;
    }
    used
}

fn even_out(world: &mut TestCluster, only: Option<&ServiceId>) -> RebalancePlan {
    let found = plan_rebalance(&world.store, only, world.now, &mut world.ids);
    if !found.writes.is_empty() {
        world.apply_writes(found.writes.clone()).unwrap();
    }
    found
}

/// Creates a service with all tasks on the first node, by draining the other meanwhile.
fn lopsided(spec: ServiceSpec) -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_nodes(2);
    world.set_availability("n2", Availability::Drain);
    let id = world.create_service(spec);
    world.run_until_idle();
    world.set_availability("n2", Availability::Active);
    world.run_until_idle();
    (world, id)
}

#[test]
fn half_of_the_tasks_move_and_each_starts_before_it_stops() {
    let (mut world, id) = lopsided(replicated_spec("web", 5));
    let found = even_out(&mut world, Some(&id));
    assert_eq!(found.moves.len(), 2);
    assert!(found.moves.iter().all(|one| one.from.as_str() == "n1" && one.to.as_str() == "n2"));
    world.plan_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 5, "nothing stops before its successor runs");
    let again = plan_rebalance(&world.store, Some(&id), world.now, &mut world.ids);
    assert_eq!((again.moves.len(), again.skipped.len()), (0, 1), "one after the other");
    world.run_until_idle();
    assert_eq!(used(&world, &id), BTreeMap::from([("n1".to_owned(), 3), ("n2".to_owned(), 2)]));
    assert_eq!(plan_rebalance(&world.store, Some(&id), world.now, &mut world.ids), RebalancePlan::default());
}

#[test]
fn all_tasks_with_routes_leave_a_node_whose_proxy_cannot_start() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let mut spec = replicated_spec("web", 4);
    spec.labels.insert(skep_settings::HTTPS.into(), "a.test:80".into());
    let id = world.create_service(spec);
    world.run_until_idle();
    world.change_node_description("n1", |node| node.is_proxy_blocked = true);
    even_out(&mut world, Some(&id));
    world.run_until_idle();
    assert_eq!(used(&world, &id), BTreeMap::from([("n2".to_owned(), 4)]));
}

#[test]
fn tasks_that_have_outlived_an_update_move_too() {
    let (mut world, id) = lopsided(replicated_spec("web", 4));
    world.update_service(&id, |spec| spec.task.container.image = "bad".into());
    world.update_service(&id, |spec| spec.task.container.image = "busybox".into());
    world.run_until_idle();
    let version = world.store.service(id.as_str()).unwrap().spec_version;
    assert!(world.running_tasks(&id).iter().all(|task| task.spec_version != version));
    assert_eq!(even_out(&mut world, Some(&id)).moves.len(), 2);
    world.plan_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 4, "nothing stops before its successor runs");
    world.run_until_idle();
    assert_eq!(used(&world, &id), BTreeMap::from([("n1".to_owned(), 2), ("n2".to_owned(), 2)]));
}

#[test]
fn constraints_limits_and_updates_are_respected() {
    let mut pinned = replicated_spec("web", 4);
    pinned.task.placement.constraints.push("node.id == n1".into());
    let (mut world, id) = lopsided(pinned);
    assert_eq!(even_out(&mut world, Some(&id)).moves, []);
    let mut heavy = replicated_spec("heavy", 4);
    heavy.task.resources.reserve_memory_bytes = 1 << 30;
    let (mut world, id) = lopsided(heavy);
    world.update_service(&id, |spec| spec.task.force_update = 1);
    world.plan_until_idle();
    let found = even_out(&mut world, Some(&id));
    assert_eq!(
        (found.moves.len(), found.skipped.as_slice()),
        (0, &["service heavy: it is being updated".to_owned()][..])
    );
}

#[test]
fn a_move_that_fails_leaves_the_old_task_where_it_is() {
    let (mut world, id) = lopsided(replicated_spec("web", 2));
    let found = even_out(&mut world, Some(&id));
    assert_eq!(found.moves.len(), 1);
    world.plan_until_idle();
    let new = world.service_tasks(&id).into_iter().find(|task| task.beside.is_some()).unwrap();
    assert_eq!(new.node_id.as_str(), "n2");
    world.report_task_state(&new, TaskState::Rejected);
    world.run_until_idle();
    assert_eq!(used(&world, &id), BTreeMap::from([("n1".to_owned(), 2)]));
    even_out(&mut world, Some(&id));
    world.set_availability("n2", Availability::Drain);
    world.run_until_idle();
    assert_eq!(used(&world, &id), BTreeMap::from([("n1".to_owned(), 2)]), "a move to a drained node is given up");
}

#[test]
fn an_old_task_that_ends_during_its_move_is_not_made_twice() {
    let (mut world, id) = lopsided(replicated_spec("web", 2));
    let moved = even_out(&mut world, Some(&id)).moves[0].clone();
    world.plan_until_idle();
    let old = world.store.task(moved.task.as_str()).unwrap().clone();
    world.report_task_state(&old, TaskState::Failed);
    world.run_until_idle();
    assert_eq!(used(&world, &id), BTreeMap::from([("n1".to_owned(), 1), ("n2".to_owned(), 1)]));
    world.advance_clock(60);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 2);
}

#[test]
fn zones_are_evened_out_before_nodes() {
    let mut world = TestCluster::with_nodes(3);
    for (node, zone) in [("n1", "a"), ("n2", "a"), ("n3", "b")] {
        let present = world.store.node(node).unwrap().clone();
        let mut spec = present.spec.clone();
        spec.labels.insert("zone".into(), zone.into());
        let writes = crate::edit::update_node(&world.store, &present.id, present.meta.version, spec).unwrap();
        world.apply_writes(writes).unwrap();
    }
    world.set_availability("n3", Availability::Drain);
    let mut web = replicated_spec("web", 4);
    web.task.placement.spread.push("node.labels.zone".into());
    let id = world.create_service(web);
    world.run_until_idle();
    world.set_availability("n3", Availability::Active);
    assert_eq!(even_out(&mut world, Some(&id)).moves.len(), 2);
    world.run_until_idle();
    assert_eq!(used(&world, &id)["n3"], 2);
}

#[test]
fn all_services_together_even_out_the_nodes() {
    let mut world = TestCluster::with_nodes(2);
    world.set_availability("n2", Availability::Drain);
    let ids: Vec<ServiceId> = (0..4).map(|n| world.create_service(replicated_spec(&format!("s{n}"), 1))).collect();
    world.run_until_idle();
    world.set_availability("n2", Availability::Active);
    assert_eq!(even_out(&mut world, Some(&ids[0])).moves, [], "one task alone is even");
    assert_eq!(even_out(&mut world, None).moves.len(), 2);
    world.run_until_idle();
    let there = ids.iter().flat_map(|id| world.running_tasks(id)).filter(|task| task.node_id.as_str() == "n2").count();
    assert_eq!(there, 2);
    assert_eq!(plan_rebalance(&world.store, None, world.now, &mut world.ids).moves, []);
}

#[test]
fn why_names_what_is_waited_for() {
    let mut world = TestCluster::with_nodes(2);
    let mut huge = replicated_spec("huge", 1);
    huge.task.resources.reserve_memory_bytes = 1 << 40;
    let id = world.create_service(huge);
    world.plan_until_idle();
    let service = world.store.service(id.as_str()).unwrap();
    let reported = diagnose_service(&world.store, service, world.now);
    assert_eq!(reported.summary, "0 of 1 tasks run");
    assert_eq!(reported.tasks[0].reason, "no suitable node (insufficient resources on 2 nodes)");
    assert!(reported.waiting[0].contains("no suitable node"), "{reported:?}");
    let other = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    let service = world.store.service(other.as_str()).unwrap();
    let reported = diagnose_service(&world.store, service, world.now);
    assert_eq!((reported.summary.as_str(), reported.waiting, reported.tasks), ("2 of 2 tasks run", vec![], vec![]));
}

#[test]
fn why_reports_delays_jobs_and_abandoned_slots() {
    let mut world = TestCluster::with_nodes(1);
    let mut once = replicated_spec("once", 2);
    once.task.restart.condition = RestartCondition::None;
    let id = world.create_service(once);
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    world.report_task_state(&task, TaskState::Failed);
    world.run_until_idle();
    let reported = diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now);
    assert_eq!(reported.waiting, ["once.1: failed and not started again: its restart condition is none"]);
    let web = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    let task = world.running_tasks(&web)[0].clone();
    world.report_task_state(&task, TaskState::Failed);
    world.run_until_idle();
    let reported = diagnose_service(&world.store, world.store.service(web.as_str()).unwrap(), world.now);
    assert!(reported.tasks[0].reason.starts_with("failed once, exit code 0; next try in "), "{reported:?}");
    let mut job = replicated_spec("job", 0);
    job.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 3 };
    let job = world.create_service(job);
    world.run_until_idle();
    let reported = diagnose_service(&world.store, world.store.service(job.as_str()).unwrap(), world.now);
    assert_eq!(reported.summary, "0 of 3 tasks are completed, 1 run");
    assert_eq!(reported.waiting, ["service job: job: 0 of 3 completed"]);
}
