//! Tests of task placement and of the messages of unschedulable tasks.

use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::constrained_to_node;
use skep_model::container::{Mount, MountKind};
use skep_model::id::ServiceId;
use skep_model::node::{Availability, NodeDescription, NodeState, Platform};
use skep_model::service::{NetworkAttachmentConfig, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_model::task::{AssignedGenericResource, TaskState};
use std::collections::{BTreeMap, BTreeSet};

fn nodes_used(world: &TestCluster, service: &ServiceId) -> BTreeMap<String, usize> {
    let mut used = BTreeMap::new();
    for task in world.service_tasks(service).iter().filter(|task| task.is_active()) {
        *used.entry(task.node_id.0.clone()).or_default() += 1;
    }
    used
}

fn describe(world: &mut TestCluster, node: &str, change: impl FnOnce(&mut NodeDescription)) {
    let mut description = world.store.node(node).unwrap().description.clone();
    change(&mut description);
    let writes =
        crate::edit::mark_node_ready(&world.store, &node.into(), description, "192.0.2.1", "192.0.2.1").unwrap();
    world.apply_writes(writes).unwrap();
}

fn label(world: &mut TestCluster, node: &str, labels: &[(&str, &str)]) {
    let present = world.store.node(node).unwrap().clone();
    let mut spec = present.spec.clone();
    spec.labels.extend(labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    let writes = crate::edit::update_node(&world.store, &present.id, present.meta.version, spec).unwrap();
    world.apply_writes(writes).unwrap();
}

/// Why the first task of a service has no node.
fn why(world: &mut TestCluster, spec: ServiceSpec) -> String {
    let id = world.create_service(spec);
    world.plan_until_idle();
    world.service_tasks(&id)[0].status.err.clone()
}

#[test]
fn preferences_are_met_level_by_level() {
    let mut world = TestCluster::with_nodes(5);
    for (node, zone, rack) in [("n1", "a", "1"), ("n2", "a", "1"), ("n3", "a", "2"), ("n4", "b", "1"), ("n5", "b", "1")]
    {
        label(&mut world, node, &[("zone", zone), ("rack", rack)]);
    }
    let mut web = replicated_spec("web", 8);
    web.task.placement.spread = vec!["node.labels.zone".into(), "node.labels.rack".into()];
    let id = world.create_service(web);
    world.run_until_idle();
    let used = nodes_used(&world, &id);
    assert_eq!(used["n4"] + used["n5"], 4, "both zones get the same");
    assert_eq!((used["n3"], used["n1"] + used["n2"]), (2, 2), "within a zone both racks do");
    assert_eq!((used["n1"], used["n4"]), (1, 2), "within a rack the nodes do");
}

#[test]
fn a_full_branch_gives_its_share_to_the_others() {
    let mut world = TestCluster::with_nodes(3);
    label(&mut world, "n1", &[("zone", "a")]);
    label(&mut world, "n2", &[("zone", "b")]);
    let mut web = replicated_spec("web", 6);
    web.task.placement.spread = vec!["node.labels.zone".into()];
    web.task.placement.max_replicas_per_node = 3;
    world.set_availability("n3", Availability::Drain);
    let id = world.create_service(web);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id), BTreeMap::from([("n1".to_owned(), 3), ("n2".to_owned(), 3)]));
    world.update_service(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 7 });
    world.run_until_idle();
    let waiting = world.service_tasks(&id).into_iter().find(|task| task.status.state == TaskState::Pending).unwrap();
    let expect = "no suitable node (max replicas per node limit exceed; 1 node not available for new tasks)";
    assert_eq!(waiting.status.err, expect);
}

#[test]
fn single_replicas_do_not_all_go_to_the_first_zone() {
    let mut world = TestCluster::with_nodes(2);
    label(&mut world, "n1", &[("zone", "a")]);
    label(&mut world, "n2", &[("zone", "b")]);
    let mut used = BTreeSet::new();
    for name in ["one", "two"] {
        let mut single = replicated_spec(name, 1);
        single.task.placement.spread = vec!["node.labels.zone".into()];
        let id = world.create_service(single);
        world.run_until_idle();
        used.extend(nodes_used(&world, &id).into_keys());
    }
    assert_eq!(used.len(), 2);
}

