//! Tests of the placement of standbys, and of the decisions in a failover.

mod copies;
mod promises;

use crate::edit;
use crate::plan::{AutomaticFailover, decide_automatic_failover};
use crate::standbys::{failover_copy, is_replaced, should_replicate, unused_mirrors};
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::{cluster_with_database, constrained_to_node, spec_with_label, spec_with_volumes};
use crate::volumes::VolumeCopyStatus;
use skep_model::Result;
use skep_model::id::ServiceId;
use skep_model::node::{Availability, NodeState};
use skep_model::service::UNFINISHED_RESTORE_LABEL;
use skep_model::standby::{FailoverCause, LeaseState, Standby, StandbySnapshot};
use skep_model::volume_mirror::PromotionResponse;

/// Runs `db` on n2, with a complete standby on n1.
fn cluster_with_standby(failover: &str) -> (TestCluster, ServiceId) {
    let (mut world, id) = cluster_with_database();
    world.update_service(&id, |spec| {
        spec.labels.extend([("skep.standby".into(), "1".into()), ("skep.failover".into(), failover.into())]);
    });
    world.run_with_volumes_until_idle();
    world.complete_round();
    assert_eq!(world.standby().node.as_str(), "n1");
    (world, id)
}

impl TestCluster {
    fn standby(&self) -> Standby {
        let standbys: Vec<_> = self.store.standbys().filter(|standby| !is_replaced(&self.store, standby)).collect();
        assert_eq!(standbys.len(), 1);
        Standby::clone(standbys[0])
    }

    fn change_standby(&mut self, change: impl Fn(&mut Standby)) {
        self.apply_writes(edit::update_standby(&self.store, &self.standby(), &change).unwrap()).unwrap();
        self.run_with_volumes_until_idle();
    }

    /// Does the work of the leader's background jobs: stores a snapshot, and sets up or releases the lease.
    fn complete_round(&mut self) {
        let taken_at = self.now;
        let Standby { id, node, .. } = self.standby();
        self.simulate_inventory_report(node.as_str(), |report| _ = report.mirrors.insert(id.0));
        self.change_standby(|standby| {
            standby.record_round(StandbySnapshot { taken_at, interval_ms: 10_000, ..StandbySnapshot::default() });
            standby.lease = match standby.lease {
                LeaseState::Requested | LeaseState::Enforced => LeaseState::Enforced,
                LeaseState::Releasing | LeaseState::Absent => LeaseState::Absent,
            };
        });
    }

    fn begin_failover(&mut self, cause: FailoverCause) -> Result<()> {
        let writes = edit::begin_failover(&self.store, self.standby().id.as_str(), cause, self.now)?;
        self.apply_writes(writes).unwrap();
        Ok(())
    }

    fn complete_failover(&mut self, seen: &Standby) -> Result<()> {
        let (node, taken_at) =
            failover_copy(&self.store, seen).map(|(node, copy)| (node.id.clone(), copy.taken_at)).unwrap();
        self.create_volumes(node.as_str(), &["data", "wal"]);
        let copies = &self.store.node(node.as_str()).unwrap().copies;
        let volumes = copies.iter().map(|(name, copy)| (name.clone(), copy.created)).collect();
        let promoted = PromotionResponse { volumes, taken_at };
        self.apply_writes(edit::complete_failover(&self.store, seen, &promoted, self.now)?).unwrap();
        Ok(())
    }

    fn automatic_failover(&self) -> AutomaticFailover {
        decide_automatic_failover(&self.store, &self.standby(), self.now)
    }
}

