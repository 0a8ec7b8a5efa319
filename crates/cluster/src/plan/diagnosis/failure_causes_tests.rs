//! Tests the causes that `why` adds to the planners' reports.

use crate::edit;
use crate::plan::{diagnose_service, most_recent_failures_of_a_replica};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::ServiceId;
use skep_model::node::{Availability, NodeState};
use skep_model::service::{FailureAction, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_model::task::{Task, TaskContainerStatus, TaskState, TaskStatus};

fn causes(world: &TestCluster, id: &ServiceId) -> Vec<String> {
    diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now).causes
}

fn end(world: &mut TestCluster, task: &Task, state: TaskState, err: &str, exit_code: Option<i32>) {
    let container = exit_code.map(|exit_code| TaskContainerStatus { exit_code, ..TaskContainerStatus::default() });
    let status = TaskStatus { state, timestamp: world.now, err: err.into(), container, ..TaskStatus::default() };
    let writes = edit::record_task_statuses(&world.store, &task.node_id, &[(task.id.0.clone(), status)]).unwrap();
    world.apply_writes(writes).unwrap();
}

fn lacking(world: &mut TestCluster, name: &str, change: impl FnOnce(&mut ServiceSpec)) -> Vec<String> {
    let mut wanted = replicated_spec(name, 1);
    change(&mut wanted);
    let id = world.create_service(wanted);
    world.plan_until_idle();
    causes(world, &id)
}

#[test]
fn a_task_that_crashes_again_and_again_is_counted() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("crash", 1));
    for _ in 0..3 {
        world.run_until_idle();
        let task = world.running_tasks(&id)[0].clone();
        end(&mut world, &task, TaskState::Failed, "task: non-zero exit (3)", Some(3));
        world.plan_until_idle();
        world.advance_clock(10);
    }
    let expect =
        "crash loop: crash.1 ended 3 times in the last 30 s, last on n1 with exit code 3 (skep service logs crash)";
    let service = world.store.service(id.as_str()).unwrap();
    assert_eq!(most_recent_failures_of_a_replica(service, &world.service_tasks(&id), world.now), 3);
    assert_eq!(causes(&world, &id), [expect]);
    world.run_until_idle();
    assert_eq!(causes(&world, &id), [expect], "it runs, but has not for long");
    world.advance_clock(600);
    assert_eq!(causes(&world, &id), [""; 0]);
    world.update_service(&id, |spec| spec.task.force_update = 1);
    world.run_until_idle();
    assert_eq!(causes(&world, &id), [""; 0], "what another spec failed at says nothing of this one");
}

#[test]
fn a_rollback_names_the_task_that_caused_it() {
    let mut world = TestCluster::with_nodes(1);
    let id = world.create_service(replicated_spec("web", 1));
    world.run_until_idle();
    let order = UpdateOrder::StartFirst;
    world.update_service(&id, |spec| {
        spec.task.container.image = "v2".into();
        spec.update = Some(UpdateConfig { failure_action: FailureAction::Rollback, order, ..UpdateConfig::default() });
    });
    world.plan_until_idle();
    let new = world.service_tasks(&id).into_iter().find(|task| task.spec.container.image == "v2").unwrap();
    end(&mut world, &new, TaskState::Failed, "task: non-zero exit (137): out of memory", Some(137));
    world.run_until_idle();
    world.advance_clock(10);
    world.run_until_idle();
    let expect = "the last update was rolled back: web.1 ended 10 s ago on n1, with exit code 137 (out of memory)";
    assert_eq!(causes(&world, &id), [expect]);
}

#[test]
fn an_update_must_listen_only_if_the_previous_version_did() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        for (problem, must_listen) in [("", true), ("nothing listens on 3000; the task listens on 8000", false)] {
            let mut world = TestCluster::with_current_version_nodes(1);
            let mut spec = replicated_spec("web", 1);
            spec.labels.insert("skep.https".into(), "a.test:3000".into());
            let id = world.create_service(spec);
            world.run_until_idle();
            let old = world.running_tasks(&id)[0].clone();
            assert!(!old.must_listen, "a new service replaces nothing");
            end(&mut world, &old, TaskState::Running, problem, Some(0));
            let expect = (!must_listen).then(|| format!("web.1 runs, but {problem}"));
            assert_eq!(causes(&world, &id), Vec::from_iter(expect));
            world.update_service(&id, |spec| {
                spec.task.container.image = "v2".into();
                spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() });
            });
            world.plan_until_idle();
            let new = world.service_tasks(&id).into_iter().find(|task| task.id != old.id).unwrap();
            assert_eq!(new.must_listen, must_listen, "{order:?}, {problem:?}");
        }
    }
}

