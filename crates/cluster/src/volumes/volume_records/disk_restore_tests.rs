use super::*;
use crate::edit;
use crate::recovery::restored_managers::replace_managers_with_this_node;
use crate::standbys::{MirrorFate, decide_mirror_fate, failover_obstacle, should_replicate};
use crate::testing::TestCluster;
use crate::volume_test_helpers::{constrained_to_node, spec_with_label, spec_with_volumes};
use crate::volumes::VolumeCopyStatus;
use skep_model::id::ServiceId;
use skep_model::standby::StandbySnapshot;
use skep_model::task::TaskState;
use skep_model::volume::{VolumeCopy, VolumeMovePhase};
use skep_model::volume_mirror::{MirrorContent, MirrorStatus};

/// Runs `db` on `node` of three nodes, of which n1 is the manager.
fn database_on(node: &str) -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.make_n1_the_only_manager();
    world.create_volumes(node, &["data"]);
    let id = world.create_service(spec_with_volumes("db", 1, &["data"]));
    assert_eq!(world.run_and_get_slot_nodes(&id), [node]);
    (world, id)
}

fn add_standby(world: &mut TestCluster, id: &ServiceId) -> Standby {
    world.update_service(id, |spec| *spec = spec_with_label(spec.clone(), "skep.standby", "1"));
    world.run_with_volumes_until_idle();
    let seen = Standby::clone(world.store.standbys().next().unwrap());
    let complete = |standby: &mut Standby| standby.snapshot = Some(StandbySnapshot::default());
    world.apply_writes(edit::update_standby(&world.store, &seen, &complete).unwrap()).unwrap();
    Standby::clone(world.store.standbys().next().unwrap())
}

fn fail_task(world: &mut TestCluster, id: &ServiceId) {
    let task = world.running_tasks(id)[0].clone();
    world.report_task_state(&task, TaskState::Failed);
    world.plan_until_idle();
    world.advance_clock(30);
}

fn restore(world: &mut TestCluster, id: &ServiceId) {
    world.advance_clock(60);
    world.apply_writes(record_restore(&world.store, 5000, world.now)).unwrap();
    fail_task(world, id);
}

fn report(world: &mut TestCluster, node: &str, change: impl FnOnce(&mut NodeImagesAndVolumes)) {
    let copies = world.store.node(node).unwrap().copies.clone();
    let mut report = NodeImagesAndVolumes { copies, ..NodeImagesAndVolumes::default() };
    change(&mut report);
    report.volumes = report.copies.keys().cloned().collect();
    let mut writes = record_first_report(&world.store, &node.into(), &report);
    writes.extend(edit::record_node_volumes(&world.store, &node.into(), &report).unwrap());
    world.apply_writes(writes).unwrap();
}

/// Lets the remaining nodes that are up report what the store has about them.
fn report_unchanged(world: &mut TestCluster) {
    let nodes: Vec<_> = unheard_nodes(&world.store).cloned().collect();
    for node in nodes.iter().filter(|node| node.status.state == NodeState::Ready) {
        report(world, node.id.as_str(), |_| {});
    }
}

fn report_new_copy(world: &mut TestCluster, node: &str, used_by: &str) {
    let copy = VolumeCopy { created: world.now, has_content: true, ..VolumeCopy::default() };
    report(world, node, |disk| {
        disk.copies.insert("data".into(), copy);
        disk.volume_users.insert("data".into(), used_by.into());
    });
}

