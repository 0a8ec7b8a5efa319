//! Tests of volume affinity and volume moves.

use crate::edit;
use crate::testing::TestCluster;
use crate::volume_test_helpers::{
    VOLUME_BYTES, cluster_with_database, constrained_to_node, spec_with_label, spec_with_volumes,
};
use skep_model::node::{Availability, NodeState};
use skep_model::service::{RestartCondition, ServiceMode, ServiceSpec};
use skep_model::volume::VolumeMovePhase;
use std::collections::BTreeSet;

fn in_stack(spec: ServiceSpec) -> ServiceSpec {
    spec_with_label(spec, "com.docker.stack.namespace", "shop")
}

fn begin_move(world: &mut TestCluster, volume: &str, from: &str, to: &str) -> skep_model::Result<()> {
    let (_, writes) = edit::start_volume_move(&world.store, volume, &from.into(), &to.into(), &mut world.ids)?;
    world.apply_writes(writes).unwrap();
    Ok(())
}

#[test]
fn a_task_waits_for_the_node_of_its_volume_although_another_has_an_old_copy() {
    let (mut world, id) = cluster_with_database();
    world.create_volumes("n3", &["data", "wal"]);
    world.set_node_state("n2", NodeState::Down);
    assert_eq!(world.waiting_reason(&id), "no suitable node (volume data is on node n2, which is down)");
    world.set_node_state("n2", NodeState::Ready);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_service_that_runs_anywhere_starts_empty_and_its_record_follows() {
    let (mut world, id) = cluster_with_database();
    world.simulate_node_outage("n2");
    world.update_service(&id, |spec| spec.labels = [("skep.volumes".into(), "anywhere".into())].into());
    let places = world.run_and_get_slot_nodes(&id);
    assert_eq!(places.len(), 1);
    world.set_node_state("n2", NodeState::Ready);
    world.update_service(&id, |spec| spec.labels.clear());
    world.update_service(&id, |spec| spec.task.force_update += 1);
    assert_eq!(world.run_and_get_slot_nodes(&id), places);
}

#[test]
fn replicas_of_one_volume_name_spread_and_those_of_their_own_find_them() {
    let (mut world, id) = cluster_with_database();
    assert_eq!(world.scale_service(&id, 3).into_iter().collect::<BTreeSet<_>>().len(), 3);
    world.create_volumes("n3", &["part-1", "part-2"]);
    let parts = world.create_service(spec_with_volumes("parts", 2, &["part-{{ .Task.Slot }}"]));
    assert_eq!(world.run_and_get_slot_nodes(&parts), ["n3", "n3"]);
}

#[test]
fn each_replica_keeps_its_volume_through_scaling_and_a_new_name() {
    let (mut world, id) = cluster_with_database();
    let three = world.scale_service(&id, 3);
    for replicas in [1, 0, 2, 0, 3] {
        world.advance_clock(10);
        assert_eq!(world.scale_service(&id, replicas), three[..replicas as usize]);
    }
    world.remove_service(&id);
    let renamed = world.create_service(spec_with_volumes("postgres", 3, &["data", "wal"]));
    assert_eq!(world.run_and_get_slot_nodes(&renamed), three);
}

#[test]
fn new_services_of_a_stack_meet_on_the_node_of_their_volume() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let ids =
        ["web", "worker", "clock"].map(|name| world.create_service(in_stack(spec_with_volumes(name, 1, &["uploads"]))));
    let places: BTreeSet<Vec<String>> = ids.iter().map(|id| world.run_and_get_slot_nodes(id)).collect();
    assert_eq!(places.len(), 1, "{places:?}");
    let readers = world.create_service(spec_with_label(
        in_stack(spec_with_volumes("front", 3, &["uploads"])),
        "skep.volumes",
        "shared",
    ));
    assert_eq!(world.run_and_get_slot_nodes(&readers).into_iter().collect::<BTreeSet<_>>().len(), 1);
    assert_eq!(world.store.volumes().count(), 1);
}

#[test]
fn volumes_of_one_stack_are_brought_together_and_those_of_others_are_not() {
    for is_stack in [true, false] {
        let mut world = TestCluster::with_current_version_nodes(3);
        let stacked = |spec| if is_stack { in_stack(spec) } else { spec };
        let db = world.create_service(stacked(constrained_to_node(spec_with_volumes("db", 1, &["data"]), "n1")));
        world.create_volumes("n2", &["uploads"]);
        let web = world.create_service(stacked(spec_with_volumes("web", 1, &["uploads"])));
        assert_eq!(
            (world.run_and_get_slot_nodes(&db), world.run_and_get_slot_nodes(&web)),
            (vec!["n1".into()], vec!["n2".into()])
        );
        let backup = world.create_service(stacked(spec_with_volumes("backup", 1, &["data", "uploads"])));
        if is_stack {
            world.finish_volume_move("n2");
            assert_eq!(
                (world.run_and_get_slot_nodes(&backup), world.run_and_get_slot_nodes(&web)),
                (vec!["n1".into()], vec!["n1".into()])
            );
        } else {
            assert!(world.waiting_reason(&backup).contains("skep volume move uploads n1"));
        }
    }
}

