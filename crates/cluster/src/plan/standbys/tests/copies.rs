//! Tests of what happens to the copies that a standby or a move no longer uses.

use super::cluster_with_standby;
use crate::edit;
use crate::plan::AutomaticFailover;
use crate::standbys::{MirrorFate, decide_mirror_fate, find_copy_kept_by_move, is_old_copy, unused_mirrors};
use crate::testing::TestCluster;
use crate::volume_test_helpers::cluster_with_database;
use crate::volumes::list_volume_copies;
use skep_model::Timestamp;
use skep_model::node::{Availability, NodeState};
use skep_model::standby::{FailoverCause, LeaseState, Standby};
use skep_model::volume::{VolumeMove, VolumeMovePhase};
use skep_model::volume_mirror::{MirrorContent, MirrorStatus};

/// The mirror that a standby has on its node.
struct Mirror {
    id: String,
    status: MirrorStatus,
}

impl Mirror {
    fn of(standby: Standby) -> Self {
        let content = MirrorContent { volumes: standby.volumes, is_complete: true, is_promoted: false };
        let taken_at = standby.snapshot.unwrap().taken_at;
        Self { id: standby.id.0, status: MirrorStatus { taken_at, promotion: String::new(), content: Some(content) } }
    }

    fn fate(&self, world: &TestCluster, node: &str) -> MirrorFate {
        assert!(unused_mirrors(&world.store).contains(&(node.into(), self.id.clone())));
        decide_mirror_fate(&world.store, &node.into(), &self.id, &self.status)
    }

    /// Lists the nodes that must confirm a copy, and whether each must know of the mirror's round.
    fn confirmations(&self, world: &TestCluster, node: &str) -> Vec<(String, bool)> {
        let MirrorFate::DeleteOnceConfirmed(copies) = self.fate(world, node) else { panic!("it is not deleted") };
        copies.into_iter().map(|copy| (copy.node.0, copy.sent_since == self.status.taken_at)).collect()
    }

    fn appear_on(&self, world: &mut TestCluster, node: &str) {
        world.simulate_inventory_report(node, |report| _ = report.mirrors.insert(self.id.clone()));
    }
}

/// Drains n1, so that the standby is being copied to n3, which is the witness already.
fn cluster_with_drained_standby() -> (TestCluster, skep_model::id::ServiceId, Mirror) {
    let (mut world, id) = cluster_with_standby("auto");
    let mirror = Mirror::of(world.standby());
    world.set_availability("n1", Availability::Drain);
    world.run_with_volumes_until_idle();
    assert_eq!(world.standby().node.as_str(), "n3");
    world.change_standby(|standby| standby.lease = LeaseState::Enforced);
    (world, id, mirror)
}

#[test]
fn the_previous_copy_stays_until_the_new_one_is_complete_and_the_primary_is_up() {
    let (mut world, _, mirror) = cluster_with_drained_standby();
    assert_eq!(unused_mirrors(&world.store), []);
    world.advance_clock(10);
    world.complete_round();
    assert_eq!(mirror.confirmations(&world, "n1"), [("n2".into(), true), ("n2".into(), true)]);
    world.simulate_node_outage("n2");
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::Wait);
    world.simulate_node_outage("n3");
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::Adopt);
}

#[test]
fn the_previous_copy_takes_over_automatically() {
    let (mut world, id, _) = cluster_with_drained_standby();
    world.simulate_node_outage("n2");
    assert_eq!(world.automatic_failover(), AutomaticFailover::Allowed);
    world.begin_failover(FailoverCause::Automatic).unwrap();
    assert_eq!(world.standby().node.as_str(), "n3", "the witness stays the one that must be fenced");
    world.complete_failover(&world.standby()).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
}

#[test]
fn without_the_witness_only_a_user_can_fail_over_to_the_previous_copy() {
    let (mut world, id, _) = cluster_with_drained_standby();
    world.simulate_node_outage("n2");
    world.simulate_node_outage("n3");
    assert!(world.begin_failover(FailoverCause::Automatic).unwrap_err().message.contains("may still renew the lease"));
    world.begin_failover(FailoverCause::Manual).unwrap();
    let standby = world.standby();
    assert_eq!((standby.node.as_str(), standby.lease), ("n1", LeaseState::Requested));
    world.complete_failover(&standby).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
}

