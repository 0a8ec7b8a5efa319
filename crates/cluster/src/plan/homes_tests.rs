//! Tasks stay with their volumes, and volumes move.

use crate::edit;
use crate::testing::{World, spec};
use skep_model::container::{Mount, MountKind};
use skep_model::id::ServiceId;
use skep_model::node::{Availability, NodeState};
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_model::volume::{MovePhase, VolumeMove};

fn with_volumes(name: &str, replicas: u64, volumes: &[&str]) -> ServiceSpec {
    let mount = |name: &&str| Mount {
        kind: MountKind::Volume,
        source: (*name).into(),
        target: format!("/{name}"),
        ..Mount::default()
    };
    let mut spec = spec(name, replicas);
    spec.task.container.mounts = volumes.iter().map(mount).collect();
    spec
}

fn report(world: &mut World, node: &str, volumes: &[&str]) {
    let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
    let writes = edit::node_volumes(&world.store, &node.into(), &volumes).unwrap();
    world.apply(writes).unwrap();
    world.work();
}

fn places(world: &mut World, id: &ServiceId) -> Vec<String> {
    world.work();
    world.running(id).iter().map(|task| task.node_id.0.clone()).collect()
}

fn waits_with(world: &World, id: &ServiceId) -> String {
    world.tasks(id).iter().find(|task| task.is_wanted()).unwrap().status.err.clone()
}

fn advance(world: &mut World, node: &str, next: MovePhase) -> VolumeMove {
    let seen = world.store.node(node).unwrap().moves[0].clone();
    let writes = edit::advance_move(&world.store, &node.into(), &seen, Some(next), "no space left").unwrap();
    world.apply(writes).unwrap();
    world.work();
    seen
}

/// Runs `db` on n2, which has its volumes.
fn database() -> (World, ServiceId) {
    let mut world = World::current(3);
    report(&mut world, "n2", &["data", "wal"]);
    let id = world.create(with_volumes("db", 1, &["data", "wal"]));
    assert_eq!(places(&mut world, &id), ["n2"]);
    (world, id)
}

#[test]
fn a_task_waits_for_the_node_of_its_volume_although_another_has_an_old_copy() {
    let (mut world, id) = database();
    report(&mut world, "n3", &["data", "wal"]);
    world.node_state("n2", NodeState::Down);
    assert_eq!(places(&mut world, &id), [""; 0]);
    assert_eq!(waits_with(&world, &id), "no suitable node (volume data is on node n2, which is down)");
    world.node_state("n2", NodeState::Ready);
    assert_eq!(places(&mut world, &id), ["n2"]);
}

#[test]
fn a_node_that_comes_back_stops_its_task_before_it_gets_the_next() {
    let (mut world, id) = database();
    world.node_state("n2", NodeState::Down);
    world.settle();
    world.pass(10);
    world.node_state("n2", NodeState::Ready);
    world.settle();
    assert!(waits_with(&world, &id).ends_with("but the former task has not stopped yet)"));
    assert_eq!(places(&mut world, &id), ["n2"]);
}

#[test]
fn a_label_a_constraint_or_the_removal_of_the_node_sets_a_task_free() {
    let ways: [fn(&mut World, &ServiceId); 3] = [
        |world, id| world.update(id, |spec| drop(spec.labels.insert("skep.volumes".into(), "anywhere".into()))),
        |world, id| world.update(id, |spec| spec.task.placement.constraints.push("node.hostname != n2".into())),
        |world, _| drop(world.apply(edit::remove_node(&world.store, &"n2".into(), true).unwrap())),
    ];
    for (number, set_free) in ways.into_iter().enumerate() {
        let (mut world, id) = database();
        world.node_state("n2", NodeState::Down);
        world.work();
        set_free(&mut world, &id);
        world.work();
        world.pass(61);
        assert_eq!(places(&mut world, &id).len(), 1, "way {number}");
    }
}

