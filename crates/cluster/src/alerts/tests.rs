//! Tests of the problems that the store shows.

use super::{explain, observe, observe_outages};
use crate::edit;
use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::{constrained_to_node, spec_with_label, spec_with_volumes};
use skep_model::alerts::RouteOutage;
use skep_model::bind_mounts::BIND_MOUNTS_LABEL;
use skep_model::container::MountKind;
use skep_model::id::NodeId;
use skep_model::job_schedule::BackupStatus;
use skep_model::node::{Availability, ManagerStatus, Node, NodeState, Role, TunnelProblem};
use skep_model::service::{RestartCondition, Service, ServiceMode, ServiceSpec, UNFINISHED_RESTORE_LABEL};
use skep_model::task::TaskState;
use std::time::Duration;

fn keys(world: &TestCluster) -> Vec<String> {
    observe(&world.store, world.now).alerts.into_keys().collect()
}

fn unexpected_keys(world: &TestCluster) -> Vec<String> {
    let mut alerts = observe(&world.store, world.now).alerts;
    alerts.retain(|_, alert| !alert.is_expected);
    alerts.into_keys().collect()
}

fn pass(world: &mut TestCluster, seconds: u64) {
    world.run_until_idle();
    world.advance_clock(seconds);
    world.run_until_idle();
}

fn change_node(world: &mut TestCluster, id: &str, change: impl FnOnce(&mut Node)) {
    let mut node = Node::clone(world.store.node(id).unwrap());
    change(&mut node);
    world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
}

fn job_every_minute(name: &str) -> ServiceSpec {
    ServiceSpec {
        mode: ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        labels: [("skep.schedule".into(), "* * * * *".into())].into(),
        left_out: ["RestartPolicy".to_owned()].into(),
        ..replicated_spec(name, 1)
    }
}

#[test]
fn a_lost_node_and_the_service_that_needs_it_are_problems_until_it_is_drained() {
    let mut world = TestCluster::with_current_version_nodes(2);
    world.create_service(constrained_to_node(replicated_spec("bound", 1), "n2"));
    world.create_service(replicated_spec("free", 2));
    world.run_until_idle();
    assert_eq!(keys(&world), [""; 0]);
    world.set_node_state("n2", NodeState::Down);
    world.run_until_idle();
    world.advance_clock(10);
    world.run_until_idle();
    assert_eq!(keys(&world), ["below-replicas/service bound", "node-lost/node n2"]);
    let seen = observe(&world.store, world.now);
    let cause = explain(&world.store, &seen.alerts["below-replicas/service bound"], world.now).cause;
    assert!(cause.starts_with("0 of 1 serve; ") && cause.contains("n2"), "{cause}");
    world.set_availability("n2", Availability::Drain);
    assert_eq!(keys(&world), ["below-replicas/service bound"]);
}

#[test]
fn a_database_that_its_node_would_not_start_again_is_a_problem_until_its_data_moves() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let label = |world: &mut TestCluster, node: &str, disk: &str| {
        world.edit_node_spec(node, |spec| drop(spec.labels.insert("disk".into(), disk.into())));
        world.run_with_volumes_until_idle();
    };
    label(&mut world, "n1", "ssd");
    let mut spec = spec_with_volumes("db", 1, &["data"]);
    spec.task.placement.constraints = vec!["node.labels.disk==ssd".into()];
    let id = world.create_service(spec);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
    assert_eq!(keys(&world), [""; 0]);

    label(&mut world, "n1", "hdd");
    assert_eq!(keys(&world), ["cannot-restart/service db"]);
    let cause = &observe(&world.store, world.now).alerts["cannot-restart/service db"].cause;
    assert!(cause.starts_with("db.1 has its data on node n1"), "{cause}");
    label(&mut world, "n2", "ssd");
    assert_eq!(world.store.node("n1").unwrap().moves.len(), 1);
    assert_eq!(keys(&world), [""; 0]);
}

