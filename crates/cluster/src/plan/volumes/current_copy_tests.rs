//! The swarm knows which copy of a volume is current, and no task starts on another or on none.

use crate::edit;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use crate::testing::TestCluster;
use crate::volume_test_helpers::{cluster_with_database, constrained_to_node, spec_with_volumes};
use crate::volumes::VolumeCopyStatus::{Current, Missing, Stale, Unknown, Unused};
use crate::volumes::{backup_volumes_grouped_by_slot, removed_backup_node};
use skep_model::id::ServiceId;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, ServiceMode, ServiceSpec};
use skep_model::task::Task;
use std::sync::Arc;

/// n2 dies, and the database goes on from a restore on n3.
fn fail_over(world: &mut TestCluster, id: &ServiceId) {
    world.simulate_node_outage("n2");
    world.create_volumes("n3", &["data", "wal"]);
    world.set_current_volume_copy("data", "n3").unwrap();
    assert!(world.waiting_reason(id).contains("volume wal is on node n2"));
    world.set_current_volume_copy("wal", "n3").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(id), ["n3"]);
}

fn remove_node(world: &mut TestCluster, node: &str) -> Arc<Node> {
    let removed = Arc::clone(world.store.node(node).unwrap());
    world.apply_writes(edit::remove_node(&world.store, &node.into(), true).unwrap()).unwrap();
    removed
}

/// Rejoins the host of a removed node under a new id.
fn join_again(world: &mut TestCluster, old: &Node) {
    let id = format!("{}-again", old.id);
    world
        .apply_writes(edit::add_joining_node(&world.store, Node { id: id.as_str().into(), ..Node::default() }).unwrap())
        .unwrap();
    world.change_node_description(&id, |description| *description = old.description.clone());
    world.simulate_inventory_report(&id, |disk| disk.copies = old.copies.clone());
}

/// Removes everything from the store that version 0.3 does not know.
fn as_of_version_0_3(world: &mut TestCluster) {
    let records = world.store.volumes().map(|record| Write::Remove {
        key: ObjectKey::new(ObjectKind::Volume, record.id.as_str()),
        expected: record.meta.version,
    });
    let nodes =
        world.store.nodes().map(|node| Object::Node(Node { copies: Default::default(), ..Node::clone(node) }.into()));
    let services = world
        .store
        .services()
        .map(|service| Object::Service(Service { has_single_writer: false, ..Service::clone(service) }.into()));
    let tasks =
        world.store.tasks().map(|task| Object::Task(Task { volumes: Default::default(), ..Task::clone(task) }.into()));
    let writes = records.chain(nodes.chain(services).chain(tasks).map(Write::put)).collect();
    world.apply_writes(writes).unwrap();
}

#[test]
fn a_service_that_is_created_again_gets_the_copy_that_was_used_last() {
    let (mut world, id) = cluster_with_database();
    fail_over(&mut world, &id);
    world.set_node_state("n2", NodeState::Ready);
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    assert_eq!(world.volume_copies("data"), [("n2".into(), Stale), ("n3".into(), Current)]);
    let again = world.create_service(spec_with_volumes("postgres", 1, &["data", "wal"]));
    assert_eq!(world.run_and_get_slot_nodes(&again), ["n3"]);
    assert_eq!(world.scale_service(&again, 2), ["n3", "n1"], "a further replica avoids the stale copy");
}

#[test]
fn a_volume_that_was_removed_or_replaced_makes_its_task_wait() {
    let (mut world, id) = cluster_with_database();
    world.scale_service(&id, 0);
    world.remove_volumes("n2", &["data"]);
    world.create_volumes("n2", &["data"]);
    world.scale_service(&id, 1);
    assert!(world.waiting_reason(&id).contains("volume data is gone from node n2"));
    assert_eq!(world.volume_copies("data"), [("n2".into(), Unknown), ("n2".into(), Missing)]);
    let why = world.diagnose_service(&id);
    for command in ["skep volume use data n2", "skep volume restore --node NODE data FILE", "skep volume abandon data"]
    {
        assert!(why.contains(command), "{why}");
    }
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    let again = world.create_service(spec_with_volumes("db", 1, &["data", "wal"]));
    assert!(world.waiting_reason(&again).contains("is gone"), "a new deploy is no word to start empty");
    world.set_current_volume_copy("data", "n2").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&again), ["n2"]);
}

