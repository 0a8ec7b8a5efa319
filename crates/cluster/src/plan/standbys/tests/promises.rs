//! Tests that a standby does what its settings promise, or says why it does not.

use super::cluster_with_standby;
use crate::plan::AutomaticFailover;
use crate::plan::volume_reuse_warnings;
use crate::standbys::IMAGES_JOB;
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::{constrained_to_node, spec_with_label, spec_with_volumes};
use crate::volumes::disk_restore::record_recovery;
use crate::{alerts, edit};
use skep_model::node::Availability;
use skep_model::service::ServiceSpec;

const SINGLE_POINT: &str = "node n1 is a single point of failure";

fn automatic_spec() -> ServiceSpec {
    spec_with_label(
        spec_with_label(spec_with_volumes("db", 1, &["data"]), "skep.standby", "1"),
        "skep.failover",
        "auto",
    )
}

fn alert_keys(world: &TestCluster) -> Vec<String> {
    alerts::observe(&world.store, world.now).alerts.into_keys().collect()
}

#[test]
fn the_witness_avoids_the_only_manager_and_leaves_it_for_a_worker() {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.make_n1_the_only_manager();
    world.create_volumes("n2", &["data"]);
    world.create_service(constrained_to_node(replicated_spec("web", 1), "n3"));
    assert!(!volume_reuse_warnings(&world.store, &automatic_spec(), None).concat().contains(SINGLE_POINT));
    let id = world.create_service(automatic_spec());
    world.run_with_volumes_until_idle();
    assert_eq!(world.standby().node.as_str(), "n3");
    assert!(!world.diagnose_service(&id).contains(SINGLE_POINT));

    world.set_availability("n3", Availability::Drain);
    world.run_with_volumes_until_idle();
    world.complete_round();
    assert!(world.diagnose_service(&id).contains(SINGLE_POINT));
    world.set_availability("n3", Availability::Active);
    world.run_with_volumes_until_idle();
    assert_eq!(world.standby().node.as_str(), "n3");
}

#[test]
fn the_only_manager_is_a_single_point_of_failure_while_it_relays_the_renewals() {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.make_n1_the_only_manager();
    world.create_volumes("n2", &["data"]);
    let id = world.create_service(automatic_spec());
    world.run_with_volumes_until_idle();
    for is_relayed in [true, false] {
        world.change_standby(|standby| standby.is_relayed = is_relayed);
        assert_eq!(world.diagnose_service(&id).contains(SINGLE_POINT), is_relayed);
    }
}

#[test]
fn two_servers_have_a_single_point_of_failure_wherever_the_task_runs() {
    for primary in ["n1", "n2"] {
        let mut world = TestCluster::with_current_version_nodes(2);
        world.make_n1_the_only_manager();
        world.create_volumes(primary, &["data"]);
        assert!(volume_reuse_warnings(&world.store, &automatic_spec(), None).concat().contains(SINGLE_POINT));
        let id = world.create_service(automatic_spec());
        world.run_with_volumes_until_idle();
        assert!(world.diagnose_service(&id).contains(SINGLE_POINT));
    }
}

#[test]
fn a_node_that_would_reject_the_task_is_left_for_a_better_one_and_gets_no_automatic_failover() {
    let (mut world, id) = cluster_with_standby("auto");
    assert!(world.diagnose_service(&id).contains("failover is automatic"));
    for node in ["n3", "n1"] {
        world.change_standby(|standby| _ = standby.rejections.insert(node.into(), "no such path".into()));
    }
    assert!(world.diagnose_service(&id).contains("failover is manual, because node n1 would reject the task: no such"));
    world.change_standby(|standby| _ = standby.rejections.remove("n3"));
    assert_eq!(world.standby().node.as_str(), "n3");

    world.complete_round();
    world.simulate_node_outage("n2");
    assert_eq!(world.automatic_failover(), AutomaticFailover::Allowed);
    world.change_standby(|standby| _ = standby.errors.insert(IMAGES_JOB.into(), "no space".into()));
    assert_eq!(world.automatic_failover(), AutomaticFailover::Refused("node n3 lacks the image: no space".into()));
}

#[test]
fn a_node_that_has_filled_up_gets_no_automatic_failover() {
    let (mut world, id) = cluster_with_standby("auto");
    world.update_service(&id, |spec| spec.task.resources.reserve_memory_bytes = 3 << 30);
    world.set_availability("n3", Availability::Drain);
    let mut spec = constrained_to_node(replicated_spec("large", 1), "n1");
    spec.task.resources.reserve_memory_bytes = 3 << 30;
    world.create_service(spec);
    world.run_with_volumes_until_idle();
    world.simulate_node_outage("n2");
    let refusal = world.automatic_failover();
    assert!(
        matches!(&refusal, AutomaticFailover::Refused(why) if why.contains("cannot run on node n1")),
        "{refusal:?}"
    );
}

#[test]
fn a_stretched_interval_raises_an_alert_and_does_not_hide_the_age() {
    let (mut world, id) = cluster_with_standby("auto");
    assert_eq!(alert_keys(&world), [""; 0]);
    world.change_standby(|standby| standby.snapshot.as_mut().unwrap().interval_ms = 140_000);
    assert_eq!(alert_keys(&world), ["standby-slow/replica db.1"]);
    assert!(world.diagnose_service(&id).contains("every 2m20s instead of every 10s"));
    world.advance_clock(301);
    assert!(alert_keys(&world).contains(&"standby-unusable/replica db.1".to_owned()));
    assert!(!world.diagnose_service(&id).contains("failover is automatic"));
}

#[test]
fn failover_is_not_called_automatic_when_the_volume_is_gone_from_a_node_that_is_up() {
    let (mut world, id) = cluster_with_standby("auto");
    let (primary, until) = (world.standby().primary, world.now.saturating_add(std::time::Duration::from_secs(60)));
    world.change_standby(|standby| standby.runs_until = until);
    world.remove_volumes(primary.as_str(), &["data"]);
    let explanation = world.diagnose_service(&id);
    assert!(explanation.contains("failover is manual, because the volumes' node is up"), "{explanation}");
    assert!(!explanation.contains("still reaches the machine"), "{explanation}");
}

#[test]
fn a_node_that_may_follow_the_former_managers_fails_over_only_after_its_removal() {
    let (mut world, id) = cluster_with_standby("auto");
    world.advance_clock(10);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    world.simulate_node_outage("n2");
    assert!(matches!(world.automatic_failover(), AutomaticFailover::Refused(_)));
    assert!(world.diagnose_service(&id).contains("skep node rm --force n2"));
    world.apply_writes(edit::remove_node(&world.store, &"n2".into(), true).unwrap()).unwrap();
    world.run_with_volumes_until_idle();
    assert_eq!(world.automatic_failover(), AutomaticFailover::Allowed);
}

#[test]
fn the_advice_for_a_copy_in_doubt_has_every_step() {
    let (mut world, id) = cluster_with_standby("auto");
    world.advance_clock(10);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    let why = world.diagnose_service(&id);
    assert!(why.contains("skep node rm") && why.contains("skep service stop db"), "{why}");
    let copies = crate::volumes::list_volume_copies(&world.store);
    assert!(copies.iter().any(|copy| copy.status.as_str() == "unknown" && copy.services.contains("db")), "{copies:?}");
}
