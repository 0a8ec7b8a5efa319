use crate::alerts::observe;
use crate::bind_mounts::bind_mount_warning;
use crate::plan::{plan_rebalance, require_room_after_restore};
use crate::rollback::spec_to_restore;
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::{constrained_to_node, spec_with_label, spec_with_volumes};
use crate::volumes::disk_restore::{record_first_report, record_recovery};
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, BindMountUse};
use skep_model::container::{Mount, MountKind};
use skep_model::id::ServiceId;
use skep_model::node::{Availability, NodeState};
use skep_model::node_images_and_volumes::NodeImagesAndVolumes;
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_model::task::TaskState;

/// Adds bind mounts, such as `/srv/data` or `/srv/data:ro`.
fn with_bind_mounts(mut spec: ServiceSpec, sources: &[&str]) -> ServiceSpec {
    for text in sources {
        let source = text.trim_end_matches(":ro").to_owned();
        let readonly = source != *text;
        let mount = Mount { kind: MountKind::Bind, target: source.clone(), source, readonly, ..Mount::default() };
        spec.task.container.mounts.push(mount);
    }
    spec
}

fn staying(spec: ServiceSpec, sources: &[&str]) -> ServiceSpec {
    let spec = spec_with_label(with_bind_mounts(spec, sources), "com.docker.stack.namespace", "shop");
    spec_with_label(spec, BIND_MOUNTS_LABEL, "stay")
}

pub(super) fn app(name: &str, sources: &[&str]) -> ServiceSpec {
    staying(replicated_spec(name, 1), sources)
}

/// Runs `spec` on n2 of three nodes, and then gives that node more tasks than the others.
pub(super) fn cluster_with(spec: ServiceSpec) -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_current_version_nodes(3);
    let id = world.create_service(constrained_to_node(spec, "n2"));
    world.create_service(constrained_to_node(replicated_spec("load", 4), "n2"));
    world.run_with_volumes_until_idle();
    world.update_service(&id, |spec| spec.task.placement.constraints.clear());
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    (world, id)
}

fn restart(world: &mut TestCluster, id: &ServiceId) -> Vec<String> {
    world.update_service(id, |spec| spec.task.force_update += 1);
    world.run_and_get_slot_nodes(id)
}

#[test]
fn a_task_stays_through_updates_scaling_rebalancing_and_a_drain() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    assert_eq!(restart(&mut world, &id), ["n2"]);
    world.scale_service(&id, 0);
    assert_eq!(world.scale_service(&id, 3), ["n2"; 3]);
    assert_eq!(plan_rebalance(&world.store, Some(&id), world.now, &mut world.ids).moves, []);
    let before = world.running_tasks(&id);
    world.set_availability("n2", Availability::Drain);
    world.run_with_volumes_until_idle();
    assert_eq!(world.running_tasks(&id), before);
    assert!(world.diagnose_service(&id).contains("db.1 stays on drained node n2"));
}

#[test]
fn a_removed_or_renamed_service_finds_its_directory_again() {
    let (mut world, mut id) = cluster_with(app("db", &["/srv/data"]));
    for name in ["db", "renamed"] {
        world.remove_service(&id);
        world.run_with_volumes_until_idle();
        id = world.create_service(app(name, &["/srv/data"]));
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    }
}

#[test]
fn a_service_that_is_renamed_with_its_directory_stays_on_its_node() {
    for name in ["db", "postgres"] {
        let (mut world, id) = cluster_with(app("db", &["/srv/db"]));
        world.create_service(constrained_to_node(app("wiki", &["/srv/wiki"]), "n1"));
        world.remove_service(&id);
        world.run_with_volumes_until_idle();
        let id = world.create_service(app(name, &["/srv/postgres"]));
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"], "{name}");
    }
}