#[test]
fn a_global_service_does_not_end_the_wait_for_a_volume_of_its_name() {
    let (mut world, id) = cluster_with_database();
    world.scale_service(&id, 0);
    world.remove_volumes("n2", &["data"]);
    let global =
        world.create_service(ServiceSpec { mode: ServiceMode::Global, ..spec_with_volumes("agent", 1, &["data"]) });
    assert_eq!(world.run_and_get_slot_nodes(&global).len(), 3);
    world.scale_service(&id, 1);
    assert!(world.waiting_reason(&id).contains("is gone"));
}

#[test]
fn removing_a_volume_that_no_service_names_forgets_it() {
    let (mut world, id) = cluster_with_database();
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    assert_eq!(world.store.volumes().count(), 2);
    world.remove_volumes("n2", &["data", "wal"]);
    let again = world.create_service(spec_with_volumes("db", 1, &["data", "wal"]));
    assert_eq!(world.run_and_get_slot_nodes(&again).len(), 1);
}

#[test]
fn an_abandoned_volume_starts_empty_with_a_new_identity_and_series_of_backups() {
    let (mut world, id) = cluster_with_database();
    assert!(world.abandon_volume("data").unwrap_err().message.contains("skep service stop db"));
    let before = Arc::clone(world.store.volumes_by_name("data").next().unwrap());
    world.create_volumes("n3", &["data"]);
    world.simulate_node_outage("n2");
    world.abandon_volume("data").unwrap();
    world.abandon_volume("wal").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"], "n3 has an old copy");
    let after = world.store.volumes_by_name("data").next().unwrap();
    assert!(after.id != before.id && after.backups_since > before.backups_since);
}

#[test]
fn a_restore_begins_a_new_series_of_backups() {
    let (mut world, _) = cluster_with_database();
    world.advance_clock(100);
    let now = world.now;
    world.simulate_inventory_report("n2", |disk| disk.copies.get_mut("data").unwrap().restored_at = now);
    world.plan_until_idle();
    assert_eq!(world.store.volumes_by_name("data").next().unwrap().backups_since, now);
}

#[test]
fn a_machine_that_joins_again_brings_its_volumes_back() {
    let (mut world, id) = cluster_with_database();
    let removed = remove_node(&mut world, "n2");
    assert!(world.waiting_reason(&id).contains("which is not in the swarm"));
    world.change_node_description("n3", |description| description.hostname = "n2".into());
    world.create_volumes("n3", &["data", "wal"]);
    assert_eq!(world.run_and_get_slot_nodes(&id), [""; 0], "a host name is no proof");
    assert!(!world.diagnose_service(&id).contains("swarm leave"), "the node of that name must not leave");
    join_again(&mut world, &removed);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2-again"]);
}