#[test]
fn a_waiting_task_does_not_take_the_room_of_one_that_is_replaced() {
    // Services are visited by their ids, so both orders of creation are tried.
    for (names, mode) in [["db", "web"], ["web", "db"]]
        .into_iter()
        .flat_map(|names| [ServiceMode::Global, ServiceMode::Replicated { replicas: 1 }].map(|mode| (names, mode)))
    {
        let mut world = TestCluster::with_nodes(1);
        let memory_bytes = world.store.node("n1").unwrap().description.memory_bytes;
        let reserve = |spec: &mut ServiceSpec| spec.task.resources.reserve_memory_bytes = memory_bytes / 3 * 2;
        let ids = BTreeMap::from(names.map(|name| {
            let mut spec = replicated_spec(name, 1);
            if name == "web" {
                spec.mode = mode;
            }
            spec.task.placement.constraints = vec!["node.id==none".into()];
            reserve(&mut spec);
            (name, world.create_service(spec))
        }));
        for name in ["db", "web"] {
            world.update_service(&ids[name], |spec| spec.task.placement.constraints.clear());
            world.run_until_idle();
        }
        assert_eq!(world.running_tasks(&ids["web"]).len(), 0);
        world.update_service(&ids["db"], |spec| spec.task.container.env.push("A=1".into()));
        world.run_until_idle();
        let running = world.running_tasks(&ids["db"]);
        assert_eq!(running.len(), 1, "{names:?} {mode:?} after an update");
        world.report_task_state(&running[0], TaskState::Failed);
        world.run_until_idle();
        world.advance_clock(60);
        world.run_until_idle();
        assert_eq!(world.running_tasks(&ids["db"]).len(), 1, "{names:?} {mode:?} after a crash");
    }
}

#[test]
fn counted_and_named_resources_are_given_out_once() {
    let mut world = TestCluster::with_nodes(3);
    describe(&mut world, "n1", |node| {
        node.generic_resources.insert("ssd".into(), 3);
    });
    describe(&mut world, "n2", |node| {
        node.named_resources.insert("gpu".into(), ["u1", "u2", "u3"].map(str::to_owned).into());
    });
    let mut disks = replicated_spec("disks", 2);
    disks.task.resources.reserve_generic.insert("ssd".into(), 2);
    let disks = world.create_service(disks);
    let mut cards = replicated_spec("cards", 4);
    cards.task.resources.reserve_generic.insert("gpu".into(), 1);
    let cards = world.create_service(cards);
    world.run_until_idle();
    let disk = &world.running_tasks(&disks)[0];
    assert_eq!((disk.node_id.as_str(), &disk.resources["ssd"]), ("n1", &AssignedGenericResource::Count(2)));
    assert_eq!(world.running_tasks(&disks).len(), 1, "one of three is left");
    let given: BTreeSet<String> = world.running_tasks(&cards).iter().flat_map(|task| names(task)).collect();
    assert_eq!(given.into_iter().collect::<Vec<_>>(), ["u1", "u2", "u3"]);
    let waiting = world.service_tasks(&cards).into_iter().find(|task| task.status.state == TaskState::Pending).unwrap();
    assert_eq!(waiting.status.err, "no suitable node (insufficient resources on 3 nodes)");
    let freed = world.running_tasks(&cards)[1].clone();
    world.report_task_state(&freed, TaskState::Failed);
    world.run_until_idle();
    world.advance_clock(5);
    world.run_until_idle();
    let holders: Vec<String> = world.running_tasks(&cards).iter().flat_map(|task| names(task)).collect();
    assert_eq!((holders.len(), BTreeSet::from_iter(holders).len()), (3, 3), "a name is free again when its task ended");
    describe(&mut world, "n2", |node| {
        node.named_resources.get_mut("gpu").unwrap().remove("u1");
    });
    world.run_until_idle();
    assert_eq!(world.running_tasks(&cards).len(), 2, "what the node lost takes its task along");
}

