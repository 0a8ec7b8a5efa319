//! Tests of volume affinity and volume moves.

use crate::edit;
use crate::testing::TestCluster;
use crate::testing_volumes::{VOLUME_BYTES, cluster_with_database, constrained_to_node, with_label, with_volumes};
use skep_model::node::{Availability, NodeState};
use skep_model::service::{RestartCondition, ServiceMode, ServiceSpec};
use skep_model::volume::MovePhase;
use std::collections::BTreeSet;

fn in_stack(spec: ServiceSpec) -> ServiceSpec {
    with_label(spec, "com.docker.stack.namespace", "shop")
}

fn begin_move(world: &mut TestCluster, volume: &str, from: &str, to: &str) -> skep_model::Result<()> {
    let (_, writes) = edit::move_volume(&world.store, volume, &from.into(), &to.into(), &mut world.ids)?;
    world.apply(writes).unwrap();
    Ok(())
}

#[test]
fn a_task_waits_for_the_node_of_its_volume_although_another_has_an_old_copy() {
    let (mut world, id) = cluster_with_database();
    world.create_volumes("n3", &["data", "wal"]);
    world.node_state("n2", NodeState::Down);
    assert_eq!(world.waiting_reason(&id), "no suitable node (volume data is on node n2, which is down)");
    world.node_state("n2", NodeState::Ready);
    assert_eq!(world.places(&id), ["n2"]);
}

#[test]
fn a_service_that_runs_anywhere_starts_empty_and_its_record_follows() {
    let (mut world, id) = cluster_with_database();
    world.lose_node("n2");
    world.update(&id, |spec| spec.labels = [("skep.volumes".into(), "anywhere".into())].into());
    let places = world.places(&id);
    assert_eq!(places.len(), 1);
    world.node_state("n2", NodeState::Ready);
    world.update(&id, |spec| spec.labels.clear());
    world.update(&id, |spec| spec.task.force_update += 1);
    assert_eq!(world.places(&id), places);
}

#[test]
fn replicas_of_one_volume_name_spread_and_those_of_their_own_find_them() {
    let (mut world, id) = cluster_with_database();
    assert_eq!(world.scale(&id, 3).into_iter().collect::<BTreeSet<_>>().len(), 3);
    world.create_volumes("n3", &["part-1", "part-2"]);
    let parts = world.create(with_volumes("parts", 2, &["part-{{ .Task.Slot }}"]));
    assert_eq!(world.places(&parts), ["n3", "n3"]);
}

#[test]
fn each_replica_keeps_its_volume_through_scaling_and_a_new_name() {
    let (mut world, id) = cluster_with_database();
    let three = world.scale(&id, 3);
    for replicas in [1, 0, 2, 0, 3] {
        world.pass(10);
        assert_eq!(world.scale(&id, replicas), three[..replicas as usize]);
    }
    world.remove(&id);
    let renamed = world.create(with_volumes("postgres", 3, &["data", "wal"]));
    assert_eq!(world.places(&renamed), three);
}

#[test]
fn new_services_of_a_stack_meet_on_the_node_of_their_volume() {
    let mut world = TestCluster::current(3);
    let ids = ["web", "worker", "clock"].map(|name| world.create(in_stack(with_volumes(name, 1, &["uploads"]))));
    let places: BTreeSet<Vec<String>> = ids.iter().map(|id| world.places(id)).collect();
    assert_eq!(places.len(), 1, "{places:?}");
    let readers = world.create(with_label(in_stack(with_volumes("front", 3, &["uploads"])), "skep.volumes", "shared"));
    assert_eq!(world.places(&readers).into_iter().collect::<BTreeSet<_>>().len(), 1);
    assert_eq!(world.store.volumes().count(), 1);
}