#[test]
fn a_task_stays_on_its_node_with_another_directory_unless_it_is_rejected_there() {
    let (mut world, id) = cluster_with(app("db", &["/srv/db"]));
    world.update_service(&id, |spec| spec.task.container.mounts[0].source = "/srv/moved".into());
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);

    world.scale_service(&id, 0);
    world.update_service(&id, |spec| spec.task.container.mounts[0].source = "/srv/elsewhere".into());
    world.update_service(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 1 });
    world.plan_until_idle();
    let task = world.store.tasks_of_service(id.as_str()).find(|task| task.is_active()).unwrap().clone();
    assert_eq!(task.node_id.as_str(), "n2");
    world.report_task_state(&task, TaskState::Rejected);
    assert_ne!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_task_gets_another_directory_also_on_a_drained_node() {
    let (mut world, id) = cluster_with(app("db", &["/srv/db"]));
    world.set_availability("n2", Availability::Drain);
    world.update_service(&id, |spec| spec.task.container.mounts[0].source = "/srv/moved".into());
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert_eq!(world.running_tasks(&id)[0].spec.container.mounts[0].source, "/srv/moved");
}

#[test]
fn a_new_or_renamed_service_joins_its_directory_on_a_drained_node() {
    for is_renamed in [false, true] {
        let (mut world, id) = cluster_with(app("web", &["/srv/uploads"]));
        world.set_availability("n2", Availability::Drain);
        if is_renamed {
            world.remove_service(&id);
        }
        world.run_with_volumes_until_idle();
        let other = world.create_service(app("worker", &["/srv/uploads"]));
        assert_eq!(world.run_and_get_slot_nodes(&other), ["n2"]);
        assert_eq!(world.running_tasks(&other).len(), 1);
    }
}

#[test]
fn a_task_waits_for_its_lost_node_until_the_user_releases_it() {
    let name_a_node = |spec: &mut ServiceSpec| spec.task.placement.constraints.push("node.hostname==n3".into());
    let allow_all = |spec: &mut ServiceSpec| drop(spec.labels.insert("skep.volumes".into(), "anywhere".into()));
    for release in [name_a_node, allow_all] {
        let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
        world.set_node_state("n2", NodeState::Down);
        assert!(world.run_and_get_slot_nodes(&id).iter().all(|node| node == "n2"));
        let why = world.diagnose_service(&id);
        assert!(why.contains("directory /srv/data is on node n2, which is down"), "{why}");
        assert!(why.contains("--constraint-add node.hostname==NODE db"), "{why}");
        world.update_service(&id, release);
        assert!(world.run_and_get_slot_nodes(&id).iter().any(|node| node != "n2"));
    }
}

#[test]
fn a_constraint_that_names_no_node_moves_nothing() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    world.update_service(&id, |spec| spec.task.placement.constraints.push("node.hostname!=n2".into()));
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    world.scale_service(&id, 0);
    world.scale_service(&id, 1);
    assert!(world.waiting_reason(&id).contains("which the constraints exclude"));
}

#[test]
fn a_service_that_is_created_again_with_another_directory_is_told_where_its_data_is() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    let warning_for = |sources: &[&str]| bind_mount_warning(&world.store, &app("db", sources), None);
    assert!(warning_for(&["/srv/date"]).unwrap().contains("/srv/data on node n2"));
    assert_eq!(warning_for(&["/srv/data", "/srv/more"]), None);
    assert_eq!(warning_for(&[]), None);
}

#[test]
fn a_restore_does_not_take_a_running_task_away_from_its_directory() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let check = |world: &TestCluster, node: &str| {
        require_room_after_restore(&world.store, world.store.service(id.as_str()).unwrap(), "db.1", &node.into())
    };
    check(&world, "n2").unwrap();
    assert!(check(&world, "n1").unwrap_err().message.contains("also mounts /srv/data of node n2"));
    world.update_service(&id, |spec| drop(spec.labels.insert(BIND_MOUNTS_LABEL.into(), "anywhere".into())));
    check(&world, "n1").unwrap();
}

#[test]
fn naming_an_excluded_home_is_no_move_and_the_warning_names_the_way_out() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    world.update_service(&id, |spec| spec.task.placement.constraints.push("node.labels.disk==ssd".into()));
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert!(world.diagnose_service(&id).contains("No new task can start until you change those"));
    let service = world.store.service(id.as_str()).unwrap();
    let warning_for = |host: &str| {
        let mut spec = service.spec.clone();
        spec.task.placement.constraints.push(format!("node.hostname=={host}"));
        bind_mount_warning(&world.store, &spec, Some(service)).unwrap()
    };
    assert!(warning_for("n2").contains("another of its constraints excludes"), "{}", warning_for("n2"));
    assert!(warning_for("n3").contains("away from its data"), "{}", warning_for("n3"));
}

