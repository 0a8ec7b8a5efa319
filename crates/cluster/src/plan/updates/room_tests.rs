//! Updates on nodes that have no room to spare.

use crate::edit;
use crate::plan::{diagnose_service, require_room_after_restore};
use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::{spec_with_label, spec_with_volumes};
use skep_model::id::ServiceId;
use skep_model::node::{Availability, Node};
use skep_model::operation::{Operation, Subject};
use skep_model::service::{
    FailureAction, PortConfig, PublishMode, STOPPED_REPLICAS_LABEL, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder,
};
use skep_model::task::TaskState;
use skep_model::volume::VolumeMovePhase;
use skep_settings::STACK_LABEL;

/// Nodes with 100 GiB of memory each. The sizes below are in GiB.
fn swarm(nodes: usize) -> TestCluster {
    let mut world = TestCluster::with_current_version_nodes(nodes);
    for number in 1..=nodes {
        world.change_node_description(&format!("n{number}"), |node| node.memory_bytes = 100 << 30);
    }
    world
}

fn start(world: &mut TestCluster, mut spec: ServiceSpec, gib: i64) -> ServiceId {
    spec.task.resources.reserve_memory_bytes = gib << 30;
    let id = world.create_service(spec);
    settle(world);
    id
}

fn settle(world: &mut TestCluster) {
    world.run_with_volumes_until_idle();
    world.advance_clock(1);
}

fn resize(world: &mut TestCluster, id: &ServiceId, gib: i64) {
    world.update_service(id, |spec| spec.task.resources.reserve_memory_bytes = gib << 30);
}

fn running_sizes(world: &TestCluster, id: &ServiceId) -> Vec<i64> {
    world.running_tasks(id).iter().map(|task| task.spec.resources.reserve_memory_bytes >> 30).collect()
}

fn causes(world: &TestCluster, id: &ServiceId) -> String {
    diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now).causes.join("\n")
}

fn database(name: &str) -> ServiceSpec {
    spec_with_label(spec_with_volumes(name, 1, &["s_data"]), STACK_LABEL, "s")
}

fn begin_release(world: &mut TestCluster) -> Object {
    let id = Subject::Rollout("s").id();
    world.apply_writes(vec![Write::put(Object::Operation(Operation { id, ..Operation::default() }.into()))]).unwrap();
    Object::Operation(world.store.operations().next().unwrap().clone())
}

fn publish(spec: &mut ServiceSpec, published_port: u16) {
    let port = PortConfig { published_port, target_port: 80, publish_mode: PublishMode::Host, ..PortConfig::default() };
    spec.endpoint.ports = vec![port];
}

#[test]
fn a_task_runs_until_its_successor_has_room() {
    for spec in
        [database("s_db"), replicated_spec("web", 1), ServiceSpec { mode: ServiceMode::Global, ..database("s_db") }]
    {
        let mut world = swarm(1);
        let id = start(&mut world, spec, 40);
        let other = start(&mut world, replicated_spec("other", 1), 50);
        resize(&mut world, &id, 60);
        settle(&mut world);
        assert_eq!(running_sizes(&world, &id), [40]);
        assert!(causes(&world, &id).contains("keeps running, because its successor would have no suitable node"));
        world.remove_service(&other);
        settle(&mut world);
        assert_eq!(running_sizes(&world, &id), [60]);
    }
}

#[test]
fn the_replicas_of_one_service_are_added_up() {
    let mut world = swarm(1);
    let id = start(&mut world, replicated_spec("web", 2), 40);
    world.update_service(&id, |spec| spec.update = Some(UpdateConfig { parallelism: 0, ..UpdateConfig::default() }));
    resize(&mut world, &id, 55);
    settle(&mut world);
    assert_eq!(running_sizes(&world, &id), [55, 40]);
}

#[test]
fn a_paused_node_keeps_its_database_during_an_update() {
    let mut world = swarm(2);
    let id = start(&mut world, database("s_db"), 0);
    let old = world.running_tasks(&id).remove(0);
    world.set_availability(old.node_id.as_str(), Availability::Pause);
    world.update_service(&id, |spec| spec.task.container.image = "next".into());
    settle(&mut world);
    assert_eq!(world.running_tasks(&id)[0].id, old.id);
    world.set_availability(old.node_id.as_str(), Availability::Active);
    settle(&mut world);
    assert_eq!(world.running_tasks(&id)[0].spec.container.image, "next");
}