#[test]
fn a_database_is_reported_exactly_if_a_crash_would_leave_it_down() {
    let mut outcomes = Vec::new();
    for (has_volume, is_constrained_later, is_relabelled) in cases_of_three_flags() {
        let mut world = TestCluster::with_current_version_nodes(2);
        world.edit_node_spec("n1", |spec| drop(spec.labels.insert("disk".into(), "ssd".into())));
        let mut spec = spec_with_label(spec_with_volumes("db", 1, &["data"]), BIND_MOUNTS_LABEL, "stay");
        if !has_volume {
            spec.task.container.mounts[0].kind = MountKind::Bind;
            spec.task.container.mounts[0].source = "/srv/data".into();
        }
        let first = if is_constrained_later { "node.hostname!=n2" } else { "node.labels.disk==ssd" };
        spec.task.placement.constraints = vec![first.into()];
        let id = world.create_service(spec);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n1"]);
        let wanted = if is_relabelled { "node.labels.disk==ssd" } else { "node.labels.disk==nvme" };
        world.update_service(&id, |spec| spec.task.placement.constraints = vec![wanted.into()]);
        world.run_with_volumes_until_idle();
        if is_relabelled {
            world.edit_node_spec("n1", |spec| spec.labels.clear());
            world.run_with_volumes_until_idle();
        }

        let is_reported = keys(&world).contains(&"cannot-restart/service db".to_owned());
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, TaskState::Failed);
        pass(&mut world, 60);
        world.run_with_volumes_until_idle();
        let case = (has_volume, is_constrained_later, is_relabelled);
        assert_eq!(is_reported, world.running_tasks(&id).is_empty(), "{case:?}");
        outcomes.push(is_reported);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false));
}

fn cases_of_three_flags() -> impl Iterator<Item = (bool, bool, bool)> {
    (0..8).map(|bits| (bits & 1 != 0, bits & 2 != 0, bits & 4 != 0))
}

#[test]
fn a_stopped_service_is_a_problem_only_while_its_restore_is_unfinished() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("db", 0));
    world.run_until_idle();
    assert_eq!(keys(&world), [""; 0]);
    world.update_service(&id, |spec| _ = spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), "0a1b2c3d".into()));
    let seen = observe(&world.store, world.now);
    let cause = explain(&world.store, &seen.alerts["below-replicas/service db"], world.now).cause;
    assert!(cause.contains("skep service restore db 0a1b2c3d"), "{cause}");
}

#[test]
fn a_task_that_may_end_is_missed_only_if_it_fails() {
    for (end, expected) in [(TaskState::Complete, 0), (TaskState::Failed, 1)] {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut spec = replicated_spec("migrate", 1);
        spec.task.restart.condition = RestartCondition::None;
        let id = world.create_service(spec);
        world.run_until_idle();
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, end);
        world.run_until_idle();
        assert_eq!(keys(&world).len(), expected, "{end:?}");
    }
}

#[test]
fn a_crash_loop_is_one_problem_and_ends_only_when_a_restart_has_helped() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    for _ in 0..3 {
        world.run_until_idle();
        world.advance_clock(30);
        world.run_until_idle();
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, TaskState::Failed);
    }
    world.plan_until_idle();
    assert_eq!(keys(&world), ["crash-loop/service web"]);
    world.update_service(&id, |spec| spec.task.force_update += 1);
    (0..2).for_each(|_| pass(&mut world, 20));
    assert_eq!(keys(&world), ["crash-loop/service web"]);
    pass(&mut world, 90);
    assert_eq!(keys(&world), [""; 0]);
}

#[test]
fn the_cause_of_missing_replicas_is_not_a_failing_backup() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(constrained_to_node(replicated_spec("web", 1), "absent"));
    let mut service = Service::clone(world.store.service(id.as_str()).unwrap());
    service.troubles.insert("backup".into(), "the bucket is full".into());
    world.apply_writes(vec![Write::put(Object::Service(service.into()))]).unwrap();
    pass(&mut world, 60);
    let seen = super::observe(&world.store, world.now);
    let cause = explain(&world.store, &seen.alerts["below-replicas/service web"], world.now).cause;
    assert!(cause.contains("constraint") && !cause.contains("bucket"), "{cause}");
}