#[test]
fn a_task_keeps_running_when_its_node_loses_a_required_label() {
    let cases = [
        (false, &["n2"][..], None),
        (true, &["n2"], None),
        (false, &["n2", "n3"], None),
        (true, &["n2", "n3"], Some("node.hostname==n2")),
    ];
    for (is_restarted, labelled, named) in cases {
        let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
        for node in labelled {
            world.edit_node_spec(node, |spec| drop(spec.labels.insert("store".into(), "1".into())));
        }
        world.update_service(&id, |spec| {
            spec.task.placement.constraints.push("node.labels.store==1".into());
            spec.task.placement.constraints.extend(named.map(str::to_owned));
            spec.task.force_update += u64::from(is_restarted);
        });
        world.run_with_volumes_until_idle();
        let before = world.running_tasks(&id);
        world.edit_node_spec("n2", |spec| spec.labels.clear());
        world.run_with_volumes_until_idle();
        assert_eq!(world.running_tasks(&id), before);
        let why = world.diagnose_service(&id);
        assert!(why.contains("db.1 stays with its bind mounts on node n2"), "{why}");
        let alerts = |world: &TestCluster| Vec::from_iter(observe(&world.store, world.now).alerts.into_keys());
        assert_eq!(alerts(&world), ["cannot-restart/service db"]);
        world.update_service(&id, |spec| spec.task.placement.constraints = vec!["node.hostname==n3".into()]);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
        assert_eq!(alerts(&world), [""; 0]);
    }
}

#[test]
fn services_that_share_a_directory_run_together() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let first = world.create_service(app("db", &["/srv/db"]));
    world.run_with_volumes_until_idle();
    let others = [app("web", &["/srv/media"]), app("worker", &["/srv/media"])].map(|it| world.create_service(it));
    world.run_with_volumes_until_idle();
    let reader = world.create_service(app("export", &["/srv/media:ro", "/srv/db:ro"]));
    let node = world.run_and_get_slot_nodes(&first);
    for id in others.iter().chain([&reader]) {
        assert_eq!(world.run_and_get_slot_nodes(id), node);
    }
}

#[test]
fn the_advice_for_a_move_names_all_services_that_share_the_directory() {
    let (mut world, web) = cluster_with(app("web", &["/srv/data"]));
    let worker = world.create_service(app("worker", &["/srv/data"]));
    world.create_service(app("wiki", &["/srv/wiki"]));
    world.run_with_volumes_until_idle();
    world.set_availability("n2", Availability::Drain);
    let why = world.diagnose_service(&web);
    assert!(why.contains("directory (web, worker)") && why.contains("node.hostname==NODE worker"), "{why}");
    let moved = constrained_to_node(app("web", &["/srv/data"]), "n3");
    let warning = |world: &TestCluster| bind_mount_warning(&world.store, &moved, None).unwrap();
    assert!(warning(&world).ends_with("while worker still uses the original"));
    world.scale_service(&worker, 0);
    assert!(!warning(&world).contains("worker"));
}

#[test]
fn a_lost_node_is_named_before_the_ways_to_go_on_without_it() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    world.set_node_state("n2", NodeState::Down);
    world.run_with_volumes_until_idle();
    let why = world.diagnose_service(&id);
    assert!(why.find("node n2 is down").unwrap() < why.find("to move a task").unwrap(), "{why}");
}

#[test]
fn a_node_without_the_directory_becomes_nobodys_home() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let ids = ["web", "worker"].map(|name| world.create_service(app(name, &["/srv/media"])));
    for _ in 0..200 {
        world.plan_until_idle();
        for (task, state) in world.next_task_states() {
            let is_rejected = state == TaskState::Ready && task.node_id.as_str() != "n3";
            world.report_task_state(&task, if is_rejected { TaskState::Rejected } else { state });
        }
        world.advance_clock(2);
    }
    assert_eq!(ids.map(|id| world.run_and_get_slot_nodes(&id)), [["n3"], ["n3"]]);
}

#[test]
fn a_drain_does_not_move_a_volume_away_from_the_bind_mount() {
    let (mut world, id) = cluster_with(staying(spec_with_volumes("db", 1, &["data"]), &["/srv/wal"]));
    world.set_availability("n2", Availability::Drain);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert_eq!(world.store.node("n2").unwrap().moves, []);
}