#[test]
fn a_new_task_stays_out_of_the_room_of_a_successor() {
    let mut world = swarm(1);
    let id = start(&mut world, database("s_db"), 60);
    resize(&mut world, &id, 80);
    world.plan_until_idle();
    let too_large = start(&mut world, replicated_spec("large", 1), 30);
    let small = start(&mut world, replicated_spec("small", 1), 20);
    assert_eq!([id, too_large, small].map(|id| running_sizes(&world, &id)), [vec![80], vec![], vec![20]]);
}

#[test]
fn two_services_exchange_their_ports() {
    let mut world = swarm(2);
    let ids = [("a", 80), ("b", 81)].map(|(name, port)| {
        let mut spec = ServiceSpec { mode: ServiceMode::Global, ..replicated_spec(name, 1) };
        publish(&mut spec, port);
        start(&mut world, spec, 0)
    });
    let ports = |world: &TestCluster, id| {
        Vec::from_iter(world.running_tasks(id).iter().map(|task| task.endpoint.ports[0].published_port))
    };
    world.update_service(&ids[0], |spec| publish(spec, 81));
    settle(&mut world);
    assert_eq!(ports(&world, &ids[0]), [80, 80]);
    world.update_service(&ids[1], |spec| publish(spec, 80));
    settle(&mut world);
    assert_eq!([ports(&world, &ids[0]), ports(&world, &ids[1])], [[81, 81], [80, 80]]);
}

#[test]
fn a_waiting_task_leaves_room_for_an_automatic_rollback() {
    for fails in [true, false] {
        let mut world = swarm(1);
        let update = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
        let id = start(&mut world, ServiceSpec { update, ..database("s_db") }, 60);
        let waiter = start(&mut world, replicated_spec("waiter", 1), 70);
        resize(&mut world, &id, 20);
        settle(&mut world);
        assert_eq!([running_sizes(&world, &id), running_sizes(&world, &waiter)], [vec![20], vec![]]);
        if fails {
            world.report_task_state(&world.running_tasks(&id)[0].clone(), TaskState::Failed);
        }
        for _ in 0..2 {
            settle(&mut world);
            world.advance_clock(60);
        }
        let expected = if fails { [vec![60], vec![]] } else { [vec![20], vec![70]] };
        assert_eq!([running_sizes(&world, &id), running_sizes(&world, &waiter)], expected);
    }
}

#[test]
fn a_renamed_database_gets_the_room_of_its_previous_name() {
    for stack in ["s", "other"] {
        let mut world = swarm(1);
        let id = start(&mut world, database("s_db"), 60);
        let waiter = start(&mut world, spec_with_label(replicated_spec("waiter", 1), STACK_LABEL, stack), 70);
        let release = begin_release(&mut world);
        world.remove_service(&id);
        settle(&mut world);
        let renamed = start(&mut world, database("s_pg"), 60);
        assert_eq!(running_sizes(&world, &renamed), [60]);
        world.remove_service(&renamed);
        world.apply_writes(vec![Write::remove(&release)]).unwrap();
        settle(&mut world);
        assert_eq!(running_sizes(&world, &waiter), [70]);
    }
}

#[test]
fn a_release_can_make_room_for_its_own_waiting_task() {
    let mut world = swarm(1);
    let id = start(&mut world, database("s_db"), 60);
    let waiter = start(&mut world, spec_with_label(replicated_spec("s_web", 1), STACK_LABEL, "s"), 70);
    begin_release(&mut world);
    resize(&mut world, &id, 30);
    settle(&mut world);
    assert_eq!(running_sizes(&world, &waiter), [70]);
}

#[test]
fn tasks_with_a_choice_leave_a_database_the_room_of_its_previous_release() {
    let mut world = swarm(2);
    let id = start(&mut world, database("s_db"), 90);
    begin_release(&mut world);
    resize(&mut world, &id, 30);
    settle(&mut world);
    let web = start(&mut world, spec_with_label(replicated_spec("s_web", 2), STACK_LABEL, "s"), 20);
    resize(&mut world, &id, 90);
    settle(&mut world);
    assert_eq!([running_sizes(&world, &id), running_sizes(&world, &web)], [vec![90], vec![20, 20]]);
}