#[test]
fn a_standby_returns_to_its_previous_node_while_the_new_copy_is_incomplete() {
    let (mut world, _, _) = cluster_with_drained_standby();
    world.set_availability("n1", Availability::Active);
    world.run_with_volumes_until_idle();
    let standby = world.standby();
    assert_eq!((standby.node.as_str(), standby.snapshot.is_some(), standby.previous), ("n1", true, None));
}

#[test]
fn a_standby_whose_machine_has_a_new_id_is_found_again() {
    let (mut world, id) = cluster_with_standby("auto");
    let mirror = Mirror::of(world.standby());
    world.simulate_node_outage("n2");
    mirror.appear_on(&mut world, "n3");
    assert_eq!(mirror.fate(&world, "n3"), MirrorFate::Wait);
    world.simulate_node_outage("n1");
    assert_eq!(mirror.fate(&world, "n3"), MirrorFate::Adopt);
    world.change_standby(|standby| standby.adopt_copy("n3".into(), mirror.status.taken_at));
    assert!(world.diagnose_service(&id).contains("skep volume failover db"));
    world.begin_failover(FailoverCause::Manual).unwrap();
    world.complete_failover(&world.standby()).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn a_mirror_that_the_store_does_not_know_is_kept_unless_it_has_no_data() {
    let (other_swarm, _) = cluster_with_standby("manual");
    let mut mirror = Mirror::of(other_swarm.standby());
    let mut world = TestCluster::with_current_version_nodes(2);
    world.create_volumes("n2", &["data", "wal"]);
    let content = mirror.status.content.as_mut().unwrap();
    content.volumes.values_mut().for_each(|created| *created = Timestamp(999));
    mirror.appear_on(&mut world, "n1");
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::KeepAside);
    mirror.status.content.as_mut().unwrap().is_complete = false;
    assert!(matches!(mirror.fate(&world, "n1"), MirrorFate::Delete(_)));
    mirror.status.content = None;
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::Wait, "a node of version 0.4 does not say what it has");
}

#[test]
fn the_standby_of_abandoned_volumes_is_kept_aside() {
    let (mut world, _) = cluster_with_standby("manual");
    let mirror = Mirror::of(world.standby());
    world.simulate_node_outage("n2");
    for volume in ["data", "wal"] {
        world.abandon_volume(volume).unwrap();
    }
    world.run_with_volumes_until_idle();
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::KeepAside);
}

#[test]
fn a_standby_goes_with_the_service_and_the_volumes_that_a_user_has_removed() {
    let (mut world, id) = cluster_with_standby("manual");
    let mirror = Mirror::of(world.standby());
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    world.remove_volumes("n2", &["data", "wal"]);
    world.run_with_volumes_until_idle();
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::Delete("its service and its volumes were removed"));
    world.simulate_inventory_report("n1", |report| report.mirrors.clear());
    world.run_with_volumes_until_idle();
    assert_eq!(world.store.standbys().count(), 0);
}