#[test]
fn a_failover_switches_all_volumes_and_leaves_the_old_copies_stale() {
    let (mut world, id) = cluster_with_standby("manual");
    assert!(world.begin_failover(FailoverCause::Manual).unwrap_err().message.contains("its node is not down"));
    world.advance_clock(7);
    world.simulate_node_outage("n2");
    assert_eq!(world.automatic_failover(), AutomaticFailover::NotNeeded);
    assert!(world.diagnose_service(&id).contains("skep volume failover db"));

    world.begin_failover(FailoverCause::Manual).unwrap();
    world.complete_failover(&world.standby()).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
    let standby = world.standby();
    assert_eq!((standby.primary.as_str(), standby.node.as_str(), standby.snapshot), ("n1", "n3", None));
    assert!(world.diagnose_service(&id).contains("last failover of data, wal: from node n2"));
    world.mark_node_ready("n2");
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
    assert_eq!(
        world.volume_copies("wal"),
        [("n1".into(), VolumeCopyStatus::Current), ("n2".into(), VolumeCopyStatus::Stale)]
    );
}

#[test]
fn a_node_that_returns_during_a_failover_runs_no_task_until_that_is_cancelled() {
    let (mut world, id) = cluster_with_standby("auto");
    world.simulate_node_outage("n2");
    world.begin_failover(FailoverCause::Automatic).unwrap();
    let seen = world.standby();
    world.set_node_state("n2", NodeState::Ready);
    assert!(world.waiting_reason(&id).contains("is failing over"));
    assert_eq!(world.complete_failover(&seen).unwrap_err().message, "the previous node is back");

    world.change_standby(Standby::cancel_failover);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    world.simulate_node_outage("n2");
    assert!(world.complete_failover(&seen).is_err(), "a deposed leader must not finish the cancelled failover");
    assert_eq!(world.automatic_failover(), AutomaticFailover::Allowed, "the node was back for only a moment");
}

#[test]
fn failover_is_automatic_only_with_a_lease_and_a_young_standby() {
    let refusal = |prepare: &dyn Fn(&mut TestCluster)| {
        let (mut world, _) = cluster_with_standby("auto");
        prepare(&mut world);
        world.simulate_node_outage("n2");
        // Time that passes after the loss adds nothing to the lost writes.
        world.advance_clock(3600);
        match world.automatic_failover() {
            AutomaticFailover::Refused(reason) => reason,
            other => format!("{other:?}"),
        }
    };
    assert_eq!(refusal(&|world| world.advance_clock(290)), "Allowed");
    assert!(refusal(&|world| world.advance_clock(301)).contains("failover-max-age is 5m0s"));
    assert!(refusal(&|world| world.change_standby(Standby::begin_epoch)).contains("had no lease"));
    assert!(refusal(&|world| world.set_node_state("n1", NodeState::Down)).contains("n1 is down"));
    let shut_down = |world: &mut TestCluster| world.change_node_description("n2", |node| node.shutting_down = true);
    assert!(refusal(&shut_down).contains("shut down cleanly"));
}

#[test]
fn the_standby_of_a_lost_node_outlives_its_service_and_that_node() {
    let (mut world, id) = cluster_with_standby("manual");
    let before = world.standby();
    world.simulate_node_outage("n2");
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    world.advance_clock(100_000);
    world.run_with_volumes_until_idle();
    assert_eq!(world.standby(), before);

    let id = world.create_service(spec_with_volumes("db", 1, &["data", "wal"]));
    world.run_with_volumes_until_idle();
    world.begin_failover(FailoverCause::Manual).unwrap();
    world.complete_failover(&world.standby()).unwrap();
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
}

#[test]
fn a_standby_is_removed_only_after_its_lease_is_released() {
    let (mut world, id) = cluster_with_standby("auto");
    let mirror = world.standby().id.0;
    world.simulate_inventory_report("n1", |report| report.mirrors = [mirror.clone()].into());
    world.update_service(&id, |spec| spec.labels.clear());
    world.run_with_volumes_until_idle();
    world.advance_clock(61);
    world.run_with_volumes_until_idle();
    assert_eq!(world.standby().lease, LeaseState::Releasing);
    assert_eq!(unused_mirrors(&world.store), []);
    world.complete_round();
    assert_eq!(world.store.standbys().count(), 0);
    assert_eq!(unused_mirrors(&world.store), [("n1".into(), mirror)]);
}