#[test]
fn any_replica_whose_last_backup_is_on_a_removed_node_needs_a_new_one() {
    for slot in 1..=3 {
        let mut world = TestCluster::with_current_version_nodes(2);
        let spec = constrained_to_node(spec_with_volumes("db", 3, &["data-{{.Task.Slot}}"]), "n1");
        let spec = spec_with_label(spec_with_label(spec, "skep.backup", "@daily"), "skep.backup-to", "/mnt");
        let id = world.create_service(spec);
        world.run_with_volumes_until_idle();
        let mut service = Service::clone(world.store.service(id.as_str()).unwrap());
        service.backup = Some(BackupStatus { tried_at: world.now, ..BackupStatus::default() });
        world.apply_writes(vec![Write::put(Object::Service(service.into()))]).unwrap();
        let volume = world.store.volumes_by_name(&format!("data-{slot}")).next().unwrap().id.clone();
        world.apply_writes(edit::record_backup(&world.store, &[volume], world.now, Some(&"n2".into()))).unwrap();
        assert_eq!(keys(&world), [""; 0]);

        world.apply_writes(edit::remove_node(&world.store, &"n2".into(), true).unwrap()).unwrap();
        assert_eq!(keys(&world), ["backup-overdue/service db"], "slot {slot}");
    }
}

#[test]
fn a_restart_does_not_hide_a_reported_lack_of_replicas() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(constrained_to_node(replicated_spec("web", 1), "absent"));
    pass(&mut world, 60);
    let seen = super::observe(&world.store, world.now);
    let mut ledger = super::AlertLedger::default();
    super::record_in_ledger(&mut ledger, &seen, &Vec::from_iter(seen.alerts.values().cloned()), &[], world.now);
    world.update_service(&id, |spec| spec.task.force_update += 1);
    pass(&mut world, 1);
    let listed = super::observe(&world.store, world.now).with_reported_undecided(&ledger);
    assert!(listed.keys().eq(seen.alerts.keys()) && listed.len() == 1, "{listed:?}");
}

#[test]
fn a_job_that_hangs_or_never_starts_is_stuck() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let hangs = world.create_service(job_every_minute("hangs"));
    world.create_service(constrained_to_node(job_every_minute("waits"), "absent"));
    (0..2).for_each(|_| pass(&mut world, 60));
    assert_eq!(unexpected_keys(&world), ["job-stuck/job waits"]);
    pass(&mut world, 60);
    assert_eq!(unexpected_keys(&world), ["job-stuck/job hangs", "job-stuck/job waits"]);
    let task = world.running_tasks(&hangs).remove(0);
    world.report_task_state(&task, TaskState::Complete);
    (0..4).for_each(|_| pass(&mut world, 60));
    assert_eq!(unexpected_keys(&world), ["job-stuck/job waits"], "a run of the usual length does not hang");
}

#[test]
fn a_run_that_a_shutdown_ends_is_reported_only_the_second_time() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(job_every_minute("report"));
    for expected in [0, 1] {
        pass(&mut world, 60);
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, TaskState::Shutdown);
        world.run_until_idle();
        assert_eq!(unexpected_keys(&world).len(), expected);
    }
}

#[test]
fn a_run_that_is_restarted_without_end_has_failed_at_its_third_crash() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let labels = [("skep.schedule".into(), "@hourly".into())].into();
    let id = world.create_service(ServiceSpec { labels, left_out: [].into(), ..job_every_minute("report") });
    pass(&mut world, 3600);
    for (state, expected) in
        [(TaskState::Failed, 0), (TaskState::Failed, 0), (TaskState::Failed, 1), (TaskState::Complete, 0)]
    {
        let task = world.running_tasks(&id).remove(0);
        world.report_task_state(&task, state);
        world.run_until_idle();
        pass(&mut world, 30);
        assert_eq!(unexpected_keys(&world), vec!["job-failed/job report"; expected]);
    }
}

#[test]
fn pausing_a_job_raises_no_alert_and_hides_an_earlier_failure_only_meanwhile() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(job_every_minute("report"));
    let alerts_at_scale = |world: &mut TestCluster, total_completions| {
        world.update_service(&id, |spec| {
            spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions }
        });
        world.run_until_idle();
        unexpected_keys(world)
    };
    pass(&mut world, 60);
    assert_eq!(alerts_at_scale(&mut world, 0), [""; 0]);
    assert_eq!(alerts_at_scale(&mut world, 1), [""; 0]);
    pass(&mut world, 60);
    let task = world.running_tasks(&id).remove(0);
    world.report_task_state(&task, TaskState::Failed);
    world.run_until_idle();
    assert_eq!(alerts_at_scale(&mut world, 0), [""; 0]);
    assert_eq!(alerts_at_scale(&mut world, 1), ["job-failed/job report"]);
}