#[test]
fn volumes_of_one_stack_are_brought_together_and_those_of_others_are_not() {
    for is_stack in [true, false] {
        let mut world = TestCluster::current(3);
        let stacked = |spec| if is_stack { in_stack(spec) } else { spec };
        let db = world.create(stacked(constrained_to_node(with_volumes("db", 1, &["data"]), "n1")));
        world.create_volumes("n2", &["uploads"]);
        let web = world.create(stacked(with_volumes("web", 1, &["uploads"])));
        assert_eq!((world.places(&db), world.places(&web)), (vec!["n1".into()], vec!["n2".into()]));
        let backup = world.create(stacked(with_volumes("backup", 1, &["data", "uploads"])));
        if is_stack {
            world.finish_move("n2");
            assert_eq!((world.places(&backup), world.places(&web)), (vec!["n1".into()], vec!["n1".into()]));
        } else {
            assert!(world.waiting_reason(&backup).contains("skep volume move uploads n1"));
        }
    }
}

#[test]
fn services_on_different_nodes_may_each_have_a_volume_of_one_name() {
    let mut world = TestCluster::current(3);
    let east = world.create(constrained_to_node(with_volumes("east", 1, &["data"]), "n1"));
    assert_eq!(world.places(&east), ["n1"]);
    let spec = constrained_to_node(with_volumes("west", 1, &["data"]), "n2");
    assert!(super::takeover_warnings(&world.store, &spec, None)[0].contains("gets a separate volume"));
    let west = world.create(spec);
    assert_eq!((world.places(&west), world.store.volumes().count()), (vec!["n2".into()], 2));
}

#[test]
fn a_drain_copies_first_then_stops_and_starts_at_the_new_home() {
    let (mut world, id) = cluster_with_database();
    world.update(&id, |spec| spec.task.restart.condition = RestartCondition::None);
    world.work_with_volumes();
    world.availability("n2", Availability::Drain);
    assert_eq!(world.places(&id), ["n2"]);
    let moving = world.advance("n2", MovePhase::Stopping);
    assert_eq!(moving.volumes.len(), 2);
    let to = moving.to.as_str();
    world.create_volumes(to, &["data"]);
    assert!(world.waiting_reason(&id).ends_with(&format!("and moves to {to})")));
    world.create_volumes(to, &["wal"]);
    world.advance("n2", MovePhase::Removing);
    assert_eq!(world.places(&id), [to]);
    world.remove_volumes("n2", &["data", "wal"]);
    assert_eq!(world.store.node("n2").unwrap().moves, []);
}

#[test]
fn a_drain_takes_a_node_with_room_and_keeps_the_database_running_without_one() {
    let (mut world, id) = cluster_with_database();
    for node in ["n1", "n3"] {
        world.change_disk(node, |disk| disk.volume_space_bytes = Some(VOLUME_BYTES));
    }
    world.availability("n2", Availability::Drain);
    assert_eq!((world.places(&id), world.store.node("n2").unwrap().moves.len()), (vec!["n2".into()], 0));
    assert!(world.why(&id).contains("node n1 has 1kB of free space, and the volumes take 2kB"), "{}", world.why(&id));
    world.update(&id, |spec| spec.task.force_update += 1);
    assert_eq!(world.places(&id), ["n2"]);
    world.change_disk("n3", |disk| disk.volume_space_bytes = Some(10 * VOLUME_BYTES));
    world.finish_move("n2");
    assert_eq!(world.places(&id), ["n3"]);
}

#[test]
fn after_a_failed_move_the_database_runs_again_and_another_node_is_tried() {
    let (mut world, id) = cluster_with_database();
    world.availability("n2", Availability::Drain);
    world.work_with_volumes();
    world.advance("n2", MovePhase::Stopping);
    let first = world.advance("n2", MovePhase::Failed).to;
    assert_eq!(world.places(&id), ["n2"]);
    assert_ne!(world.advance("n2", MovePhase::Failed).to, first);
    assert!(world.store.node("n2").unwrap().moves.iter().all(|moving| moving.phase == MovePhase::Failed));
    world.pass(31);
    let to = world.finish_move("n2").to;
    assert_eq!(world.places(&id), [to.0]);
}