#[test]
fn services_on_different_nodes_may_each_have_a_volume_of_one_name() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let east = world.create_service(constrained_to_node(spec_with_volumes("east", 1, &["data"]), "n1"));
    assert_eq!(world.run_and_get_slot_nodes(&east), ["n1"]);
    let spec = constrained_to_node(spec_with_volumes("west", 1, &["data"]), "n2");
    assert!(crate::plan::volume_reuse_warnings(&world.store, &spec, None)[0].contains("gets a separate volume"));
    let west = world.create_service(spec);
    assert_eq!((world.run_and_get_slot_nodes(&west), world.store.volumes().count()), (vec!["n2".into()], 2));
}

#[test]
fn a_drain_copies_first_then_stops_and_starts_at_the_new_home() {
    let (mut world, id) = cluster_with_database();
    world.update_service(&id, |spec| spec.task.restart.condition = RestartCondition::None);
    world.run_with_volumes_until_idle();
    world.set_availability("n2", Availability::Drain);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    let moving = world.advance_volume_move("n2", VolumeMovePhase::Stopping);
    assert_eq!(moving.volumes.len(), 2);
    let to = moving.to.as_str();
    world.create_volumes(to, &["data"]);
    assert!(world.waiting_reason(&id).ends_with(&format!("and moves to {to})")));
    world.create_volumes(to, &["wal"]);
    world.advance_volume_move("n2", VolumeMovePhase::Removing);
    assert_eq!(world.run_and_get_slot_nodes(&id), [to]);
    world.remove_volumes("n2", &["data", "wal"]);
    assert_eq!(world.store.node("n2").unwrap().moves, []);
}

#[test]
fn a_drain_takes_a_node_with_room_and_keeps_the_database_running_without_one() {
    let (mut world, id) = cluster_with_database();
    for node in ["n1", "n3"] {
        world.simulate_inventory_report(node, |disk| disk.volume_space_bytes = Some(VOLUME_BYTES));
    }
    world.set_availability("n2", Availability::Drain);
    assert_eq!(
        (world.run_and_get_slot_nodes(&id), world.store.node("n2").unwrap().moves.len()),
        (vec!["n2".into()], 0)
    );
    assert!(
        world.diagnose_service(&id).contains("node n1 has 1kB of free space, and the volumes take 2kB"),
        "{}",
        world.diagnose_service(&id)
    );
    world.update_service(&id, |spec| spec.task.force_update += 1);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    world.simulate_inventory_report("n3", |disk| disk.volume_space_bytes = Some(10 * VOLUME_BYTES));
    world.finish_volume_move("n2");
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn a_service_with_routes_is_not_moved_to_a_node_whose_proxy_cannot_start() {
    let (mut world, id) = cluster_with_database();
    world.update_service(&id, |spec| spec.labels.extend([(skep_settings::HTTPS.into(), "a.test:80".into())]));
    world.run_with_volumes_until_idle();
    world.change_node_description("n1", |node| node.is_proxy_blocked = true);
    let refusal = begin_move(&mut world, "data", "n2", "n1").unwrap_err().to_string();
    assert!(refusal.contains("would not reach node n1, whose proxy cannot start"), "{refusal}");
    let service = world.store.service(id.as_str()).unwrap();
    let may_restore_on =
        |node: &str| crate::plan::require_room_after_restore(&world.store, service, "db.1", &node.into()).is_ok();
    assert_eq!(["n1", "n2", "n3"].map(may_restore_on), [false, true, true]);
    begin_move(&mut world, "data", "n2", "n3").unwrap();
}

#[test]
fn after_a_failed_move_the_database_runs_again_and_another_node_is_tried() {
    let (mut world, id) = cluster_with_database();
    world.set_availability("n2", Availability::Drain);
    world.run_with_volumes_until_idle();
    world.advance_volume_move("n2", VolumeMovePhase::Stopping);
    let first = world.advance_volume_move("n2", VolumeMovePhase::Failed).to;
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert_ne!(world.advance_volume_move("n2", VolumeMovePhase::Failed).to, first);
    assert!(world.store.node("n2").unwrap().moves.iter().all(|moving| moving.phase == VolumeMovePhase::Failed));
    world.advance_clock(31);
    let to = world.finish_volume_move("n2").to;
    assert_eq!(world.run_and_get_slot_nodes(&id), [to.0]);
}

#[test]
fn the_volumes_of_a_stopped_service_or_an_idle_job_move_as_one() {
    let (mut world, id) = cluster_with_database();
    world.scale_service(&id, 0);
    begin_move(&mut world, "data", "n2", "n1").unwrap();
    assert_eq!(world.finish_volume_move("n2").volumes.len(), 2);
    assert_eq!(world.scale_service(&id, 1), ["n1"]);

    let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    world.create_volumes("n3", &["reports", "state"]);
    let job = world.create_service(ServiceSpec { mode, ..spec_with_volumes("job", 1, &["reports", "state"]) });
    world.run_with_volumes_until_idle();
    let task = world.service_tasks(&job).remove(0);
    world.report_task_state(&task, skep_model::task::TaskState::Complete);
    world.set_availability("n3", Availability::Drain);
    assert_eq!(world.finish_volume_move("n3").volumes.len(), 2);
}

#[test]
fn a_stopped_service_may_be_moved_first_and_constrained_then() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(constrained_to_node(spec_with_volumes("db", 1, &["data"]), "n1"));
    world.run_with_volumes_until_idle();
    world.scale_service(&id, 0);
    begin_move(&mut world, "data", "n1", "n2").unwrap();
    world.finish_volume_move("n1");
    world.update_service(&id, |spec| *spec = constrained_to_node(spec.clone(), "n2"));
    assert_eq!(world.scale_service(&id, 1), ["n2"]);
}