fn names(task: &skep_model::task::Task) -> Vec<String> {
    match &task.resources["gpu"] {
        AssignedGenericResource::Named(names) => names.iter().cloned().collect(),
        AssignedGenericResource::Count(count) => panic!("{count} without names"),
    }
}

#[test]
fn drivers_and_platforms_are_looked_for() {
    let mut world = TestCluster::with_nodes(2);
    let plugin = |kind: &str, name: &str| (kind.to_owned(), name.to_owned());
    describe(&mut world, "n1", |node| {
        node.plugins = vec![plugin("Volume", "local"), plugin("Log", "json-file"), plugin("Network", "bridge")];
    });
    describe(&mut world, "n2", |node| {
        node.plugins = vec![plugin("Volume", "local"), plugin("Volume", "nfs"), plugin("Network", "overlay")];
    });
    let mut volumes = replicated_spec("volumes", 1);
    let mount = Mount { kind: MountKind::Volume, target: "/x".into(), volume_driver: "nfs".into(), ..Mount::default() };
    volumes.task.container.mounts.push(mount);
    let id = world.create_service(volumes.clone());
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].node_id.as_str(), "n2");
    volumes.name = "missing".into();
    volumes.task.container.mounts[0].volume_driver = "cephfs".into();
    assert_eq!(why(&mut world, volumes), "no suitable node (missing plugin on 2 nodes)");
    let mut logs = replicated_spec("logs", 1);
    logs.task.log_driver = Some(("syslog".into(), BTreeMap::new()));
    let id = world.create_service(logs);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].node_id.as_str(), "n2", "a node that lists no log drivers may have it");
    let net = skep_model::network::NetworkSpec { name: "net".into(), ..Default::default() };
    let (_, writes) = crate::edit::create_network(&world.store, net, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let mut attached = replicated_spec("attached", 1);
    attached.task.networks.push(NetworkAttachmentConfig { target: "net".into(), ..Default::default() });
    let id = world.create_service(attached);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].node_id.as_str(), "n2");
    let mut arm = replicated_spec("arm", 1);
    arm.task.placement.platforms.push(Platform {
        architecture: "aarch64".into(),
        os: "linux".into(),
        unknown: Default::default(),
    });
    assert_eq!(why(&mut world, arm), "no suitable node (unsupported platform on 2 nodes)");
}

#[test]
fn reasons_are_listed_by_how_many_nodes_they_keep_out() {
    let mut world = TestCluster::with_nodes(3);
    label(&mut world, "n1", &[("disk", "ssd")]);
    let mut web = replicated_spec("web", 1);
    web.task.placement.constraints.push("node.labels.disk == ssd".into());
    web.task.resources.reserve_memory_bytes = 1 << 40;
    assert_eq!(why(&mut world, web), "no suitable node (insufficient resources on 3 nodes)");
    describe(&mut world, "n2", |node| node.memory_bytes = 1 << 41);
    describe(&mut world, "n3", |node| node.memory_bytes = 1 << 41);
    let task = world.store.tasks().next().unwrap().clone();
    world.plan_until_idle();
    let expect = "no suitable node (scheduling constraints not satisfied on 2 nodes; insufficient resources on 1 node)";
    assert_eq!(world.store.task(task.id.as_str()).unwrap().status.err, expect);
}

fn start_first(name: &str, replicas: u64) -> ServiceSpec {
    let mut web = replicated_spec(name, replicas);
    web.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    web
}