#[test]
fn a_standby_changes_its_node_after_a_long_outage_but_not_after_a_reboot() {
    let (mut world, _) = cluster_with_standby("auto");
    world.simulate_node_outage("n1");
    world.run_with_volumes_until_idle();
    assert_eq!(world.standby().node.as_str(), "n1");
    assert!(!should_replicate(&world.store, &world.standby()));
    world.advance_clock(60);
    world.run_with_volumes_until_idle();
    let standby = world.standby();
    assert_eq!((standby.node.as_str(), standby.lease, standby.snapshot), ("n3", LeaseState::Requested, None));
}

#[test]
fn a_standby_is_not_updated_during_a_restore() {
    let (mut world, id) = cluster_with_standby("manual");
    world.scale_service(&id, 0);
    world.update_service(&id, |spec| _ = spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), "0a1b2c3d".into()));
    assert!(!should_replicate(&world.store, &world.standby()));
    world.update_service(&id, |spec| _ = spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), String::new()));
    assert!(should_replicate(&world.store, &world.standby()));
}

#[test]
fn a_standby_that_lacks_a_new_volume_is_not_complete() {
    let (mut world, id) = cluster_with_standby("manual");
    let mounts = spec_with_volumes("db", 1, &["data", "more", "wal"]).task.container.mounts;
    world.update_service(&id, |spec| spec.task.container.mounts = mounts);
    world.run_with_volumes_until_idle();
    assert!(world.standby().volumes.keys().eq(["data", "more", "wal"]));
    world.simulate_node_outage("n2");
    assert!(world.begin_failover(FailoverCause::Manual).unwrap_err().message.ends_with("it has no complete standby"));
}

#[test]
fn a_drain_moves_volumes_to_their_standby_even_beside_a_stale_copy() {
    let (mut world, _) = cluster_with_standby("manual");
    world.create_volumes("n1", &["data"]);
    world.set_availability("n2", Availability::Drain);
    world.run_with_volumes_until_idle();
    assert_eq!(world.store.node("n2").unwrap().moves[0].to.as_str(), "n1");
    assert!(!should_replicate(&world.store, &world.standby()));
}

#[test]
fn a_new_replica_takes_the_node_of_a_standby_only_as_its_last_choice() {
    let (mut world, id) = cluster_with_standby("manual");
    assert_eq!(world.scale_service(&id, 2), ["n2", "n3"]);
    assert_eq!(world.scale_service(&id, 3), ["n2", "n3", "n1"]);
}

#[test]
fn a_standby_with_backups_in_a_directory_gets_a_warning() {
    let world = TestCluster::with_current_version_nodes(2);
    let mut spec = spec_with_volumes("db", 1, &["data"]);
    for (key, value) in [("skep.standby", "1"), ("skep.backup", "@daily"), ("skep.backup-to", "/backups")] {
        spec = spec_with_label(spec, key, value);
    }
    let warnings = crate::plan::volume_reuse_warnings(&world.store, &spec, None);
    assert!(warnings.iter().any(|warning| warning.contains("stay behind in a failover")), "{warnings:?}");
}

#[test]
fn replicas_that_share_their_volume_need_only_one_standby() {
    let world = TestCluster::with_current_version_nodes(3);
    let lacks_nodes = |spec: &_| {
        let warnings = crate::plan::volume_reuse_warnings(&world.store, spec, None);
        warnings.iter().any(|warning| warning.contains("have no standby"))
    };
    let separate = spec_with_label(spec_with_volumes("web", 2, &["uploads"]), "skep.standby", "1");
    assert!(lacks_nodes(&separate));
    assert!(!lacks_nodes(&spec_with_label(separate, "skep.volumes", "shared")));
}

#[test]
fn a_standby_without_a_node_says_why() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let spec = constrained_to_node(spec_with_volumes("db", 1, &["data"]), "n2");
    let spec = spec_with_label(spec, "skep.standby", "1");
    let warnings = crate::plan::volume_reuse_warnings(&world.store, &spec, None);
    assert!(warnings[0].starts_with("service db has no standby until a second node can run it"), "{warnings:?}");
    let id = world.create_service(spec);
    world.run_with_volumes_until_idle();
    let reason = "no node can keep it: task db.1 cannot run on node n1 (scheduling constraints not satisfied";
    assert!(world.diagnose_service(&id).contains(reason));
}

