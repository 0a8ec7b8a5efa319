//! Tests of all planners together, as seen by users and nodes.

use crate::store_command::Write;
use crate::testing::{TestCluster, replicated_spec};
use skep_model::network::{IpamConfig, NetworkSpec, Protocol};
use skep_model::node::{Availability, NodeState};
use skep_model::service::{
    FailureAction, NetworkAttachmentConfig, PortConfig, PublishMode, RestartCondition, ServiceMode, UpdateConfig,
    UpdateOrder, UpdateState,
};
use skep_model::task::TaskState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

fn nodes_used(world: &TestCluster, service: &skep_model::id::ServiceId) -> BTreeMap<String, usize> {
    let mut used = BTreeMap::new();
    for task in world.service_tasks(service).iter().filter(|task| task.is_active()) {
        *used.entry(task.node_id.0.clone()).or_default() += 1;
    }
    used
}

fn port(published: u16, mode: PublishMode) -> PortConfig {
    PortConfig {
        is_loopback: false,
        name: String::new(),
        protocol: Protocol::Tcp,
        target_port: 80,
        published_port: published,
        publish_mode: mode,
        unknown: Default::default(),
    }
}

fn status(world: &TestCluster, service: &skep_model::id::ServiceId) -> (UpdateState, String) {
    let status = world.store.service(service.as_str()).unwrap().update_status.clone().unwrap();
    (status.state, status.message)
}

#[test]
fn three_replicas_are_one_batch_spread_over_the_nodes() {
    let mut world = TestCluster::with_nodes(3);
    let mut web = replicated_spec("web", 3);
    web.endpoint.ports.push(port(8080, PublishMode::Ingress));
    let id = world.create_service(web);
    let plan = world.plan_once();
    let assigned = |write: &&Write| matches!(write, Write::Put { object: crate::Object::Task(task), .. } if task.status.state == TaskState::Assigned);
    assert_eq!(plan.writes.iter().filter(assigned).count(), 3);
    assert_eq!(nodes_used(&world, &id).into_values().collect::<Vec<_>>(), [1, 1, 1]);
    assert!(world.plan_once().writes.is_empty(), "the first plan is the fixed point");
    assert_eq!(world.store.service_publishing_port(Protocol::Tcp, 8080), Some(id.as_str()));
}

#[test]
fn scaling_down_empties_the_fullest_node_first() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 4));
    world.run_until_idle();
    world.update_service(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 2 });
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id).into_values().collect::<Vec<_>>(), [1, 1]);
    assert_eq!(world.service_tasks(&id).len(), 2, "removed tasks leave no history");
}

#[test]
fn a_failed_task_is_replaced_after_the_delay() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    world.report_task_state(&task, TaskState::Failed);
    let plan = world.plan_until_idle();
    assert_eq!(plan.wake_at, Some(world.now.saturating_add(Duration::from_secs(5))));
    world.run_until_idle();
    let next = world.service_tasks(&id)[1].clone();
    assert_eq!((next.status.state, next.desired_state), (TaskState::Ready, TaskState::Ready));
    world.advance_clock(5);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].id, next.id);
    assert_eq!(world.store.task(task.id.as_str()).unwrap().desired_state, TaskState::Shutdown);
}

#[test]
fn history_is_limited_per_slot() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    for _ in 0..9 {
        world.run_until_idle();
        let task = world.running_tasks(&id)[0].clone();
        world.report_task_state(&task, TaskState::Failed);
        world.plan_until_idle();
        world.advance_clock(5);
    }
    world.run_until_idle();
    assert_eq!(world.service_tasks(&id).len(), 5, "the one that runs counts");
}