#[test]
fn a_drain_does_not_move_a_service_with_a_standby_away_from_its_bind_mount() {
    let spec = staying(spec_with_volumes("db", 1, &["data"]), &["/srv/wal"]);
    let (mut world, id) = cluster_with(spec_with_label(spec, "skep.standby", "1"));
    world.set_availability("n2", Availability::Drain);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert_eq!(world.store.node("n2").unwrap().moves, []);
}

#[test]
fn a_volume_that_binds_a_directory_ties_the_task_too() {
    let mut spec = staying(spec_with_volumes("db", 1, &["data"]), &[]);
    let options = [("type", "none"), ("o", "bind"), ("device", "/srv/data")];
    spec.task.container.mounts[0].volume_options.extend(options.map(|(key, value)| (key.into(), value.into())));
    let (mut world, id) = cluster_with(spec);
    world.set_availability("n2", Availability::Drain);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_node_that_has_taken_the_name_gets_the_task_only_on_request() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let name = world.store.node("n2").unwrap().description.hostname.clone();
    world.set_node_state("n2", NodeState::Down);
    world.change_node_description("n3", |description| description.hostname.clone_from(&name));
    world.run_with_volumes_until_idle();
    let constraint = format!("node.hostname=={name}");
    assert!(world.diagnose_service(&id).contains(&format!("--constraint-add {constraint} db")));
    assert!(world.running_tasks(&id).iter().all(|task| task.node_id.as_str() != "n3"));
    world.update_service(&id, |spec| spec.task.placement.constraints.push(constraint));
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn a_socket_ties_no_task_to_its_node() {
    let (mut world, id) = cluster_with(app("proxy", &["/var/run/docker.sock"]));
    world.set_availability("n2", Availability::Drain);
    assert_ne!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn a_service_that_may_leave_its_data_behind_gets_a_warning() {
    let world = TestCluster::with_current_version_nodes(2);
    let is_warned = |spec: ServiceSpec| bind_mount_warning(&world.store, &spec, None).is_some();
    let writer = || with_bind_mounts(replicated_spec("db", 1), &["/srv/data"]);
    assert!(is_warned(writer()));
    assert!(is_warned(spec_with_label(app("db", &["/srv/data"]), "skep.standby", "1")));
    assert!(!is_warned(app("db", &["/srv/data"])));
    assert!(!is_warned(constrained_to_node(writer(), "n1")));
    assert!(!is_warned(spec_with_label(writer(), "skep.volumes", "anywhere")));
    assert!(!is_warned(ServiceSpec { mode: ServiceMode::Global, ..writer() }));
    assert!(!is_warned(with_bind_mounts(replicated_spec("web", 1), &["/srv/site:ro", "/run/docker.sock"])));
}

#[test]
fn a_rollback_undoes_only_a_move_that_has_not_succeeded() {
    for (target, expected) in [("node.hostname==n3", "n3"), ("node.hostname==typo", "n2")] {
        let mut world = TestCluster::with_current_version_nodes(3);
        let id = world.create_service(constrained_to_node(app("db", &["/srv/data"]), "n2"));
        world.run_with_volumes_until_idle();
        world.update_service(&id, |spec| spec.task.placement.constraints = vec![target.into()]);
        world.run_with_volumes_until_idle();
        world.advance_clock(60);
        world.run_with_volumes_until_idle();
        let (restored, _) = spec_to_restore(&world.store, world.store.service(id.as_str()).unwrap()).unwrap();
        world.update_service(&id, |spec| *spec = restored);
        assert_eq!(world.run_and_get_slot_nodes(&id), [expected]);
    }
}

#[test]
fn a_failed_move_returns_only_to_a_node_that_can_take_the_service() {
    let restored_constraints = |change: fn(&mut TestCluster)| {
        let mut world = TestCluster::with_current_version_nodes(3);
        let id = world.create_service(constrained_to_node(app("db", &["/srv/data"]), "n2"));
        world.run_with_volumes_until_idle();
        world.update_service(&id, |spec| spec.task.placement.constraints = vec!["node.hostname==n3".into()]);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
        change(&mut world);
        let service = world.store.service(id.as_str()).unwrap();
        spec_to_restore(&world.store, service).unwrap().0.task.placement.constraints
    };
    assert_eq!(restored_constraints(|_| {}), ["node.hostname==n2"]);
    assert_eq!(restored_constraints(|world| world.set_availability("n2", Availability::Drain)), ["node.hostname==n3"]);
    assert_eq!(restored_constraints(|world| world.set_availability("n2", Availability::Pause)), ["node.hostname==n3"]);
    assert_eq!(restored_constraints(|world| world.set_node_state("n2", NodeState::Down)), ["node.hostname==n3"]);
}

#[test]
fn a_service_finds_its_directory_again_after_a_release_without_it() {
    for between in [spec_with_volumes("db", 1, &["data"]), app("db", &["/srv/other"])] {
        let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
        world.update_service(&id, |spec| *spec = constrained_to_node(between, "n3"));
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
        world.update_service(&id, |spec| *spec = app("db", &["/srv/data"]));
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    }
}

/// Restores the swarm, whose task has ended meanwhile. Returns a use of its directories by a later task.
fn restore(world: &mut TestCluster, id: &ServiceId) -> BindMountUse {
    let task = world.running_tasks(id)[0].clone();
    let mut later = BindMountUse::of_task(&task).unwrap();
    world.advance_clock(60);
    later.home.since = world.now;
    world.advance_clock(60);
    world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
    world.report_task_state(&task, TaskState::Failed);
    world.plan_until_idle();
    world.advance_clock(30);
    assert!(world.waiting_reason(id).contains("has not reported yet"));
    later
}

/// Lets n1 and n2 report, one of which has `used` the directories. n3 stays down.
fn report_use(world: &mut TestCluster, user: &str, used: &BindMountUse) {
    for node in ["n1", "n2"] {
        let bind_mount_uses = if node == user { vec![used.clone()] } else { Vec::new() };
        let report = NodeImagesAndVolumes { bind_mount_uses, ..NodeImagesAndVolumes::default() };
        world.apply_writes(record_first_report(&world.store, &node.into(), &report)).unwrap();
    }
    world.set_node_state("n3", NodeState::Down);
}

#[test]
fn after_a_restore_a_replica_that_has_not_moved_starts_by_itself() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let later = restore(&mut world, &id);
    report_use(&mut world, "n2", &later);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn after_a_restore_a_moved_replica_waits_until_a_new_constraint_names_a_node() {
    for (choice, node) in [("node.hostname==n1", "n1"), ("node.id==n2", "n2")] {
        let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
        world.update_service(&id, |spec| spec.task.placement.constraints = vec!["node.hostname==n2".into()]);
        world.run_with_volumes_until_idle();
        let later = restore(&mut world, &id);
        report_use(&mut world, "n1", &later);
        restart(&mut world, &id);
        assert!(world.waiting_reason(&id).contains("it has run on n1 since"));
        let why = world.diagnose_service(&id);
        assert!(why.contains(&format!("--constraint-rm 'node.hostname==n2' --constraint-add {choice} db")), "{why}");
        world.update_service(&id, |spec| spec.task.placement.constraints = vec![choice.into()]);
        assert_eq!(world.run_and_get_slot_nodes(&id), [node]);
        world.update_service(&id, |spec| spec.task.placement.constraints.clear());
        assert_eq!(restart(&mut world, &id), [node]);
    }
}

#[test]
fn after_a_restore_a_replica_that_has_left_for_an_absent_node_waits() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let later = restore(&mut world, &id);
    report_use(&mut world, "n2", &BindMountUse { stopped_at: later.home.since, ..later });
    assert!(world.waiting_reason(&id).contains("may have moved"));
}

#[test]
fn a_service_that_the_backup_lacks_finds_its_directory() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let later = restore(&mut world, &id);
    report_use(&mut world, "n2", &BindMountUse { service: "wiki".into(), ..later });
    let wiki = world.create_service(spec_with_label(app("wiki", &["/srv/data"]), "com.docker.stack.namespace", "wiki"));
    assert_eq!(world.run_and_get_slot_nodes(&wiki), ["n2"]);
}

