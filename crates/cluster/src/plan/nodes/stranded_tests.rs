//! Tests what happens to the tasks of a node that is down.

use crate::edit;
use crate::node_assignments::derive_assignments;
use crate::node_status::NODE_LEFT_MESSAGE;
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::{constrained_to_node, spec_with_volumes};
use skep_model::id::{ServiceId, TaskId};
use skep_model::network::NetworkSpec;
use skep_model::node::NodeState;
use skep_model::service::{NetworkAttachmentConfig, PortConfig, RestartCondition, ServiceMode, ServiceSpec};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

/// Returns a swarm whose nodes have different addresses.
fn swarm(nodes: usize) -> TestCluster {
    let mut world = TestCluster::with_current_version_nodes(nodes);
    for number in 1..=nodes {
        set_address(&mut world, &format!("n{number}"), &format!("192.0.2.{number}"));
    }
    world
}

fn set_address(world: &mut TestCluster, node: &str, address: &str) {
    let description = world.store.node(node).unwrap().description.clone();
    let writes = edit::mark_node_ready(&world.store, &node.into(), description, address, address).unwrap();
    world.apply_writes(writes).unwrap();
}

/// Creates a service, and returns its running task on `node`.
fn run_on(world: &mut TestCluster, node: &str, spec: ServiceSpec) -> (ServiceId, Arc<Task>) {
    let id = world.create_service(spec);
    world.run_with_volumes_until_idle();
    let task = world.running_tasks(&id).into_iter().find(|task| task.node_id.as_str() == node).unwrap();
    (id, task)
}

fn pinned(name: &str) -> ServiceSpec {
    constrained_to_node(replicated_spec(name, 1), "n2")
}

fn go_down(world: &mut TestCluster, node: &str) {
    world.set_node_state(node, NodeState::Down);
    world.plan_until_idle();
}

fn come_back(world: &mut TestCluster, node: &str) {
    world.set_node_state(node, NodeState::Ready);
    world.run_with_volumes_until_idle();
    world.advance_clock(3);
    world.run_with_volumes_until_idle();
}

fn should_run(world: &TestCluster, task: &Task) -> bool {
    derive_assignments(&world.store, &task.node_id).tasks.get(task.id.as_str()).is_some_and(|task| task.should_run())
}

fn active_ids(world: &TestCluster, service: &ServiceId) -> Vec<TaskId> {
    world.service_tasks(service).iter().filter(|task| task.is_active()).map(|task| task.id.clone()).collect()
}

#[test]
fn a_task_that_nothing_has_replaced_is_kept_when_its_node_returns() {
    let changes: [fn(&mut ServiceSpec); 6] = [
        |_| {},
        |spec| spec.task.container.mounts = spec_with_volumes("db", 1, &["data"]).task.container.mounts,
        |spec| spec.task.restart.condition = RestartCondition::None,
        |spec| spec.mode = ServiceMode::Global,
        |spec| spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        |spec| spec.mode = ServiceMode::GlobalJob,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut world = swarm(2);
        let mut spec = pinned("db");
        change(&mut spec);
        let (id, task) = run_on(&mut world, "n2", spec);
        for hours in [0, 48] {
            go_down(&mut world, "n2");
            world.advance_clock(hours * 3600);
            world.plan_until_idle();
            assert!(should_run(&world, &task), "case {case}");
            come_back(&mut world, "n2");
            assert_eq!(active_ids(&world, &id), std::slice::from_ref(&task.id), "case {case}");
        }
    }
}

#[test]
fn a_task_is_told_to_stop_only_once_its_replacement_runs() {
    let mut world = swarm(2);
    let (id, task) = run_on(&mut world, "n2", replicated_spec("web", 2));
    go_down(&mut world, "n2");
    assert_eq!(active_ids(&world, &id).len(), 2);
    assert!(should_run(&world, &task));
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 2);
    assert!(!should_run(&world, &task));
}