#[test]
fn start_first_without_room_names_the_other_order() {
    let mut world = swarm(1);
    let update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let id = start(&mut world, ServiceSpec { update, ..replicated_spec("web", 1) }, 60);
    world.update_service(&id, |spec| spec.task.container.image = "next".into());
    settle(&mut world);
    assert!(causes(&world, &id).contains("web.1 has the room that its successor needs"));
}

#[test]
fn a_task_that_ends_during_the_wait_returns_with_its_own_spec() {
    for spec in [database("s_db"), ServiceSpec { mode: ServiceMode::Global, ..replicated_spec("agent", 1) }] {
        let mut world = swarm(1);
        let id = start(&mut world, spec, 40);
        resize(&mut world, &id, 200);
        for _ in 0..3 {
            settle(&mut world);
            world.report_task_state(&world.running_tasks(&id)[0].clone(), TaskState::Failed);
            settle(&mut world);
            assert_eq!(running_sizes(&world, &id), [0; 0], "the restart delay holds");
            world.advance_clock(10);
        }
        settle(&mut world);
        assert_eq!(running_sizes(&world, &id), [40]);
        resize(&mut world, &id, 80);
        settle(&mut world);
        assert_eq!(running_sizes(&world, &id), [80]);
    }
}

#[test]
fn two_databases_do_not_move_into_the_room_for_one() {
    let mut world = swarm(3);
    let on = |spec: &mut ServiceSpec, node: &str| spec.task.placement.constraints = vec![format!("node.id=={node}")];
    let ids = ["n1", "n2"].map(|node| {
        let mut spec = spec_with_volumes(&format!("db-{node}"), 1, &[&format!("data-{node}")]);
        on(&mut spec, node);
        start(&mut world, spec, 60)
    });
    ids.iter().for_each(|id| world.update_service(id, |spec| on(spec, "n3")));
    world.plan_until_idle();
    assert_eq!(world.store.nodes().map(|node| node.moves.len()).sum::<usize>(), 1);
}

#[test]
fn a_move_needs_room_for_all_users_of_its_volume_and_holds_it() {
    for (side_gib, moves) in [(50, 0), (20, 1)] {
        let mut world = swarm(2);
        world.set_availability("n2", Availability::Pause);
        start(&mut world, database("s_db"), 40);
        start(&mut world, spec_with_label(database("s_side"), "skep.volumes", "shared"), side_gib);
        world.set_availability("n2", Availability::Active);
        start(&mut world, replicated_spec("filler", 1), 30);
        let mut rival = replicated_spec("rival", 1);
        rival.task.resources.reserve_memory_bytes = 20 << 30;
        world.set_availability("n1", Availability::Drain);
        world.plan_until_idle();
        assert_eq!(world.store.node("n1").unwrap().moves.len(), moves);
        let rival = world.create_service(rival);
        world.plan_until_idle();
        assert_eq!(world.service_tasks(&rival)[0].node_id.is_empty(), moves == 1);
    }
}

/// Returns a swarm in which a drained node keeps the first database, because the second has the other node's room.
fn swarm_with_a_blocked_move() -> (TestCluster, [ServiceId; 2]) {
    let mut world = swarm(2);
    let ids = ["a", "b"].map(|name| start(&mut world, spec_with_volumes(name, 1, &[name]), 60));
    let node = world.running_tasks(&ids[0])[0].node_id.clone();
    world.set_availability(node.as_str(), Availability::Drain);
    settle(&mut world);
    (world, ids)
}

fn count_moves(world: &TestCluster) -> usize {
    world.store.nodes().map(|node| node.moves.len()).sum()
}

#[test]
fn a_move_does_not_take_the_room_that_a_restart_frees_for_a_moment() {
    for crashes in [true, false] {
        let (mut world, ids) = swarm_with_a_blocked_move();
        match crashes {
            true => world.report_task_state(&world.running_tasks(&ids[1])[0].clone(), TaskState::Failed),
            false => ids.iter().for_each(|id| world.update_service(id, |spec| spec.task.force_update += 1)),
        }
        for _ in 0..3 {
            settle(&mut world);
            assert_eq!(count_moves(&world), 0);
            world.advance_clock(10);
        }
        assert_eq!(ids.map(|id| running_sizes(&world, &id)), [[60], [60]]);
    }
}