#[test]
fn replicas_of_one_volume_name_spread_and_those_of_their_own_find_them() {
    let (mut world, id) = database();
    world.update(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
    assert_eq!(places(&mut world, &id).into_iter().collect::<std::collections::BTreeSet<_>>().len(), 3);
    report(&mut world, "n3", &["part-1", "part-2"]);
    let parts = world.create(with_volumes("parts", 2, &["part-{{ .Task.Slot }}"]));
    assert_eq!(places(&mut world, &parts), ["n3", "n3"]);
}

#[test]
fn a_drain_copies_first_then_stops_and_starts_at_the_new_home() {
    let (mut world, id) = database();
    world.availability("n2", Availability::Drain);
    assert_eq!(places(&mut world, &id), ["n2"]);
    let moving = advance(&mut world, "n2", MovePhase::Stopping);
    assert_eq!(moving.volumes.len(), 2);
    let to = moving.to.as_str();
    report(&mut world, to, &["data"]);
    assert_eq!(places(&mut world, &id), [""; 0]);
    assert!(waits_with(&world, &id).ends_with(&format!("and moves to {to})")));
    report(&mut world, to, &["data", "wal"]);
    advance(&mut world, "n2", MovePhase::Removing);
    assert_eq!(places(&mut world, &id), [to]);
    report(&mut world, "n2", &[]);
    assert_eq!(world.store.node("n2").unwrap().moves, []);
}

#[test]
fn a_failed_move_leaves_the_task_with_its_data() {
    let (mut world, id) = database();
    let (_, writes) = edit::move_volume(&world.store, "wal", &"n2".into(), &"n1".into(), &mut world.ids).unwrap();
    world.apply(writes).unwrap();
    advance(&mut world, "n2", MovePhase::Stopping);
    assert_eq!(places(&mut world, &id), [""; 0]);
    advance(&mut world, "n2", MovePhase::Failed);
    assert_eq!(places(&mut world, &id), ["n2"]);

    world.availability("n2", Availability::Drain);
    world.work();
    advance(&mut world, "n2", MovePhase::Failed);
    assert!(waits_with(&world, &id).ends_with("failed: no space left)"), "{}", waits_with(&world, &id));
    world.availability("n2", Availability::Active);
    assert_eq!((places(&mut world, &id), world.store.node("n2").unwrap().moves.len()), (vec!["n2".to_owned()], 0));
}

#[test]
fn a_move_is_refused_where_it_would_overwrite_or_strand() {
    let (mut world, id) = database();
    report(&mut world, "n3", &["wal"]);
    world.update(&id, |spec| spec.task.placement.constraints.push("node.hostname != n1".into()));
    world.update(&id, |spec| spec.task.force_update += 1);
    world.work();
    let mut refusal = |to: &str| {
        edit::move_volume(&world.store, "data", &"n2".into(), &to.into(), &mut world.ids).unwrap_err().message
    };
    assert!(refusal("n3").contains("has a volume of that name already"));
    assert!(refusal("n1").contains("task db.1 uses it and cannot run on node n1"));
}

#[test]
fn taking_over_a_volume_is_said_once_with_its_node() {
    let mut world = World::current(3);
    report(&mut world, "n2", &["data", "part-2"]);
    let said = |spec: &ServiceSpec, before| {
        let warnings = super::takeover_warnings(&world.store, spec, before);
        warnings.iter().map(|text| text.split(':').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let [one, two] = [1, 2].map(|replicas| with_volumes("db", replicas, &["data", "part-{{.Task.Slot}}", "new"]));
    assert_eq!(said(&one, None), ["volume data already exists on node n2"]);
    assert_eq!(said(&two, Some(&one)), ["volume part-2 already exists on node n2"]);
    let mut kept_away = one.clone();
    kept_away.task.placement.constraints.push("node.role==manager".into());
    assert!(said(&one, Some(&one)).is_empty() && said(&kept_away, None).is_empty());
    assert_eq!(said(&one, Some(&kept_away)), ["volume data already exists on node n2"]);
}