#[test]
fn a_replacement_that_does_not_run_yet_gives_way() {
    let mut world = swarm(2);
    let (id, task) = run_on(&mut world, "n2", replicated_spec("web", 2));
    let before = active_ids(&world, &id);
    go_down(&mut world, "n2");
    world.set_node_state("n2", NodeState::Ready);
    world.advance_clock(3);
    world.plan_until_idle();
    assert_eq!(active_ids(&world, &id), before);
    assert!(should_run(&world, &task));
}

#[test]
fn a_task_that_ended_in_a_reboot_is_replaced_without_a_restart_delay() {
    let mut world = swarm(2);
    let (id, task) = run_on(&mut world, "n2", pinned("web"));
    go_down(&mut world, "n2");
    world.set_node_state("n2", NodeState::Ready);
    world.plan_until_idle();
    world.report_task_state(&task, TaskState::Failed);
    world.run_until_idle();
    assert_eq!(world.running_tasks(&id).len(), 1);
}

#[test]
fn a_stranded_task_stays_in_the_mesh_and_in_dns_and_is_probed() {
    let mut world = swarm(2);
    let network = NetworkSpec { name: "back".into(), driver: "overlay".into(), ..NetworkSpec::default() };
    let (network, writes) = edit::create_network(&world.store, network, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let on_network = |mut spec: ServiceSpec| {
        spec.task.networks = vec![NetworkAttachmentConfig { target: network.0.clone(), ..Default::default() }];
        spec
    };
    run_on(&mut world, "n1", on_network(constrained_to_node(replicated_spec("client", 1), "n1")));
    let mut spec = on_network(pinned("db"));
    spec.endpoint.ports = vec![PortConfig { published_port: 8081, target_port: 80, ..PortConfig::default() }];
    let (id, _) = run_on(&mut world, "n2", spec);
    let seen_by_n1 = |world: &TestCluster| derive_assignments(&world.store, &"n1".into()).network;
    let before = seen_by_n1(&world);
    assert_eq!(before.ingress[0].backends.len(), 1);

    world.set_node_state("n2", NodeState::Down);
    assert_eq!(seen_by_n1(&world), before, "before the planners have run");
    world.plan_until_idle();
    assert_eq!(seen_by_n1(&world), before);

    world.scale_service(&id, 0);
    assert_eq!(seen_by_n1(&world).ingress[0].backends, []);
}

#[test]
fn a_task_is_given_up_with_its_volume() {
    let mut world = swarm(2);
    world.create_volumes("n2", &["data"]);
    let (_, task) = run_on(&mut world, "n2", spec_with_volumes("db", 1, &["data"]));
    go_down(&mut world, "n2");
    assert!(should_run(&world, &task));
    world.abandon_volume("data").unwrap();
    world.plan_until_idle();
    assert!(!should_run(&world, &task));
}

#[test]
fn no_task_is_kept_on_a_machine_that_cannot_be_probed() {
    let events: [fn(&mut TestCluster); 3] = [
        |world| {
            let left = edit::set_node_state(&world.store, &"n2".into(), NodeState::Down, NODE_LEFT_MESSAGE);
            world.apply_writes(left.unwrap()).unwrap();
        },
        |world| set_address(world, "n3", "192.0.2.2"),
        |world| world.change_node_description("n3", |node| node.engine_version = "0.3.0".into()),
    ];
    for (case, event) in events.into_iter().enumerate() {
        let mut world = swarm(3);
        let (_, task) = run_on(&mut world, "n2", pinned("web"));
        go_down(&mut world, "n2");
        event(&mut world);
        world.plan_until_idle();
        assert!(!should_run(&world, &task), "case {case}");
    }
}

#[test]
fn a_returning_task_of_a_job_is_kept_and_the_next_slot_waits_unless_it_has_a_node() {
    for nodes in [1, 2] {
        let mut world = swarm(nodes);
        let mut spec = replicated_spec("job", 1);
        spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 3 };
        spec.task.restart.condition = RestartCondition::None;
        let (id, task) = run_on(&mut world, "n1", spec);
        go_down(&mut world, "n1");
        come_back(&mut world, "n1");
        assert_eq!((active_ids(&world, &id).len(), should_run(&world, &task)), (nodes, true));
    }
}