#[test]
fn a_drain_starts_first_where_the_service_says_so() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(start_first("web", 2));
    world.run_until_idle();
    let old = world.running_tasks(&id).into_iter().find(|task| task.node_id.as_str() == "n2").unwrap();
    world.set_availability("n2", Availability::Drain);
    let plan = world.plan_until_idle();
    assert!(plan.report.iter().any(|line| line.contains("until its successor runs")), "{:?}", plan.report);
    let new = world.service_tasks(&id).into_iter().find(|task| task.beside.as_ref() == Some(&old.id)).unwrap();
    assert_eq!((new.node_id.as_str(), new.desired_state), ("n1", TaskState::Running));
    assert!(world.store.task(old.id.as_str()).unwrap().is_active(), "the old one runs on");
    world.report_task_state(&new, TaskState::Failed);
    world.plan_until_idle();
    let next = world.service_tasks(&id).into_iter().find(|task| task.beside.is_some() && task.is_active()).unwrap();
    assert_eq!(next.desired_state, TaskState::Ready, "another attempt waits for the delay");
    assert!(world.store.task(old.id.as_str()).unwrap().is_active());
    world.advance_clock(5);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id), BTreeMap::from([("n1".to_owned(), 2)]));
    assert_eq!(world.running_tasks(&id).len(), 2);
}

#[test]
fn a_drained_node_keeps_what_can_go_nowhere_until_it_is_down() {
    let mut world = TestCluster::with_nodes(2);
    let mut web = start_first("web", 2);
    web.task.placement.max_replicas_per_node = 1;
    let id = world.create_service(web);
    world.run_until_idle();
    world.set_availability("n2", Availability::Drain);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 2);
    world.set_node_state("n2", NodeState::Down);
    world.run_until_idle();
    let running = world.running_tasks(&id);
    assert_eq!(running.iter().filter(|task| task.node_id.as_str() == "n1").count(), 1);
    assert!(world.service_tasks(&id).iter().all(|task| !task.is_active() || task.node_id.as_str() != "n2"));
}

#[test]
fn a_paused_node_keeps_its_tasks_and_gets_no_new_ones() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    world.set_availability("n2", Availability::Pause);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id).len(), 2);
    world.update_service(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 4 });
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id), BTreeMap::from([("n1".to_owned(), 3), ("n2".to_owned(), 1)]));
    let there = world.running_tasks(&id).into_iter().find(|task| task.node_id.as_str() == "n2").unwrap();
    world.report_task_state(&there, TaskState::Failed);
    world.run_until_idle();
    world.advance_clock(5);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id), BTreeMap::from([("n1".to_owned(), 4)]), "what ends there runs elsewhere");
}

#[test]
fn tasks_of_a_removed_node_are_given_up_at_once() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    world.set_node_state("n2", NodeState::Down);
    let writes = crate::edit::remove_node(&world.store, &"n2".into(), false).unwrap();
    world.apply_writes(writes).unwrap();
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).iter().filter(|task| task.node_id.as_str() == "n1").count(), 2);
    let states: Vec<_> = world.store.tasks_of_node("n2").map(|task| task.status.state).collect();
    assert_eq!(states, [TaskState::Orphaned]);
}

#[test]
fn whatever_a_node_says_of_itself_planning_goes_on() {
    for (reported, room) in [(i64::MIN, 0), (-1, 0), (0, 0), (i64::MAX, 2)] {
        let mut world = TestCluster::with_nodes(1);
        let say = |world: &mut TestCluster, amount: i64| {
            describe(world, "n1", |description| {
                description.nano_cpus = amount;
                description.memory_bytes = amount;
                description.generic_resources.insert("gpu".into(), amount);
            });
        };
        say(&mut world, i64::MAX);
        let mut web = replicated_spec("web", 2);
        web.task.resources.reserve_nano_cpus = 1_000_000_000;
        web.task.resources.reserve_memory_bytes = 1 << 30;
        web.task.resources.reserve_generic.insert("gpu".into(), 1);
        let id = world.create_service(web);
        world.run_until_idle();
        say(&mut world, reported);
        world.run_until_idle();
        assert_eq!(world.running_tasks(&id).len(), room, "{reported}");
    }
}