#[test]
fn a_move_keeps_its_room_after_its_task_has_stopped() {
    let mut world = swarm(2);
    world.set_availability("n2", Availability::Pause);
    let ids = ["a", "b"].map(|name| start(&mut world, spec_with_volumes(name, 1, &[name]), 45));
    world.set_availability("n2", Availability::Active);
    start(&mut world, replicated_spec("filler", 1), 30);
    world.set_availability("n1", Availability::Drain);
    settle(&mut world);
    let late = start(&mut world, replicated_spec("late", 1), 40);
    let mut node = Node::clone(world.store.node("n1").unwrap());
    node.moves[0].phase = VolumeMovePhase::Stopping;
    world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
    settle(&mut world);
    assert_eq!(ids.map(|id| running_sizes(&world, &id)).concat(), [45], "one has stopped for its move");
    assert_eq!((count_moves(&world), running_sizes(&world, &late)), (1, vec![]));
}

fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    spec.task.placement.constraints = vec![constraint.into()];
}

fn running_nodes(world: &TestCluster, id: &ServiceId) -> Vec<String> {
    world.running_tasks(id).iter().map(|task| task.node_id.0.clone()).collect()
}

/// A database fills n1, and another service waits for that node.
fn swarm_with_a_waiter() -> (TestCluster, ServiceId) {
    let mut world = swarm(2);
    let [mut db, mut waiter] = [database("s_db"), replicated_spec("waiter", 1)];
    constrain(&mut waiter, "node.id==n1");
    db.update = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
    constrain(&mut db, "node.labels.zone!=b");
    set_zone(&mut world, "n2", "b");
    let id = start(&mut world, db, 60);
    start(&mut world, waiter, 60);
    (world, id)
}

fn set_zone(world: &mut TestCluster, node: &str, zone: &str) {
    let mut node = Node::clone(world.store.node(node).unwrap());
    node.spec.labels.insert("zone".into(), zone.into());
    world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
}

fn crash(world: &mut TestCluster, id: &ServiceId) {
    world.report_task_state(&world.running_tasks(id)[0].clone(), TaskState::Failed);
    settle(world);
    world.advance_clock(10);
    settle(world);
}

#[test]
fn a_database_whose_move_fails_runs_where_it_was_until_the_next_attempt() {
    let (mut world, id) = swarm_with_a_waiter();
    world.update_service(&id, |spec| constrain(spec, "node.id==n2"));
    settle(&mut world);
    crash(&mut world, &id);
    assert_eq!(running_nodes(&world, &id), ["n1"], "it returns during the copy");
    world.advance_volume_move("n1", VolumeMovePhase::Stopping);
    assert_eq!(running_nodes(&world, &id), [""; 0]);
    world.advance_volume_move("n1", VolumeMovePhase::Failed);
    assert_eq!(running_nodes(&world, &id), ["n1"]);
    crash(&mut world, &id);
    assert_eq!(running_nodes(&world, &id), ["n1"], "it returns while the move waits");
    world.advance_clock(60);
    world.finish_volume_move("n1");
    settle(&mut world);
    assert_eq!(running_nodes(&world, &id), ["n2"]);
}

#[test]
fn a_rollback_finds_room_on_the_node_that_the_update_has_left() {
    let (mut world, id) = swarm_with_a_waiter();
    world.update_service(&id, |spec| constrain(spec, "node.id==n2"));
    world.finish_volume_move("n1");
    settle(&mut world);
    crash(&mut world, &id);
    world.finish_volume_move("n2");
    world.advance_clock(10);
    settle(&mut world);
    assert_eq!(running_nodes(&world, &id), ["n1"]);
}

#[test]
fn a_move_is_given_up_if_its_target_can_no_longer_run_the_task() {
    for is_paused in [true, false] {
        let (mut world, id) = swarm_with_a_waiter();
        world.update_service(&id, |spec| constrain(spec, "node.id==n2"));
        settle(&mut world);
        world.advance_volume_move("n1", VolumeMovePhase::Stopping);
        world.create_volumes("n2", &["s_data"]);
        match is_paused {
            true => world.set_availability("n2", Availability::Pause),
            false => resize(&mut world, &id, 200),
        }
        settle(&mut world);
        world.advance_volume_move("n1", VolumeMovePhase::Removing);
        assert!(world.store.node("n1").unwrap().moves[0].error.contains("can no longer run on node"));
        assert_eq!(running_nodes(&world, &id), ["n1"]);
    }
}