#[test]
fn a_change_of_constraint_moves_the_data_and_so_does_its_rollback() {
    let (mut world, id) = cluster_with_database();
    for (from, to) in [("n2", "n3"), ("n3", "n2")] {
        world.update_service(&id, |spec| *spec = constrained_to_node(spec.clone(), to));
        assert_eq!(world.run_and_get_slot_nodes(&id), [from], "it runs during the first pass");
        world.finish_volume_move(from);
        assert_eq!(world.run_and_get_slot_nodes(&id), [to]);
        world.advance_clock(10);
    }
}

#[test]
fn a_constraint_that_the_data_cannot_follow_holds_the_update_up() {
    let (mut world, id) = cluster_with_database();
    world.update_service(&id, |spec| *spec = constrained_to_node(spec.clone(), "typo"));
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    let status = world.store.service(id.as_str()).unwrap().update_status.clone().unwrap();
    assert!(status.message.contains("db.1 cannot move"), "{status:?}");
    world.simulate_node_outage("n2");
    world.update_service(&id, |spec| *spec = constrained_to_node(spec.clone(), "n3"));
    assert!(world.waiting_reason(&id).contains("which is down"));
}

#[test]
fn a_move_is_refused_where_it_would_overwrite_or_strand() {
    let (mut world, id) = cluster_with_database();
    world.create_volumes("n3", &["wal"]);
    world.update_service(&id, |spec| spec.task.placement.constraints.push("node.hostname != n1".into()));
    let mut refusal = |to: &str| begin_move(&mut world, "data", "n2", to).unwrap_err().message;
    assert!(refusal("n3").contains("has a volume of that name already"));
    assert!(refusal("n1").contains("task db.1 uses it and cannot run on node n1"));
}

#[test]
fn taking_over_a_volume_warns_once_and_names_its_node() {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.create_volumes("n2", &["data"]);
    let spec = spec_with_volumes("db", 1, &["data", "new"]);
    let warnings = crate::plan::volume_reuse_warnings(&world.store, &spec, None);
    assert!(warnings.len() == 1 && warnings[0].starts_with("volume data already exists on node n2"), "{warnings:?}");
    let elsewhere = crate::plan::volume_reuse_warnings(&world.store, &constrained_to_node(spec.clone(), "n1"), None);
    assert!(elsewhere.len() == 1 && elsewhere[0].contains("it gets an empty volume"), "{elsewhere:?}");
    let id = world.create_service(spec.clone());
    world.run_with_volumes_until_idle();
    assert_eq!(
        crate::plan::volume_reuse_warnings(&world.store, &spec, world.store.service(id.as_str()).map(|it| &**it)),
        [""; 0]
    );
    let second = crate::plan::volume_reuse_warnings(&world.store, &spec_with_volumes("other", 1, &["data"]), None);
    assert!(second[0].contains("is also written by service db"), "{second:?}");
}

#[test]
fn replicas_with_a_shared_volume_run_on_one_node_and_may_have_their_own_too() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let own = format!("own{}", skep_model::project_paths::PER_REPLICA_SUFFIX);
    let id =
        world.create_service(spec_with_label(spec_with_volumes("web", 3, &["media", &own]), "skep.volumes", "shared"));
    let first = world.run_and_get_slot_nodes(&id).remove(0);
    assert_eq!(world.scale_service(&id, 4), [first.as_str(); 4]);
    for volume in ["media", "own", "own.replica-4"] {
        assert_eq!(world.volume_copies(volume).len(), 1, "{volume}");
    }
}

#[test]
fn a_service_with_volumes_joins_the_volume_of_another_in_its_stack() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let spec = |name: &str, volumes: &[&str]| {
        spec_with_label(spec_with_volumes(name, 1, volumes), skep_settings::STACK_LABEL, "shop")
    };
    let app = world.create_service(constrained_to_node(spec("app", &["media"]), "n1"));
    world.run_with_volumes_until_idle();
    let worker = world.create_service(spec("worker", &["cache"]));
    let apart = world.run_and_get_slot_nodes(&worker).remove(0);
    world.update_service(&worker, |present| *present = spec("worker", &["cache", "media"]));
    world.run_with_volumes_until_idle();
    world.finish_volume_move(&apart);
    assert_eq!(world.run_and_get_slot_nodes(&worker), world.run_and_get_slot_nodes(&app));
}