#[test]
fn attempts_are_limited_and_age_with_the_window() {
    let mut world = TestCluster::with_nodes(1);
    let mut web = replicated_spec("web", 1);
    web.task.restart.max_attempts = 2;
    web.task.restart.window = Duration::from_secs(100);
    web.task.restart.delay = Duration::ZERO;
    let id = world.create_service(web);
    for _ in 0..3 {
        world.run_until_idle();
        let task = world.running_tasks(&id)[0].clone();
        world.report_task_state(&task, TaskState::Failed);
    }
    let plan = world.plan_until_idle();
    assert!(world.running_tasks(&id).is_empty());
    assert_eq!(plan.wake_at, Some(world.now.saturating_add(Duration::from_secs(100))));
    world.advance_clock(100);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 1);
}

#[test]
fn a_finished_task_is_not_restarted_on_failure_only() {
    let mut world = TestCluster::with_nodes(1);
    let mut once = replicated_spec("once", 1);
    once.task.restart.condition = RestartCondition::OnFailure;
    let id = world.create_service(once);
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    world.report_task_state(&task, TaskState::Complete);
    world.run_until_idle();
    assert_eq!(world.service_tasks(&id).len(), 1);
    world.update_service(&id, |spec| spec.task.force_update = 1);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 1, "an update runs it again");
}

#[test]
fn a_drained_node_is_emptied_and_waited_for() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    let old = world.running_tasks(&id).into_iter().find(|task| task.node_id.as_str() == "n2").unwrap();
    world.set_availability("n2", Availability::Drain);
    world.plan_until_idle();
    let new = world.service_tasks(&id).into_iter().find(|task| task.replaces.as_ref() == Some(&old.id)).unwrap();
    assert_eq!((new.node_id.as_str(), new.desired_state), ("n1", TaskState::Ready));
    world.report_task_state(&old, TaskState::Shutdown);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id), BTreeMap::from([("n1".to_owned(), 2)]));
}

#[test]
fn tasks_of_a_node_that_is_down_run_elsewhere_at_once() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    world.set_node_state("n2", NodeState::Down);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id), BTreeMap::from([("n1".to_owned(), 2)]));
    let lost = world.service_tasks(&id).into_iter().find(|task| task.node_id.as_str() == "n2").unwrap();
    assert_eq!((lost.status.state, lost.desired_state), (TaskState::Running, TaskState::Shutdown));
    world.advance_clock(24 * 3600);
    world.run_until_idle();
    assert_eq!(world.store.task(lost.id.as_str()).unwrap().status.state, TaskState::Orphaned);
}

#[test]
fn the_task_of_a_removed_service_is_forgotten_after_its_node_was_down_for_a_day() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 2));
    world.run_until_idle();
    world.set_node_state("n2", NodeState::Down);
    world.remove_service(&id);
    world.run_until_idle();
    assert_eq!(world.store.tasks().count(), 1);
    world.advance_clock(24 * 3600);
    world.run_until_idle();
    assert_eq!(world.store.tasks().count(), 0);
}

#[test]
fn a_global_service_has_one_task_per_matching_node() {
    let mut world = TestCluster::with_nodes(3);
    let mut agent = replicated_spec("agent", 0);
    agent.mode = ServiceMode::Global;
    agent.task.placement.constraints.push("node.id != n2".into());
    let id = world.create_service(agent);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id).into_keys().collect::<Vec<_>>(), ["n1", "n3"]);
    world.set_availability("n3", Availability::Drain);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id).into_keys().collect::<Vec<_>>(), ["n1"]);
    world.set_availability("n3", Availability::Active);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id).into_keys().collect::<Vec<_>>(), ["n1", "n3"]);
}

#[test]
fn pending_tasks_say_why() {
    let mut world = TestCluster::with_nodes(2);
    let mut huge = replicated_spec("huge", 1);
    huge.task.resources.reserve_memory_bytes = 1 << 40;
    let id = world.create_service(huge);
    world.plan_until_idle();
    assert_eq!(world.service_tasks(&id)[0].status.err, "no suitable node (insufficient resources on 2 nodes)");
    world.set_availability("n2", Availability::Drain);
    world.plan_until_idle();
    let expect = "no suitable node (1 node not available for new tasks; insufficient resources on 1 node)";
    assert_eq!(world.service_tasks(&id)[0].status.err, expect);
}