fn start_move(world: &mut TestCluster, to: &str) {
    let (_, writes) = edit::start_volume_move(&world.store, "data", &"n2".into(), &to.into(), &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
}

#[test]
fn after_a_move_the_old_standby_stays_until_the_new_one_is_complete() {
    let (mut world, _) = cluster_with_standby("manual");
    let mirror = Mirror::of(world.standby());
    start_move(&mut world, "n3");
    world.finish_volume_move("n2");
    world.run_with_volumes_until_idle();
    assert_eq!(mirror.fate(&world, "n1"), MirrorFate::Wait);
    world.complete_round();
    assert_eq!(mirror.confirmations(&world, "n1"), [("n3".into(), false), ("n3".into(), false)]);
}

#[test]
fn a_move_deletes_one_copy_only_while_the_other_one_is_there() {
    let kept_on = |world: &TestCluster, moving: &VolumeMove, phase| {
        let moving = VolumeMove { phase, ..moving.clone() };
        find_copy_kept_by_move(&world.store, &"n2".into(), &moving, "data").map(|copy| copy.node.0)
    };
    let (mut world, _) = cluster_with_database();
    start_move(&mut world, "n3");
    let moving = world.advance_volume_move("n2", VolumeMovePhase::Stopping);
    world.create_volumes("n3", &["data", "wal"]);
    assert_eq!(kept_on(&world, &moving, VolumeMovePhase::Failed).as_deref(), Some("n2"));
    world.set_node_state("n2", NodeState::Down);
    assert_eq!(kept_on(&world, &moving, VolumeMovePhase::Failed), None);

    world.set_node_state("n2", NodeState::Ready);
    world.advance_volume_move("n2", VolumeMovePhase::Removing);
    assert_eq!(kept_on(&world, &moving, VolumeMovePhase::Removing).as_deref(), Some("n3"));
    world.set_node_state("n3", NodeState::Down);
    assert_eq!(kept_on(&world, &moving, VolumeMovePhase::Removing), None);
}

#[test]
fn an_empty_replacement_does_not_justify_deleting_what_a_move_has_left() {
    for (phase, kept_on) in [(VolumeMovePhase::Failed, "n2"), (VolumeMovePhase::Removing, "n3")] {
        let (mut world, id) = cluster_with_database();
        start_move(&mut world, "n3");
        world.advance_volume_move("n2", VolumeMovePhase::Stopping);
        world.create_volumes("n3", &["data", "wal"]);
        let moving = VolumeMove { phase, ..world.advance_volume_move("n2", phase) };
        world.scale_service(&id, 0);
        world.remove_volumes(kept_on, &["data"]);
        world.create_volumes(kept_on, &["data"]);
        world.set_current_volume_copy("data", kept_on).unwrap();
        assert_eq!(find_copy_kept_by_move(&world.store, &"n2".into(), &moving, "data"), None, "{phase:?}");
    }
}

#[test]
fn a_restored_swarm_does_not_clean_up_after_a_move_that_has_succeeded_since() {
    let (mut world, _) = cluster_with_database();
    start_move(&mut world, "n3");
    let moving = VolumeMove { phase: VolumeMovePhase::Failed, ..world.store.node("n2").unwrap().moves[0].clone() };
    world.create_volumes("n3", &["data", "wal"]);
    world.remove_volumes("n2", &["data", "wal"]);
    assert_eq!(find_copy_kept_by_move(&world.store, &"n2".into(), &moving, "data"), None);
}

#[test]
fn old_copies_are_named_only_while_the_current_one_is_there() {
    let old_copies = |world: &TestCluster| {
        let copies = list_volume_copies(&world.store).into_iter().filter(|copy| is_old_copy(&world.store, copy));
        copies.map(|copy| copy.name).collect::<Vec<_>>()
    };
    let (mut world, id) = cluster_with_standby("manual");
    world.simulate_node_outage("n2");
    world.begin_failover(FailoverCause::Manual).unwrap();
    world.complete_failover(&world.standby()).unwrap();
    world.create_volumes("n3", &["data-stale-20260314T092653Z", "data-stale-bread"]);
    world.run_with_volumes_until_idle();
    assert_eq!(old_copies(&world), ["data", "wal", "data-stale-20260314T092653Z"]);
    world.simulate_node_outage("n1");
    assert_eq!(old_copies(&world), [""; 0]);

    // The last failover says nothing about another copy.
    world.set_node_state("n2", NodeState::Ready);
    assert!(world.diagnose_service(&id).contains("last failover"));
    world.set_current_volume_copy("data", "n2").unwrap();
    assert!(world.store.volumes_by_name("data").all(|record| record.last_failover.is_none()));
}

#[test]
fn the_newest_former_standby_is_offered_for_a_lost_volume() {
    let (mut world, id) = cluster_with_standby("manual");
    world.create_volumes("n3", &["data-standby-20260314T092653Z", "data-standby-20260315T092653Z"]);
    world.simulate_node_outage("n2");
    assert!(world.diagnose_service(&id).contains("skep volume backup --node n3 data-standby-20260315T092653Z FILE"));
}