#[test]
fn a_swarm_from_an_older_backup_does_not_use_a_copy_that_was_replaced_since() {
    let (mut world, id) = cluster_with_database();
    let backup = world.store.clone();
    fail_over(&mut world, &id);
    world.set_node_state("n2", NodeState::Ready);
    world.run_with_volumes_until_idle();
    let stale = Arc::clone(world.store.node("n2").unwrap());
    let newer = Arc::clone(world.store.node("n3").unwrap());

    world.store = backup;
    remove_node(&mut world, "n2");
    join_again(&mut world, &stale);
    assert!(world.waiting_reason(&id).contains("is stale"));
    world.simulate_inventory_report("n3", |disk| disk.copies = newer.copies.clone());
    assert!(world.diagnose_service(&id).contains("skep volume use data n3"));
    world.set_current_volume_copy("data", "n3").unwrap();
    world.set_current_volume_copy("wal", "n3").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn a_stale_copy_can_be_chosen_again() {
    let (mut world, id) = cluster_with_database();
    fail_over(&mut world, &id);
    world.set_node_state("n2", NodeState::Ready);
    world.scale_service(&id, 0);
    world.set_current_volume_copy("data", "n2").unwrap();
    world.set_current_volume_copy("wal", "n2").unwrap();
    assert_eq!(world.scale_service(&id, 1), ["n2"]);
    assert_eq!(world.volume_copies("data"), [("n2".into(), Current), ("n3".into(), Stale)]);
}

#[test]
fn of_several_unknown_copies_with_data_the_user_chooses() {
    let mut world = TestCluster::with_current_version_nodes(3);
    for node in ["n1", "n2", "n3"] {
        world.create_volumes(node, &["data", "seeded"]);
        world.simulate_inventory_report(node, |disk| disk.copies.get_mut("seeded").unwrap().has_content = node == "n2");
    }
    let seeded = world.create_service(spec_with_volumes("web", 1, &["seeded"]));
    assert_eq!(world.run_and_get_slot_nodes(&seeded), ["n2"]);
    let id = world.create_service(spec_with_volumes("db", 1, &["data"]));
    assert!(world.waiting_reason(&id).contains("has data on the nodes n1, n2, n3"));
    world.set_current_volume_copy("data", "n1").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
}

#[test]
fn volumes_of_version_0_3_get_their_records_whether_the_service_runs_or_not() {
    for replicas in [1, 0] {
        let (mut world, id) = cluster_with_database();
        world.create_volumes("n3", &["data", "wal"]);
        world.scale_service(&id, replicas);
        as_of_version_0_3(&mut world);
        let adopted = crate::plan::create_missing_volume_records(&world.store, world.now, &mut world.ids);
        world.apply_writes(adopted).unwrap();
        assert_eq!(world.volume_copies("data"), [("n2".into(), Current), ("n3".into(), Stale)]);
        assert!(world.store.volumes().all(|record| !record.backups_since.is_set()), "its old backups are rotated");
        let mut removed = Node::clone(&remove_node(&mut world, "n2"));
        world.scale_service(&id, 1);
        assert!(world.waiting_reason(&id).contains("not in the swarm"));
        removed.copies = ["data", "wal"].map(|name| (name.to_owned(), Default::default())).into();
        join_again(&mut world, &removed);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2-again"]);
    }
}

#[test]
fn a_backup_takes_the_current_copies_of_a_slot_also_while_it_is_stopped() {
    let (mut world, id) = cluster_with_database();
    world.create_volumes("n1", &["data"]);
    world.scale_service(&id, 0);
    let units =
        |world: &TestCluster| backup_volumes_grouped_by_slot(&world.store, world.store.service(id.as_str()).unwrap());
    let unit = units(&world).remove(0);
    assert_eq!(
        (unit.slot_name.as_str(), unit.node.as_str(), unit.volumes.len(), unit.problem),
        ("db.1", "n2", 2, None)
    );
    world.remove_volumes("n2", &["wal"]);
    assert!(units(&world)[0].problem.as_ref().unwrap().contains("volume wal"));
}

#[test]
fn a_removed_node_takes_only_the_last_backups_that_it_got() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(spec_with_volumes("db", 1, &["data", "logs", "wal"]));
    world.run_with_volumes_until_idle();
    let back_up = |world: &mut TestCluster, name: &str, node: Option<&str>| {
        world.advance_clock(1);
        let volume = world.store.volumes_by_name(name).next().unwrap().id.clone();
        let writes = edit::record_backup(&world.store, &[volume], world.now, node.map(Into::into).as_ref());
        world.apply_writes(writes).unwrap();
    };
    let without_backup = |world: &TestCluster| -> Vec<String> {
        let replicas = backup_volumes_grouped_by_slot(&world.store, world.store.service(id.as_str()).unwrap());
        let lost = replicas[0].volumes.iter().filter(|record| removed_backup_node(&world.store, record).is_some());
        lost.map(|record| record.name.clone()).collect()
    };
    for name in ["data", "logs", "wal"] {
        back_up(&mut world, name, Some("n2"));
    }
    back_up(&mut world, "logs", None);
    back_up(&mut world, "wal", Some("n1"));
    assert!(without_backup(&world).is_empty());

    let removed = remove_node(&mut world, "n2");
    assert_eq!(without_backup(&world), ["data"]);

    join_again(&mut world, &removed);
    assert_eq!(without_backup(&world), ["data"], "a server of the same name may have an empty disk");

    back_up(&mut world, "data", Some("n1"));
    assert!(without_backup(&world).is_empty());
}