#[test]
fn host_ports_and_replica_limits_spread_tasks() {
    let mut world = TestCluster::with_nodes(2);
    let mut web = replicated_spec("web", 3);
    web.endpoint.ports.push(port(80, PublishMode::Host));
    let id = world.create_service(web);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 2);
    assert_eq!(world.service_tasks(&id)[2].status.err, "no suitable node (host-mode port already in use on 2 nodes)");
}

#[test]
fn preferences_even_out_the_zones() {
    let mut world = TestCluster::with_nodes(3);
    for (node, zone) in [("n1", "a"), ("n2", "a"), ("n3", "b")] {
        let present = world.store.node(node).unwrap().clone();
        let mut spec = present.spec.clone();
        spec.labels.insert("zone".into(), zone.into());
        let writes = crate::edit::update_node(&world.store, &present.id, present.meta.version, spec).unwrap();
        world.apply_writes(writes).unwrap();
    }
    let mut web = replicated_spec("web", 4);
    web.task.placement.spread.push("node.labels.zone".into());
    let id = world.create_service(web);
    world.run_until_idle();
    assert_eq!(nodes_used(&world, &id)["n3"], 2);
}

#[test]
fn stop_first_updates_a_few_slots_at_a_time() {
    let mut world = TestCluster::with_nodes(2);
    let mut web = replicated_spec("web", 4);
    web.update = Some(UpdateConfig { parallelism: 2, delay: Duration::from_secs(10), ..UpdateConfig::default() });
    let id = world.create_service(web);
    world.run_until_idle();
    world.update_service(&id, |spec| spec.task.container.image = "busybox:2".into());
    world.run_until_idle();
    let new =
        |world: &TestCluster| world.running_tasks(&id).iter().filter(|t| t.spec.container.image == "busybox:2").count();
    assert_eq!(new(&world), 2);
    assert_eq!(status(&world, &id), (UpdateState::Updating, "update in progress".into()));
    world.advance_clock(10);
    world.run_until_idle();
    assert_eq!(new(&world), 4);
    world.advance_clock(10);
    world.run_until_idle();
    assert_eq!(status(&world, &id), (UpdateState::Completed, "update completed".into()));
}

#[test]
fn start_first_keeps_the_old_task_until_the_new_one_runs() {
    let mut world = TestCluster::with_nodes(1);
    let mut web = replicated_spec("web", 1);
    web.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let id = world.create_service(web);
    world.run_until_idle();
    let old = world.running_tasks(&id)[0].clone();
    world.update_service(&id, |spec| spec.task.force_update = 1);
    world.plan_until_idle();
    let tasks = world.service_tasks(&id);
    assert!(tasks.len() == 2 && tasks.iter().all(|task| task.desired_state == TaskState::Running));
    world.run_until_idle();
    let running = world.running_tasks(&id);
    assert!(running.len() == 1 && running[0].id != old.id);
}

#[test]
fn a_failing_update_pauses_or_rolls_back() {
    for action in [FailureAction::Pause, FailureAction::Rollback] {
        let mut world = TestCluster::with_nodes(1);
        let mut web = replicated_spec("web", 2);
        web.update = Some(UpdateConfig { failure_action: action, ..UpdateConfig::default() });
        let id = world.create_service(web);
        world.run_until_idle();
        world.update_service(&id, |spec| spec.task.container.image = "bad".into());
        world.plan_until_idle();
        let new = world.service_tasks(&id).into_iter().find(|t| t.spec.container.image == "bad").unwrap();
        world.report_task_state(&new, TaskState::Rejected);
        world.plan_until_idle();
        let cause = format!("due to failure or early termination of task {}", new.id);
        if action == FailureAction::Pause {
            assert_eq!(status(&world, &id), (UpdateState::Paused, format!("update paused {cause}")));
            continue;
        }
        assert_eq!(status(&world, &id), (UpdateState::RollbackStarted, format!("update rolled back {cause}")));
        for _ in 0..4 {
            world.advance_clock(6);
            world.run_until_idle();
        }
        assert_eq!(status(&world, &id), (UpdateState::RollbackCompleted, "rollback completed".into()));
        assert_eq!(world.running_tasks(&id).iter().filter(|t| t.spec.container.image == "busybox").count(), 2);
    }
}