#[test]
fn a_database_stays_on_a_relabelled_node_until_another_has_room() {
    let (mut world, id) = swarm_with_a_waiter();
    let filler = start(&mut world, replicated_spec("filler", 1), 60);
    set_zone(&mut world, "n1", "b");
    settle(&mut world);
    set_zone(&mut world, "n2", "a");
    settle(&mut world);
    assert_eq!(running_nodes(&world, &id), ["n1"]);
    assert!(world.diagnose_service(&id).contains("stays on a node that its constraints exclude"));
    world.remove_service(&filler);
    world.finish_volume_move("n1");
    settle(&mut world);
    assert_eq!(running_nodes(&world, &id), ["n2"]);
}

#[test]
fn two_moves_that_count_on_the_same_room_conflict() {
    let mut world = swarm(3);
    world.set_availability("n3", Availability::Pause);
    let ids = ["a", "b"].map(|name| (name, start(&mut world, spec_with_volumes(name, 1, &[name]), 60)));
    world.set_availability("n3", Availability::Active);
    let [first, second] = ids.map(|(name, id)| {
        let from = world.running_tasks(&id)[0].node_id.clone();
        edit::start_volume_move(&world.store, name, &from, &"n3".into(), &mut world.ids).unwrap().1
    });
    assert_eq!([first, second].map(|writes| world.apply_writes(writes).is_ok()), [true, false]);
}

#[test]
fn a_restore_holds_the_room_of_its_service() {
    let (mut world, id) = swarm_with_a_waiter();
    let restore = Operation { id: Subject::Restore(id.as_str()).id(), ..Operation::default() };
    world.apply_writes(vec![Write::put(Object::Operation(restore.into()))]).unwrap();
    world.update_service(&id, |spec| _ = spec.labels.insert(STOPPED_REPLICAS_LABEL.into(), "1".into()));
    assert_eq!(world.scale_service(&id, 0), [""; 0]);
    assert_eq!(world.scale_service(&id, 1), ["n1"]);
}

#[test]
fn a_restore_does_not_stop_a_task_that_could_not_start_again() {
    let mut world = swarm(2);
    world.set_availability("n2", Availability::Pause);
    let id = start(&mut world, database("s_db"), 60);
    let fits = |world: &TestCluster, node: &str| {
        let service = world.store.service(id.as_str()).unwrap();
        require_room_after_restore(&world.store, service, "s_db.1", &node.into()).is_ok()
    };
    assert_eq!(["n1", "n2"].map(|node| fits(&world, node)), [true, false]);
    world.set_availability("n2", Availability::Active);
    assert!(fits(&world, "n2"));
    start(&mut world, replicated_spec("filler", 1), 60);
    assert!(!fits(&world, "n2"));
    resize(&mut world, &id, 200);
    assert!(!fits(&world, "n1"));
    resize(&mut world, &id, 60);
    world.simulate_node_outage("n1");
    assert!(!fits(&world, "n2"), "the task may still serve");
    world.scale_service(&id, 0);
    assert!(fits(&world, "n2"), "a stopped service loses nothing");
}

#[test]
fn a_paused_update_keeps_the_room_for_its_rollback() {
    let mut world = swarm(1);
    let id = start(&mut world, database("s_db"), 60);
    start(&mut world, replicated_spec("waiter", 1), 70);
    resize(&mut world, &id, 20);
    settle(&mut world);
    crash(&mut world, &id);
    resize(&mut world, &id, 60);
    settle(&mut world);
    assert_eq!(running_sizes(&world, &id), [60]);
}

#[test]
fn a_rollback_returns_to_the_version_that_runs_and_not_to_one_that_has_only_waited() {
    let mut world = swarm(1);
    let id = start(&mut world, database("s_db"), 40);
    for gib in [200, 300] {
        resize(&mut world, &id, gib);
        settle(&mut world);
    }
    world.update_service(&id, |spec| {
        spec.labels.insert(STOPPED_REPLICAS_LABEL.into(), "1".into());
        spec.mode = ServiceMode::Replicated { replicas: 0 };
    });
    let previous = world.store.service(id.as_str()).unwrap().previous_spec.as_ref().unwrap();
    assert_eq!(previous.task.resources.reserve_memory_bytes, 40 << 30);
}