#[test]
fn a_stopping_task_may_still_create_the_volume() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(constrained_to_node(spec_with_volumes("db", 1, &["data"]), "n1"));
    world.plan_until_idle();
    world.update_service(&id, |spec| *spec = constrained_to_node(spec.clone(), "n2"));
    world.plan_until_idle();
    world.create_volumes("n1", &["data"]);
    world.finish_volume_move("n1");
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_volume_that_is_not_on_the_nodes_disk_binds_no_task() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(spec_with_volumes("web", 1, &["on-nfs"]));
    world.run_until_idle();
    assert_eq!(world.store.volumes().count(), 0);
    let node = world.running_tasks(&id)[0].node_id.clone();
    world.set_node_state(node.as_str(), NodeState::Down);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 1);
}

#[test]
fn a_volume_with_a_computed_name_binds_its_task_or_gets_a_warning() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let id = world.create_service(spec_with_volumes("db", 1, &["{{printf `pg%s` .Task.Slot}}"]));
    let node = world.run_and_get_slot_nodes(&id).remove(0);
    world.simulate_node_outage(&node);
    assert!(world.waiting_reason(&id).contains("volume pg1 is on node"));

    let by_node = spec_with_volumes("cache", 1, &["{{.Node.Hostname}}"]);
    assert!(crate::plan::volume_reuse_warnings(&world.store, &by_node, None).concat().contains("starts empty"));
}

#[test]
fn a_restored_volume_is_not_combined_with_the_newer_volumes_of_its_slot() {
    let (mut world, id) = cluster_with_database();
    world.simulate_node_outage("n2");
    world.create_volumes("n3", &["data"]);
    world.set_current_volume_copy("data", "n3").unwrap();
    world.set_node_state("n2", NodeState::Ready);
    for availability in [Availability::Active, Availability::Drain, Availability::Active] {
        world.set_availability("n2", availability);
        assert!(world.waiting_reason(&id).contains("volume wal on node n2 was not"));
        assert!(world.store.nodes().all(|node| node.moves.is_empty()));
    }
    let why = world.diagnose_service(&id);
    for command in ["volume use data n2", "volume restore --node n3 --from n2 wal FILE", "volume move wal n3"] {
        assert!(why.contains(command), "{why}");
    }
    world.set_current_volume_copy("data", "n2").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_service_can_be_switched_to_the_copy_of_a_removed_service() {
    let (mut world, old) = cluster_with_database();
    let id = world.create_service(constrained_to_node(spec_with_volumes("new", 1, &["data"]), "n1"));
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
    world.remove_service(&old);
    world.run_with_volumes_until_idle();
    assert!(world.set_current_volume_copy("data", "n2").unwrap_err().message.contains("skep service stop new"));
    world.scale_service(&id, 0);
    world.set_current_volume_copy("data", "n2").unwrap();
    assert_eq!(world.volume_copies("data"), [("n1".into(), Stale), ("n2".into(), Current)]);
}

/// Scales the database to two replicas and back, and returns the node that keeps the second replica's volumes.
fn leave_second_replica_behind(world: &mut TestCluster, id: &ServiceId) -> String {
    let node = world.scale_service(id, 2).remove(1);
    world.scale_service(id, 1);
    world.advance_clock(100);
    node
}

#[test]
fn a_constraint_does_not_draw_a_renamed_service_to_the_copy_of_a_previous_replica() {
    let (mut world, old) = cluster_with_database();
    let node = leave_second_replica_behind(&mut world, &old);
    world.remove_service(&old);
    world.run_with_volumes_until_idle();
    let id = world.create_service(constrained_to_node(spec_with_volumes("pg", 1, &["data", "wal"]), &node));
    assert!(world.waiting_reason(&id).contains("skep volume use"));
    world.set_current_volume_copy("data", &node).unwrap();
    world.set_current_volume_copy("wal", &node).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), [node]);
}