#[test]
fn a_removed_service_frees_its_port_when_its_tasks_are_down() {
    let mut world = TestCluster::with_nodes(1);
    let mut web = replicated_spec("web", 1);
    web.endpoint.ports.push(port(8080, PublishMode::Ingress));
    let old = world.create_service(web.clone());
    world.run_until_idle();
    world.remove_service(&old);
    let new = world.create_service(web);
    world.plan_until_idle();
    assert_eq!(world.service_tasks(&new)[0].status.err, format!("port 8080 is still used by service {old}"));
    world.run_until_idle();
    assert!(world.store.service(old.as_str()).is_none());
    assert_eq!(world.running_tasks(&new).len(), 1);
}

#[test]
fn a_changed_task_that_has_no_node_is_left_in_peace() {
    let mut world = TestCluster::with_nodes(1);
    let mut huge = replicated_spec("huge", 2);
    huge.task.resources.reserve_memory_bytes = 1 << 40;
    let id = world.create_service(huge);
    world.plan_until_idle();
    let key = |task: &std::sync::Arc<skep_model::task::Task>| {
        crate::store_command::ObjectKey::new(crate::store_command::ObjectKind::Task, task.id.as_str())
    };
    let dirty = world.service_tasks(&id).iter().map(key).collect();
    assert_eq!(super::run_planners(&world.store, &dirty, world.now, &mut world.ids).writes, []);
}

fn small_network(world: &mut TestCluster) -> skep_model::id::NetworkId {
    let ipam = IpamConfig {
        subnet: Some("10.9.0.0/29".parse().unwrap()),
        ip_range: None,
        gateway: None,
        aux_addresses: BTreeMap::new(),
        unknown: Default::default(),
    };
    let spec = NetworkSpec { name: "small".into(), ipam: vec![ipam], ..NetworkSpec::default() };
    let (id, writes) = crate::edit::create_network(&world.store, spec, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    id
}

#[test]
fn an_exhausted_network_makes_tasks_wait_with_the_reason() {
    let mut world = TestCluster::with_nodes(1);
    let network = small_network(&mut world);
    let mut web = replicated_spec("web", 5);
    web.task.networks.push(NetworkAttachmentConfig { target: "small".into(), ..Default::default() });
    let id = world.create_service(web);
    world.plan_until_idle();
    // Six hosts: the gateway, the VIP and four tasks; then none is left for the balancer.
    let waiting: Vec<_> = world.service_tasks(&id).into_iter().filter(|t| t.status.state == TaskState::New).collect();
    assert_eq!(waiting.len(), 1);
    assert_eq!(waiting[0].status.err, "network small has no free address (6 of 6)");
    world.update_service(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 2 });
    world.run_until_idle();
    let used: BTreeSet<_> = world.store.allocated_addresses(network.as_str()).unwrap().keys().copied().collect();
    assert_eq!(used.len(), 4, "VIP, two tasks, one balancer");
    assert!(!used.contains(&"10.9.0.1".parse().unwrap()), "the gateway is nobody's");
}