#[test]
fn the_return_to_newer_data_is_not_rolled_back_and_leaving_it_gets_a_warning() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let [newer, older] = ["n1", "n2"].map(|node| constrained_to_node(app("db", &["/srv/data"]), node));
    world.update_service(&id, |spec| spec.task.placement = older.task.placement.clone());
    world.run_with_volumes_until_idle();
    let later = restore(&mut world, &id);
    report_use(&mut world, "n1", &later);
    assert_eq!(bind_mount_warning(&world.store, &newer, None), None);
    world.update_service(&id, |spec| spec.task.placement = newer.task.placement.clone());
    world.plan_until_idle();
    let (restored, _) = spec_to_restore(&world.store, world.store.service(id.as_str()).unwrap()).unwrap();
    assert_eq!(restored.task.placement, newer.task.placement);
    world.run_with_volumes_until_idle();
    assert!(bind_mount_warning(&world.store, &older, None).unwrap().contains("/srv/data on node n1"));
}

#[test]
fn a_new_replica_or_a_renamed_service_waits_like_the_one_that_it_follows() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let later = restore(&mut world, &id);
    report_use(&mut world, "n1", &later);
    world.scale_service(&id, 2);
    assert_eq!(world.running_tasks(&id), []);
    world.remove_service(&id);
    let renamed = world.create_service(app("renamed", &["/srv/data"]));
    assert!(world.waiting_reason(&renamed).contains("it has run on n1 since"));
    world.update_service(&renamed, |spec| spec.task.placement.constraints = vec!["node.hostname==n1".into()]);
    assert_eq!(world.run_and_get_slot_nodes(&renamed), ["n1"]);
    let reader = world.create_service(app("export", &["/srv/data:ro"]));
    assert_eq!(world.run_and_get_slot_nodes(&reader), ["n1"]);
}