#[test]
fn an_image_that_nodes_cannot_get_is_named_with_the_reason() {
    let mut world = TestCluster::with_nodes(2);
    let id = world.create_service(replicated_spec("miss", 2));
    world.plan_until_idle();
    let tasks = world.service_tasks(&id);
    end(&mut world, &tasks[0], TaskState::Rejected, "No such image: x:1: not found in the registry", None);
    let node = tasks[0].node_id.clone();
    assert_eq!(causes(&world, &id), [format!("{node} cannot get the image x:1: not found in the registry")]);
    end(&mut world, &tasks[1], TaskState::Rejected, "No such image: x:1: not found in the registry", None);
    assert_eq!(causes(&world, &id), ["no node can get the image x:1: not found in the registry"]);
}

#[test]
fn what_nodes_lack_is_named() {
    let mut world = TestCluster::with_nodes(3);
    let constraint =
        |text: &'static str| move |spec: &mut ServiceSpec| spec.task.placement.constraints.push(text.into());
    let unknown = lacking(&mut world, "a", constraint("node.labels.disk == ssd"));
    assert_eq!(unknown, ["no node has the label disk (constraint node.labels.disk==ssd)"]);

    let node = world.store.node("n1").unwrap().clone();
    let mut labelled = node.spec.clone();
    labelled.labels.insert("disk".into(), "hdd".into());
    let writes = edit::update_node(&world.store, &node.id, node.meta.version, labelled).unwrap();
    world.apply_writes(writes).unwrap();
    let other = lacking(&mut world, "b", constraint("node.labels.disk == ssd"));
    assert_eq!(other, ["constraint node.labels.disk==ssd is not met by n1 (hdd), n2 (none), n3 (none)"]);

    lacking(&mut world, "takes", |spec| spec.task.resources.reserve_memory_bytes = 1 << 30);
    let memory = lacking(&mut world, "c", |spec| spec.task.resources.reserve_memory_bytes = 900 << 30);
    assert_eq!(memory.len(), 1);
    assert!(memory[0].starts_with("needs 900 GiB of memory; the most that is free is 4 GiB, on n"), "{memory:?}");
    let processors = lacking(&mut world, "d", |spec| spec.task.resources.reserve_nano_cpus = 2_500_000_000);
    assert!(processors[0].starts_with("needs 2.5 CPUs; the most that is free is 2, on n"), "{processors:?}");

    world.set_availability("n1", Availability::Drain);
    world.set_node_state("n2", NodeState::Down);
    let away = lacking(&mut world, "e", constraint("node.hostname == n1"));
    assert_eq!(away, ["constraint node.hostname==n1 is not met by n3", "n1 is drained, n2 is down"]);
}

#[test]
fn a_global_service_without_a_node_says_what_they_lack() {
    let mut world = TestCluster::with_nodes(2);
    let reported = lacking(&mut world, "each", |spec| {
        spec.mode = ServiceMode::Global;
        spec.task.placement.constraints.push("node.labels.gpu==yes".into());
    });
    assert_eq!(reported, ["no node has the label gpu (constraint node.labels.gpu==yes)"]);
}

#[test]
fn the_node_of_a_stranded_task_is_not_said_to_be_back_when_it_was_removed() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(crate::volume_test_helpers::constrained_to_node(replicated_spec("web", 1), "n2"));
    world.run_until_idle();
    world.set_node_state("n2", NodeState::Down);
    world.run_until_idle();
    world.apply_writes(edit::remove_node(&world.store, &"n2".into(), true).unwrap()).unwrap();
    let tasks = diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now).tasks;
    let reasons = Vec::from_iter(tasks.iter().filter(|task| task.node == "n2").map(|task| task.reason.as_str()));
    assert_eq!(reasons, ["its node was removed: it may still run if that machine is on"]);
}