#[test]
fn an_exhausted_ipv6_subnet_is_named_and_the_pools_are_the_swarms_own() {
    let mut world = TestCluster::with_nodes(1);
    let ipam = |subnet: &str| IpamConfig {
        subnet: subnet.parse().ok(),
        ip_range: None,
        gateway: None,
        aux_addresses: BTreeMap::new(),
        unknown: Default::default(),
    };
    let create = |world: &mut TestCluster, name: &str, ipam: Vec<IpamConfig>| {
        let spec = NetworkSpec { name: name.into(), enable_ipv6: true, ipam, ..NetworkSpec::default() };
        let (id, writes) = crate::edit::create_network(&world.store, spec, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        id
    };
    create(&mut world, "small", vec![ipam("fd00:7::/125")]);
    let [one, two] = ["one", "two"].map(|name| create(&mut world, name, Vec::new()));
    let mut web = replicated_spec("web", 7);
    web.task.networks.push(NetworkAttachmentConfig { target: "small".into(), ..Default::default() });
    let id = world.create_service(web);
    world.plan_until_idle();
    // Seven hosts: the gateway, the VIP and five tasks.
    let waiting: Vec<_> = world.service_tasks(&id).into_iter().filter(|t| t.status.state == TaskState::New).collect();
    assert_eq!(waiting.len(), 2);
    assert_eq!(waiting[0].status.err, "network small has no free IPv6 address in fd00:7::/125 (7 of 7)");
    let subnet =
        |id: &skep_model::id::NetworkId| world.store.network(id.as_str()).unwrap().spec.ipam[1].subnet.unwrap();
    let one = subnet(&one);
    let two = subnet(&two);
    assert_eq!((one.prefix_len(), two.prefix_len()), (64, 64));
    assert!(one != two && one.supernet().unwrap() == two.supernet().unwrap(), "{one} {two}");
}

#[test]
fn a_task_waits_at_most_a_minute_for_the_one_it_replaces() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    let old = world.running_tasks(&id)[0].clone();
    world.set_availability(old.node_id.as_str(), Availability::Drain);
    world.plan_until_idle();
    let new = world.service_tasks(&id).into_iter().find(|task| task.id != old.id).unwrap();
    world.advance_clock(59);
    world.plan_until_idle();
    assert_eq!(world.store.task(new.id.as_str()).unwrap().desired_state, TaskState::Ready);
    world.advance_clock(1);
    world.plan_until_idle();
    assert_eq!(world.store.task(new.id.as_str()).unwrap().desired_state, TaskState::Running);
}

#[test]
fn a_constraint_that_was_taken_from_the_service_binds_no_task() {
    let mut world = TestCluster::with_nodes(2);
    let label = |world: &mut TestCluster, labels: &[(&str, &str)]| {
        let present = world.store.node("n2").unwrap().clone();
        let mut spec = present.spec.clone();
        spec.labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let writes = crate::edit::update_node(&world.store, &present.id, present.meta.version, spec).unwrap();
        world.apply_writes(writes).unwrap();
        world.run_until_idle();
    };
    label(&mut world, &[("disk", "ssd")]);
    let mut web = replicated_spec("web", 1);
    web.task.placement.constraints.push("node.labels.disk == ssd".into());
    let id = world.create_service(web);
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    world.update_service(&id, |spec| spec.task.placement.constraints.clear());
    world.run_until_idle();
    label(&mut world, &[]);
    assert_eq!(world.running_tasks(&id)[0].id, task.id, "it stays");
    label(&mut world, &[("disk", "ssd")]);
    world.update_service(&id, |spec| spec.task.placement.constraints.push("node.labels.disk != hdd".into()));
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id)[0].id, task.id, "it suits the new one too");
    label(&mut world, &[("disk", "hdd")]);
    assert_eq!(world.running_tasks(&id)[0].node_id.as_str(), "n1");
}

#[test]
fn a_port_that_is_chosen_is_no_host_port_of_another_service() {
    let mut world = TestCluster::with_nodes(1);
    let mut direct = replicated_spec("direct", 1);
    direct.endpoint.ports.push(port(30_000, PublishMode::Host));
    world.create_service(direct);
    let mut web = replicated_spec("web", 1);
    web.endpoint.ports.push(port(0, PublishMode::Ingress));
    let id = world.create_service(web);
    world.run_until_idle();
    assert_eq!(world.store.service(id.as_str()).unwrap().endpoint.ports[0].published_port, 30_001);
}