#[test]
fn the_choice_of_a_running_task_holds_through_the_next_restore() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let mut later = BindMountUse::of_task(&world.running_tasks(&id)[0]).unwrap();
    world.advance_clock(60);
    later.home.since = world.now;
    for is_in_doubt in [true, false] {
        world.advance_clock(60);
        world.apply_writes(record_recovery(&world.store, world.now)).unwrap();
        report_use(&mut world, "n1", &later);
        assert_eq!(world.diagnose_service(&id).contains("it has run on n1 since"), is_in_doubt);
        world.update_service(&id, |spec| spec.task.placement.constraints = vec!["node.hostname==n2".into()]);
        world.run_with_volumes_until_idle();
    }
}

#[test]
fn newer_data_on_a_node_that_returns_late_is_reported_and_stops_nothing() {
    let (mut world, id) = cluster_with(app("db", &["/srv/data"]));
    let earlier = BindMountUse::of_task(&world.running_tasks(&id)[0]).unwrap();
    let later = restore(&mut world, &id);
    report_use(&mut world, "n2", &earlier);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    let before = world.running_tasks(&id);
    let report = NodeImagesAndVolumes { bind_mount_uses: vec![later], ..NodeImagesAndVolumes::default() };
    world.apply_writes(record_first_report(&world.store, &"n3".into(), &report)).unwrap();
    world.run_with_volumes_until_idle();
    assert_eq!(world.running_tasks(&id), before);
    assert!(world.diagnose_service(&id).contains("it has run on n3 since"));
}

#[test]
fn the_advice_for_one_lost_replica_leaves_the_others_running() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let mut spec = staying(replicated_spec("db", 2), &["/srv/data"]);
    spec.task.placement.max_replicas_per_node = 1;
    let id = world.create_service(spec);
    let lost = world.run_and_get_slot_nodes(&id).remove(1);
    let healthy = world.running_tasks(&id).into_iter().find(|task| task.node_id.as_str() != lost).unwrap();
    world.set_node_state(&lost, NodeState::Down);
    world.run_with_volumes_until_idle();
    let why = world.diagnose_service(&id);
    assert!(why.contains("one of several replicas") && !why.contains("node.hostname=="), "{why}");
    for value in ["anywhere", "stay"] {
        world.update_service(&id, |spec| {
            spec.task.placement.constraints = vec![format!("node.hostname!={lost}")];
            spec.labels.insert(BIND_MOUNTS_LABEL.into(), value.into());
        });
        assert_eq!(world.run_and_get_slot_nodes(&id).iter().filter(|node| **node != lost).count(), 2);
        assert!(world.running_tasks(&id).iter().any(|task| task.id == healthy.id));
    }
}