#[test]
fn a_node_that_shuts_down_gets_no_task_until_it_is_back() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let web = world.create_service(replicated_spec("web", 2));
    let agent = world.create_service(ServiceSpec { mode: ServiceMode::Global, ..replicated_spec("agent", 1) });
    world.run_until_idle();
    world.change_node_description("n2", |node| node.shutting_down = true);
    for task in
        [&web, &agent].map(|id| world.running_tasks(id)).concat().iter().filter(|task| task.node_id.as_str() == "n2")
    {
        world.report_task_state(task, TaskState::Shutdown);
    }
    let settle = |world: &mut TestCluster| {
        world.run_until_idle();
        world.advance_clock(5);
        world.run_until_idle();
    };
    settle(&mut world);
    assert_eq!(nodes_used(&world, &web), [("n1".to_owned(), 2)].into());
    assert_eq!(world.running_tasks(&agent).len(), 1);
    world.change_node_description("n2", |node| node.shutting_down = false);
    settle(&mut world);
    assert_eq!(world.running_tasks(&agent).len(), 2);
}

#[test]
fn a_pinned_build_runs_only_on_its_architecture() {
    for mode in [replicated_spec("web", 2).mode, skep_model::service::ServiceMode::Global] {
        let mut world = TestCluster::with_current_version_nodes(2);
        world.change_node_description("n1", |description| description.platform.architecture = "aarch64".into());
        let mut spec = replicated_spec("web", 2);
        spec.mode = mode;
        spec.task.container.image_pin.get_or_insert_default().architecture = "amd64".into();
        let id = world.create_service(spec);
        world.run_until_idle();
        let tasks = world.service_tasks(&id);
        assert!(!tasks.is_empty() && tasks.iter().all(|task| task.node_id.as_str() == "n2"), "{tasks:?}");
    }
}

#[test]
fn a_fuller_disk_gets_only_the_tasks_that_fit_nowhere_else() {
    let mut world = TestCluster::with_current_version_nodes(3);
    world.change_node_description("n1", |node| node.disk_pressure = 2);
    world.change_node_description("n2", |node| node.disk_pressure = 1);
    let web = world.create_service(replicated_spec("web", 3));
    let mut spec = replicated_spec("limited", 5);
    spec.task.placement.max_replicas_per_node = 2;
    let limited = world.create_service(spec);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &web), [("n3".to_owned(), 3)].into());
    assert_eq!(nodes_used(&world, &limited), [("n1".into(), 1), ("n2".into(), 2), ("n3".into(), 2)].into());
}

#[test]
fn a_node_whose_proxy_cannot_start_gets_only_the_tasks_with_routes_that_fit_nowhere_else() {
    let mut world = TestCluster::with_current_version_nodes(2);
    world.change_node_description("n1", |node| node.is_proxy_blocked = true);
    let mut create = |name: &str, has_route: bool, per_node: u64| {
        let mut spec = replicated_spec(name, 2);
        spec.labels.extend(has_route.then(|| (skep_settings::HTTPS.into(), format!("{name}.test:80"))));
        spec.task.placement.max_replicas_per_node = per_node;
        world.create_service(spec)
    };
    let [web, limited, worker] = [create("web", true, 0), create("limited", true, 1), create("worker", false, 0)];
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &web), [("n2".to_owned(), 2)].into());
    for service in [&limited, &worker] {
        assert_eq!(nodes_used(&world, service), [("n1".into(), 1), ("n2".into(), 1)].into());
    }
    assert_eq!(crate::plan::plan_rebalance(&world.store, Some(&web), world.now, &mut world.ids).moves, []);
}

/// Returns two nodes, of which the proxy of n1 cannot start, and a start-first site with two replicas on n2.
fn site_beside_a_blocked_proxy() -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_current_version_nodes(2);
    world.change_node_description("n1", |node| node.is_proxy_blocked = true);
    let mut spec = replicated_spec("web", 2);
    spec.labels.insert(skep_settings::HTTPS.into(), "web.test:80".into());
    spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let web = world.create_service(spec);
    world.run_until_idle();
    (world, web)
}