#[test]
fn the_generation_passes_all_that_nodes_have_seen_and_moves_are_dropped() {
    let (mut world, _) = database_on("n2");
    let (_, writes) =
        edit::start_volume_move(&world.store, "data", &"n2".into(), &"n3".into(), &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    world.apply_writes(record_restore(&world.store, 5000, world.now)).unwrap();
    assert!(generation(&world.store) > 1_000_000);
    assert_eq!(index_of_generation(&world.store, generation(&world.store)), world.store.applied_index());
    assert_eq!(index_of_generation(&world.store, 5000), 0);
    assert_eq!(world.store.node("n2").unwrap().moves, []);
}

#[test]
fn after_the_only_managers_start_a_volume_waits_for_the_workers() {
    for state in [NodeState::Ready, NodeState::Down] {
        let (mut world, id) = database_on("n1");
        world.set_node_state("n2", NodeState::Unknown);
        fail_task(&mut world, &id);
        assert!(world.waiting_reason(&id).contains("node n2 has reconnected"));
        world.set_node_state("n2", state);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
    }
}

#[test]
fn a_volume_on_the_manager_is_used_once_no_worker_has_a_newer_copy() {
    let (mut world, id) = database_on("n1");
    restore(&mut world, &id);
    world.apply_writes(record_unknown_host(&world.store, "n3")).unwrap();
    report_new_copy(&mut world, "n2", "db.2");
    assert!(world.waiting_reason(&id).contains("node n3, which may have a newer copy"));
    report(&mut world, "n3", |_| {});
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
}

#[test]
fn a_volume_that_has_left_the_manager_waits_for_the_users_choice() {
    for choice in ["n1", "n2"] {
        let (mut world, id) = database_on("n1");
        restore(&mut world, &id);
        report_new_copy(&mut world, "n2", "db.1");
        report(&mut world, "n3", |_| {});
        assert!(world.waiting_reason(&id).contains("node n2 has a copy that may be newer"));
        assert!(world.diagnose_service(&id).contains("skep volume use data n2"));
        let unknown = ["n1", "n2"].map(|node| (node.to_owned(), VolumeCopyStatus::Unknown));
        assert_eq!(world.volume_copies("data"), unknown, "neither may look disposable");
        world.set_current_volume_copy("data", choice).unwrap();
        assert_eq!(world.run_and_get_slot_nodes(&id), [choice]);
    }
}

#[test]
fn a_volume_that_has_moved_between_workers_is_followed() {
    let (mut world, id) = database_on("n2");
    restore(&mut world, &id);
    report_new_copy(&mut world, "n3", "db.1");
    report(&mut world, "n2", |disk| disk.copies.clear());
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn a_worker_that_missed_a_failover_gets_neither_a_task_nor_a_lease() {
    let (mut world, id) = database_on("n2");
    let standby = add_standby(&mut world, &id);
    assert!(are_volumes_confirmed(&world.store, &standby));
    restore(&mut world, &id);
    report(&mut world, "n2", |_| {});
    report_new_copy(&mut world, "n3", "db.1");
    assert!(world.waiting_reason(&id).contains("node n3 has a copy that may be newer"));
    assert!(!are_volumes_confirmed(&world.store, &standby));
}

#[test]
fn a_backup_that_is_restored_where_the_standby_took_over_starts_no_old_copy() {
    for has_taken_over in [true, false] {
        let (mut world, id) = database_on("n2");
        world.advance_clock(60);
        world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
        report(&mut world, "n2", |_| {});
        if has_taken_over {
            report_new_copy(&mut world, "n1", "db.1");
        }
        report_unchanged(&mut world);
        fail_task(&mut world, &id);
        if has_taken_over {
            assert!(world.waiting_reason(&id).contains("node n1 has a copy that may be newer"));
        } else {
            assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
        }
    }
}

/// Adds the node `id`, on the machine named `hostname`.
fn join(world: &mut TestCluster, id: &str, hostname: &str) {
    let node = Node { id: id.into(), ..Node::default() };
    world.apply_writes(edit::add_joining_node(&world.store, node).unwrap()).unwrap();
    let description = world.store.node("n3").unwrap().description.clone();
    world.change_node_description(id, |own| {
        *own = description;
        own.hostname = hostname.into();
    });
}

#[test]
fn a_newer_copy_is_noticed_on_a_machine_that_joins_after_the_restore() {
    let (mut world, id) = database_on("n2");
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    join(&mut world, "n4", "former-manager");
    report_new_copy(&mut world, "n4", "db.1");
    fail_task(&mut world, &id);
    assert!(world.waiting_reason(&id).contains("node former-manager has a copy that may be newer"));
}

#[test]
fn a_machine_that_joins_again_reports_for_its_earlier_node() {
    let (mut world, id) = database_on("n2");
    let standby = add_standby(&mut world, &id);
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    world.set_node_state(standby.node.as_str(), NodeState::Down);
    fail_task(&mut world, &id);
    join(&mut world, "n4", "another");
    report(&mut world, "n4", |_| {});
    assert!(world.waiting_reason(&id).contains("has not reported since"));
    join(&mut world, "n5", standby.node.as_str());
    report(&mut world, "n5", |_| {});
    report_unchanged(&mut world);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_copy_does_not_succeed_itself_when_its_machine_joins_again() {
    let (mut world, id) = database_on("n2");
    let copies = world.store.node("n2").unwrap().copies.clone();
    world.advance_clock(60);
    world.apply_writes(edit::remove_node(&world.store, &"n2".into(), true).unwrap()).unwrap();
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    report_unchanged(&mut world);
    for node in ["n4", "n5"] {
        join(&mut world, node, "n2");
        report(&mut world, node, |disk| disk.copies = copies.clone());
        world.plan_until_idle();
        world.advance_clock(60);
        assert_eq!(world.run_and_get_slot_nodes(&id), [node]);
        world.set_node_state(node, NodeState::Down);
    }
}

#[test]
fn a_restored_volume_does_not_replace_its_newer_standby() {
    let (mut world, id) = database_on("n1");
    let standby = add_standby(&mut world, &id);
    restore(&mut world, &id);
    for node in ["n2", "n3"] {
        report(&mut world, node, |disk| {
            disk.mirrors.extend((standby.node.as_str() == node).then(|| standby.id.0.clone()))
        });
    }
    assert!(world.waiting_reason(&id).contains("its standby on node"));
    assert!(!should_replicate(&world.store, &standby));
}

#[test]
fn a_store_that_missed_a_move_offers_no_standby_that_is_gone_and_keeps_the_new_one() {
    let (mut world, id) = database_on("n2");
    let standby = add_standby(&mut world, &id);
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    report_new_copy(&mut world, "n3", "db.1");
    report(&mut world, "n2", |disk| disk.copies.clear());
    assert!(failover_obstacle(&world.store, &standby).unwrap().contains("no longer has this standby"));

    let content = MirrorContent { volumes: [("data".into(), world.now)].into(), is_complete: true, is_promoted: false };
    let status = MirrorStatus { taken_at: world.now, promotion: String::new(), content: Some(content) };
    assert_eq!(decide_mirror_fate(&world.store, &"n2".into(), "later", &status), MirrorFate::Wait);

    fail_task(&mut world, &id);
    report(&mut world, "n1", |_| {});
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn an_empty_copy_is_followed_only_if_the_replica_has_used_it() {
    for used_by in ["db.1", ""] {
        let (mut world, id) = database_on("n2");
        restore(&mut world, &id);
        let empty = VolumeCopy { created: world.now, ..VolumeCopy::default() };
        report(&mut world, "n3", |disk| {
            disk.copies.insert("data".into(), empty);
            disk.volume_users.insert("data".into(), used_by.into());
        });
        report(&mut world, "n2", |disk| disk.copies.clear());
        if used_by.is_empty() {
            assert!(world.waiting_reason(&id).contains("volume data"));
        } else {
            assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
        }
    }
}

#[test]
fn a_move_does_not_end_the_doubt_about_a_copy() {
    let (mut world, _) = database_on("n2");
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    let start = |world: &mut TestCluster| {
        edit::start_volume_move(&world.store, "data", &"n2".into(), &"n1".into(), &mut world.ids)
    };
    let (_, writes) = start(&mut world).unwrap();
    world.apply_writes(writes).unwrap();
    report_new_copy(&mut world, "n3", "db.1");
    world.advance_volume_move("n2", VolumeMovePhase::Stopping);
    world.run_with_volumes_until_idle();
    world.create_volumes("n1", &["data"]);
    world.advance_volume_move("n2", VolumeMovePhase::Removing);
    assert_eq!(world.store.volumes_by_name("data").next().unwrap().node.as_str(), "n2");
    assert!(start(&mut world).unwrap_err().message.contains("may be stale"));
}

#[test]
fn a_volume_is_not_followed_if_its_old_node_has_new_data_under_that_name() {
    let (mut world, id) = database_on("n2");
    restore(&mut world, &id);
    report(&mut world, "n2", |disk| disk.copies.clear());
    world.create_volumes("n2", &["data"]);
    report_new_copy(&mut world, "n3", "db.1");
    assert!(world.waiting_reason(&id).contains("volume data is gone"));
}

#[test]
fn a_new_volume_goes_elsewhere_if_its_node_turns_out_to_have_a_stale_copy() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(spec_with_volumes("db", 1, &["data"]));
    world.plan_until_idle();
    let first = world.service_tasks(&id)[0].clone();
    let stale = VolumeCopy { created: world.now, stale_since: world.now, ..VolumeCopy::default() };
    report(&mut world, first.node_id.as_str(), |disk| _ = disk.copies.insert("data".into(), stale));
    world.report_task_state(&first, TaskState::Rejected);
    for _ in 0..2 {
        world.plan_until_idle();
        world.advance_clock(60);
    }
    assert_ne!(world.run_and_get_slot_nodes(&id)[0], first.node_id.as_str());
}

#[test]
fn a_volume_that_the_backup_has_only_reserved_is_found_on_its_machine() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(spec_with_volumes("db", 1, &["data"]));
    world.plan_until_idle();
    let reserved = world.store.volumes().next().unwrap().clone();
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    world.remove_service(&id);
    join(&mut world, "n3", &reserved.hostname);
    report_new_copy(&mut world, "n3", "db.1");
    world.set_node_state(reserved.node.as_str(), NodeState::Down);
    world.plan_until_idle();
    assert_eq!(world.store.volume(reserved.id.as_str()).unwrap().node.as_str(), "n3");
}

#[test]
fn a_second_restore_keeps_only_the_doubts_that_are_still_open() {
    for is_decided in [false, true] {
        let (mut world, id) = database_on("n2");
        restore(&mut world, &id);
        report_new_copy(&mut world, "n3", "db.1");
        if is_decided {
            world.set_current_volume_copy("data", "n2").unwrap();
        }
        world.advance_clock(60);
        world.apply_writes(record_restore(&world.store, 5000, world.now)).unwrap();
        let record = world.store.volumes_by_name("data").next().unwrap();
        assert_eq!(possible_successors(&world.store, record).is_empty(), is_decided);
    }
}

#[test]
fn a_volume_whose_standby_was_on_a_replaced_manager_waits_for_that_machine_or_a_user() {
    for does_machine_join in [true, false] {
        let (mut world, id) = database_on("n2");
        assert_eq!(add_standby(&mut world, &id).node.as_str(), "n1");
        world.advance_clock(60);
        world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
        let mut own =
            Node { id: "n4".into(), meta: Default::default(), ..Node::clone(world.store.node("n1").unwrap()) };
        own.description.hostname = "new".into();
        world.apply_writes(replace_managers_with_this_node(&world.store, &own, world.now)).unwrap();
        for node in ["n2", "n3", "n4"] {
            report(&mut world, node, |_| {});
        }
        fail_task(&mut world, &id);
        assert!(world.waiting_reason(&id).contains("the former node n1 may have taken over"));
        if does_machine_join {
            join(&mut world, "n5", "n1");
            report(&mut world, "n5", |_| {});
            report_unchanged(&mut world);
        } else {
            world.set_current_volume_copy("data", "n2").unwrap();
        }
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    }
}

#[test]
fn a_lease_that_the_backup_does_not_know_makes_its_node_wait_for_all_others() {
    let (mut world, id) = database_on("n2");
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    report(&mut world, "n1", |_| {});
    report(&mut world, "n2", |disk| _ = disk.mirrors.insert("later".into()));
    world.set_node_state("n3", NodeState::Down);
    fail_task(&mut world, &id);
    assert!(world.waiting_reason(&id).contains("node n3, which may have a newer copy"));
    world.set_node_state("n3", NodeState::Ready);
    report(&mut world, "n3", |_| {});
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_volume_whose_machine_has_a_new_id_still_waits_for_the_node_of_its_standby() {
    let (mut world, id) = database_on("n2");
    let standby = add_standby(&mut world, &id);
    report(&mut world, standby.node.as_str(), |disk| _ = disk.mirrors.insert(standby.id.0.clone()));
    let copies = world.store.node("n2").unwrap().copies.clone();
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    world.apply_writes(edit::remove_node(&world.store, &"n2".into(), true).unwrap()).unwrap();
    world.set_node_state(standby.node.as_str(), NodeState::Down);
    join(&mut world, "n4", "n2");
    report(&mut world, "n4", |disk| disk.copies = copies);
    world.plan_until_idle();
    world.advance_clock(60);
    assert!(world.waiting_reason(&id).contains("which may have a newer copy, has not reported"));
}

#[test]
fn a_volume_waits_for_the_report_of_a_node_that_already_has_a_session() {
    let (mut world, id) = database_on("n2");
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    report(&mut world, "n1", |_| {});
    report(&mut world, "n2", |_| {});
    fail_task(&mut world, &id);
    assert!(world.waiting_reason(&id).contains("once node n3 has reconnected"));
    report_new_copy(&mut world, "n3", "db.1");
    assert!(world.waiting_reason(&id).contains("node n3 has a copy that may be newer"));
}

#[test]
fn a_new_replica_on_the_newer_copy_does_not_end_the_wait() {
    let (mut world, id) = database_on("n2");
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    report_new_copy(&mut world, "n3", "db.1");
    report_unchanged(&mut world);
    fail_task(&mut world, &id);
    assert_eq!(world.scale_service(&id, 2), ["n3"]);
    assert!(world.diagnose_service(&id).contains("once db.2 is removed: skep volume use --from n2 data n3"));
    world.scale_service(&id, 1);
    assert!(world.waiting_reason(&id).contains("node n3 has a copy that may be newer"));
    let writes =
        edit::set_current_volume_copy(&world.store, ("data", Some("n2")), &"n3".into(), world.now, &mut world.ids);
    world.apply_writes(writes.unwrap()).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn the_advice_to_use_an_old_copy_names_the_service_that_would_go_back_to_it() {
    let (mut world, _) = database_on("n2");
    let copy = VolumeCopy { created: world.now, stale_since: world.now, has_content: true, ..VolumeCopy::default() };
    report(&mut world, "n3", |disk| _ = disk.copies.insert("data".into(), copy));
    let other = world.create_service(constrained_to_node(spec_with_volumes("peek", 1, &["data"]), "n3"));
    let reason = world.waiting_reason(&other);
    assert!(reason.contains("would set service db back to the old data"), "{reason}");
}