#[test]
fn an_abandoned_volume_does_not_continue_with_the_copy_of_a_previous_replica() {
    let (mut world, id) = cluster_with_database();
    let node = leave_second_replica_behind(&mut world, &id);
    let other = if node == "n1" { "n3" } else { "n1" };
    world.set_availability(other, Availability::Pause);
    world.simulate_node_outage("n2");
    world.abandon_volume("data").unwrap();
    world.abandon_volume("wal").unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), [""; 0]);
    world.set_availability(other, Availability::Active);
    assert_eq!(world.run_and_get_slot_nodes(&id), [other]);
}

#[test]
fn a_stale_copy_that_a_global_service_mounts_gets_no_replica() {
    let (mut world, id) = cluster_with_database();
    fail_over(&mut world, &id);
    world.set_node_state("n2", NodeState::Ready);
    world.create_service(ServiceSpec { mode: ServiceMode::Global, ..spec_with_volumes("agent", 1, &["data", "wal"]) });
    world.run_with_volumes_until_idle();
    world.set_availability("n1", Availability::Pause);
    assert!(!world.scale_service(&id, 2).contains(&"n2".to_owned()));
}

#[test]
fn a_prepared_copy_that_a_service_passes_over_is_named_and_is_not_stale() {
    let (mut world, id) = cluster_with_database();
    world.create_volumes("n3", &["uploads"]);
    let warn = |spec, before| crate::plan::volume_reuse_warnings(&world.store, &spec, before).concat();
    let excluded = constrained_to_node(spec_with_volumes("web", 1, &["uploads"]), "n1");
    assert!(
        warn(excluded, None).contains("uploads has data on node n3, where service web cannot run because of its con")
    );
    assert!(!warn(spec_with_volumes("web", 1, &["uploads"]), None).contains("empty"));
    let with_third = spec_with_volumes("db", 1, &["data", "wal", "uploads"]);
    let before = world.store.service(id.as_str()).map(AsRef::as_ref);
    assert!(warn(with_third.clone(), before).contains("because of its other volumes"));
    world.update_service(&id, |spec| *spec = with_third);
    world.run_with_volumes_until_idle();
    assert_eq!(world.volume_copies("uploads"), [("n2".into(), Current), ("n3".into(), Unused)]);
}

#[test]
fn a_new_volume_name_and_a_constraint_that_no_node_meets_stop_no_task() {
    let (mut world, id) = cluster_with_database();
    let running = world.running_tasks(&id);
    world.update_service(&id, |spec| *spec = constrained_to_node(spec_with_volumes("db", 1, &["next"]), "absent"));
    world.run_with_volumes_until_idle();
    assert_eq!(world.running_tasks(&id)[0].id, running[0].id);
    assert!(world.diagnose_service(&id).contains("constraints not satisfied"));
}