#[test]
fn the_volumes_of_a_stopped_service_or_an_idle_job_move_as_one() {
    let (mut world, id) = cluster_with_database();
    world.scale(&id, 0);
    begin_move(&mut world, "data", "n2", "n1").unwrap();
    assert_eq!(world.finish_move("n2").volumes.len(), 2);
    assert_eq!(world.scale(&id, 1), ["n1"]);

    let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    world.create_volumes("n3", &["reports", "state"]);
    let job = world.create(ServiceSpec { mode, ..with_volumes("job", 1, &["reports", "state"]) });
    world.work_with_volumes();
    let task = world.tasks(&job).remove(0);
    world.report(&task, skep_model::task::TaskState::Complete);
    world.availability("n3", Availability::Drain);
    assert_eq!(world.finish_move("n3").volumes.len(), 2);
}

#[test]
fn a_stopped_service_may_be_moved_first_and_constrained_then() {
    let mut world = TestCluster::current(2);
    let id = world.create(constrained_to_node(with_volumes("db", 1, &["data"]), "n1"));
    world.work_with_volumes();
    world.scale(&id, 0);
    begin_move(&mut world, "data", "n1", "n2").unwrap();
    world.finish_move("n1");
    world.update(&id, |spec| *spec = constrained_to_node(spec.clone(), "n2"));
    assert_eq!(world.scale(&id, 1), ["n2"]);
}

#[test]
fn a_change_of_constraint_moves_the_data_and_so_does_its_rollback() {
    let (mut world, id) = cluster_with_database();
    for (from, to) in [("n2", "n3"), ("n3", "n2")] {
        world.update(&id, |spec| *spec = constrained_to_node(spec.clone(), to));
        assert_eq!(world.places(&id), [from], "it runs during the first pass");
        world.finish_move(from);
        assert_eq!(world.places(&id), [to]);
        world.pass(10);
    }
}

#[test]
fn a_constraint_that_the_data_cannot_follow_holds_the_update_up() {
    let (mut world, id) = cluster_with_database();
    world.update(&id, |spec| *spec = constrained_to_node(spec.clone(), "typo"));
    assert_eq!(world.places(&id), ["n2"]);
    let status = world.store.service(id.as_str()).unwrap().update_status.clone().unwrap();
    assert!(status.message.contains("db.1 cannot move"), "{status:?}");
    world.lose_node("n2");
    world.update(&id, |spec| *spec = constrained_to_node(spec.clone(), "n3"));
    assert!(world.waiting_reason(&id).contains("which is down"));
}

#[test]
fn a_move_is_refused_where_it_would_overwrite_or_strand() {
    let (mut world, id) = cluster_with_database();
    world.create_volumes("n3", &["wal"]);
    world.update(&id, |spec| spec.task.placement.constraints.push("node.hostname != n1".into()));
    let mut refusal = |to: &str| begin_move(&mut world, "data", "n2", to).unwrap_err().message;
    assert!(refusal("n3").contains("has a volume of that name already"));
    assert!(refusal("n1").contains("task db.1 uses it and cannot run on node n1"));
}

#[test]
fn taking_over_a_volume_warns_once_and_names_its_node() {
    let mut world = TestCluster::current(3);
    world.create_volumes("n2", &["data"]);
    let spec = with_volumes("db", 1, &["data", "new"]);
    let warnings = super::takeover_warnings(&world.store, &spec, None);
    assert!(warnings.len() == 1 && warnings[0].starts_with("volume data already exists on node n2"), "{warnings:?}");
    assert_eq!(super::takeover_warnings(&world.store, &constrained_to_node(spec.clone(), "n1"), None), [""; 0]);
    let id = world.create(spec.clone());
    world.work_with_volumes();
    assert_eq!(
        super::takeover_warnings(&world.store, &spec, world.store.service(id.as_str()).map(|it| &**it)),
        [""; 0]
    );
    let second = super::takeover_warnings(&world.store, &with_volumes("other", 1, &["data"]), None);
    assert!(second[0].contains("is also written by service db"), "{second:?}");
}