fn running_on(world: &TestCluster, service: &ServiceId) -> Vec<String> {
    world.running_tasks(service).iter().map(|task| task.node_id.0.clone()).collect()
}

#[test]
fn neither_a_drain_nor_an_update_trades_a_task_that_routes_reach_for_one_that_they_do_not() {
    for is_drain in [true, false] {
        let (mut world, web) = site_beside_a_blocked_proxy();
        if is_drain {
            world.set_availability("n2", Availability::Drain);
        } else {
            world.update_service(&web, |spec| *spec = constrained_to_node(spec.clone(), "n1"));
        }
        world.run_until_idle();
        assert_eq!(running_on(&world, &web), ["n2", "n2"]);
        let waiting = world.service_tasks(&web).into_iter().find(|task| task.node_id.is_empty()).unwrap();
        assert!(waiting.status.err.contains("would not reach node n1"), "{:?}", waiting.status);

        world.update_service(&web, |spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        world.run_until_idle();
        assert_eq!(nodes_used(&world, &web).get("n1"), Some(&1), "a task that replaces none does not wait");

        world.change_node_description("n1", |node| node.is_proxy_blocked = false);
        world.run_until_idle();
        assert_eq!(running_on(&world, &web), ["n1", "n1", "n1"]);
    }
}

#[test]
fn a_stop_first_successor_waits_for_the_room_of_its_old_task_if_routes_reach_no_other_node() {
    let (mut world, web) = site_beside_a_blocked_proxy();
    let memory_bytes = world.store.node("n2").unwrap().description.memory_bytes;
    for force_update in 1..=2 {
        world.update_service(&web, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 1 };
            spec.update = None;
            spec.task.resources.reserve_memory_bytes = memory_bytes / 3 * 2;
            spec.task.force_update = force_update;
        });
        world.run_until_idle();
        assert_eq!(running_on(&world, &web), ["n2"]);
        assert_eq!(world.running_tasks(&web)[0].spec.force_update, force_update);
    }
}

#[test]
fn an_update_that_waits_for_the_room_of_its_old_task_goes_on_once_it_is_stop_first() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let mut spec = replicated_spec("web", 1);
    spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    spec.task.resources.reserve_memory_bytes = world.store.node("n1").unwrap().description.memory_bytes / 3 * 2;
    let web = world.create_service(spec);
    world.run_until_idle();
    let running_versions =
        |world: &TestCluster| Vec::from_iter(world.running_tasks(&web).iter().map(|task| task.spec.force_update));

    world.update_service(&web, |spec| spec.task.force_update = 1);
    world.run_until_idle();
    assert_eq!(running_versions(&world), [0]);

    world.update_service(&web, |spec| spec.update = Some(UpdateConfig::default()));
    world.run_until_idle();
    assert_eq!(running_versions(&world), [1]);
}

#[test]
fn scaling_down_keeps_the_tasks_that_routes_reach() {
    let (mut world, web) = site_beside_a_blocked_proxy();
    world.set_availability("n2", Availability::Pause);
    world.update_service(&web, |spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &web).get("n1"), Some(&1));
    world.update_service(&web, |spec| spec.mode = ServiceMode::Replicated { replicas: 2 });
    world.run_until_idle();
    assert_eq!(running_on(&world, &web), ["n2", "n2"]);
}

#[test]
fn a_drain_that_is_undone_leaves_no_successor_waiting() {
    let (mut world, web) = site_beside_a_blocked_proxy();
    let before = world.running_tasks(&web);
    for availability in [Availability::Drain, Availability::Active] {
        world.set_availability("n2", availability);
        world.run_until_idle();
    }
    let active = world.service_tasks(&web).into_iter().filter(|task| task.is_active());
    assert_eq!(
        BTreeSet::from_iter(active.map(|task| task.id.clone())),
        before.iter().map(|task| task.id.clone()).collect()
    );
}