#[test]
fn a_global_service_that_no_node_suits_lacks_replicas() {
    let mut world = TestCluster::with_current_version_nodes(1);
    world.create_service(constrained_to_node(
        ServiceSpec { mode: ServiceMode::Global, ..replicated_spec("agent", 1) },
        "absent",
    ));
    world.run_until_idle();
    assert_eq!(unexpected_keys(&world), ["below-replicas/service agent"]);
}

#[test]
fn the_consequences_of_a_reboot_are_expected_for_five_minutes() {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.create_service(constrained_to_node(replicated_spec("bound", 1), "n3"));
    world.run_until_idle();
    for raft_id in 1..=3 {
        change_node(&mut world, &format!("n{raft_id}"), |node| {
            node.spec.role = Role::Manager;
            node.role = Role::Manager;
            node.manager_status = Some(ManagerStatus { raft_id, reachable: raft_id != 3, ..ManagerStatus::default() });
            node.description.shutting_down = raft_id == 3;
        });
    }
    world.set_node_state("n3", NodeState::Down);
    pass(&mut world, 290);
    assert_eq!(unexpected_keys(&world), ["node-lost/node n3"]);
    pass(&mut world, 20);
    assert_eq!(
        unexpected_keys(&world),
        ["below-replicas/service bound", "node-lost/node n3", "quorum-at-risk/the swarm"]
    );
}

#[test]
fn a_tunnel_is_broken_only_between_nodes_that_are_up() {
    let mut world = TestCluster::with_current_version_nodes(2);
    for (id, own, peer) in [("n1", "10.9.0.1", "10.9.0.2"), ("n2", "10.9.0.2", "10.9.0.1")] {
        change_node(&mut world, id, |node| {
            node.data_path_address = own.into();
            node.tunnel_problems =
                vec![TunnelProblem { peer_address: peer.into(), blocks_traffic: true, ..TunnelProblem::default() }];
        });
    }
    assert_eq!(keys(&world), ["tunnel-broken/tunnel between n1 and n2"]);
    world.set_node_state("n2", NodeState::Down);
    assert_eq!(keys(&world), ["node-lost/node n2"]);
}

#[test]
fn a_route_does_not_fail_while_a_new_leader_waits_for_the_nodes() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let labels = [("skep.https".into(), "a.test:80".into())].into();
    world.create_service(ServiceSpec { labels, ..replicated_spec("web", 1) });
    pass(&mut world, 100);
    for (state, fails) in [(NodeState::Unknown, false), (NodeState::Down, true)] {
        change_node(&mut world, "n1", |node| node.status.state = state);
        assert_eq!(keys(&world).iter().any(|key| key.starts_with("route-failing/")), fails, "{state:?}");
    }
}

#[test]
fn a_route_fails_by_its_settings_or_by_requests_to_a_running_task() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let labels = [("skep.https".into(), "a.test:80".into())].into();
    let id = world.create_service(ServiceSpec { labels, ..replicated_spec("web", 1) });
    pass(&mut world, 100);
    for (count, last_ago, expected) in [(9, 1, 1), (2, 1, 0), (9, 95, 0)] {
        let outage = RouteOutage {
            service: "web".into(),
            route: "a.test".into(),
            last_status: 502,
            count,
            first_ago: Duration::from_secs(300),
            last_ago: Duration::from_secs(last_ago),
        };
        let mut seen = observe(&world.store, world.now);
        observe_outages(&world.store, &[(NodeId("n1".into()), Some(vec![outage]))].into(), world.now, &mut seen);
        assert_eq!(seen.alerts.len(), expected, "{count} failures until {last_ago} s ago");
    }
    world.update_service(&id, |spec| _ = spec.labels.insert("skep.https-forward-auth".into(), "http://sso:80/".into()));
    assert_eq!(unexpected_keys(&world), ["route-failing/service web"]);
}