#[test]
fn no_lossy_command_is_suggested_while_the_swarm_fails_over_by_itself() {
    let (mut world, id) = cluster_with_standby("auto");
    world.simulate_node_outage("n2");
    let waiting = world.diagnose_service(&id);
    assert!(waiting.contains("about to begin") && !waiting.contains("skep volume"), "{waiting}");
    world.begin_failover(FailoverCause::Automatic).unwrap();
    let running = world.diagnose_service(&id);
    assert!(running.contains("a failover is in progress") && !running.contains("skep volume"), "{running}");
}

#[test]
fn settings_that_cannot_protect_the_data_are_refused() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let mut refusal = |volumes: &[&str], labels: &[(&str, &str)]| {
        let mut spec = if volumes.is_empty() { replicated_spec("db", 1) } else { spec_with_volumes("db", 1, volumes) };
        spec.labels = labels.iter().map(|(key, value)| (format!("skep.{key}"), (*value).to_owned())).collect();
        world.try_create_service(spec).unwrap_err().message
    };
    assert!(refusal(&[], &[("standby", "1")]).contains("has no named volume"));
    assert!(refusal(&["data"], &[("standby", "2")]).contains("is not 1 or 0"));
    assert!(refusal(&["data"], &[("failover", "auto")]).contains("needs a standby"));
    assert!(refusal(&["data"], &[("standby", "1"), ("volumes", "anywhere")]).contains("do not follow"));
    assert!(refusal(&["data"], &[("standby", "1"), ("standby-interval", "10")]).contains("a time of 1s or more"));
    let rare = [("standby", "1"), ("failover", "auto"), ("standby-interval", "1h")];
    assert!(refusal(&["data"], &rare).contains("set at least 3620s"));
}

#[test]
fn the_time_in_which_an_unreachable_task_still_ran_counts_as_lost() {
    let (mut world, id) = cluster_with_standby("auto");
    world.simulate_node_outage("n2");
    world.advance_clock(3600);
    assert_eq!(world.automatic_failover(), AutomaticFailover::Allowed);
    let runs_until = world.now.saturating_add(std::time::Duration::from_secs(10));
    world.change_standby(|standby| standby.runs_until = runs_until);
    assert!(matches!(world.automatic_failover(), AutomaticFailover::Refused(reason) if reason.contains("was 1h1m")));
    assert!(world.diagnose_service(&id).contains("so its task may run"));
}

#[test]
fn a_standby_stays_usable_if_it_is_given_up_just_before_its_primary_is_marked_down() {
    let (mut world, service) = cluster_with_standby("manual");
    let id = world.standby().id;
    world.update_service(&service, |spec| spec.labels.clear());
    world.run_with_volumes_until_idle();
    assert!(world.standby().unwanted_since.is_set());
    world.simulate_node_outage("n2");
    world.run_with_volumes_until_idle();
    assert!(!world.standby().unwanted_since.is_set());
    for volume in ["data", "wal"] {
        world.abandon_volume(volume).unwrap();
    }
    world.run_with_volumes_until_idle();
    assert!(!world.store.standby(id.as_str()).unwrap().unwanted_since.is_set(), "it is the newest copy");
}

#[test]
fn a_drain_moves_volumes_to_a_full_node_only_if_its_standby_is_complete() {
    for (snapshot, target) in [(Some(StandbySnapshot::default()), "n1"), (None, "n3")] {
        let (mut world, _) = cluster_with_standby("manual");
        world.change_standby(|standby| standby.snapshot = snapshot.clone());
        world.simulate_inventory_report("n1", |disk| disk.volume_space_bytes = Some(1));
        world.set_availability("n2", Availability::Drain);
        world.plan_until_idle();
        assert_eq!(world.store.node("n2").unwrap().moves[0].to.as_str(), target);
    }
}
