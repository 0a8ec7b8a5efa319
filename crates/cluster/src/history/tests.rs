use super::*;
use crate::releases::{NewRelease, create_release, releases_of, remove_release};
use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use crate::volume_test_helpers::spec_with_label;
use skep_model::id::ServiceId;
use skep_model::node::NodeState;
use skep_model::release::ConfidentialJson;
use skep_model::stack::Stack;
use skep_model::task::{TaskState, TaskStatus};

fn start(world: &mut TestCluster, stack: &str, key: &str) -> ServiceId {
    let id = world.create_service(spec_with_label(replicated_spec(&format!("{stack}_{key}"), 1), STACK_LABEL, stack));
    world.run_until_idle();
    world.advance_clock(1);
    id
}

/// Returns what a recorder would keep of `change`, as `STACK: MESSAGE`.
fn events_of(world: &mut TestCluster, change: impl FnOnce(&mut TestCluster)) -> Vec<String> {
    let before = world.store.clone();
    change(world);
    let mut events = find_events(&world.store, Some(&before));
    events.sort_by_key(|(_, event)| event.at);
    let mut keys = BTreeSet::new();
    events.retain(|(stack, event)| keys.insert((stack.clone(), event.key.clone())));
    events.into_iter().map(|(stack, event)| format!("{stack}: {}", event.message)).collect()
}

#[test]
fn a_crash_loop_does_not_flood_the_timeline() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = start(&mut world, "shop", "web");
    let events = events_of(&mut world, |world| {
        for _ in 0..4 {
            world.report_task_state(&world.running_tasks(&id)[0].clone(), TaskState::Failed);
            world.run_until_idle();
            world.advance_clock(10);
            world.run_until_idle();
        }
    });
    let crash = "shop_web.1 ended on host-n1 with exit code 0".replace("host-n1", &host(&world, "n1"));
    assert_eq!(events, [format!("shop: {crash}"), format!("shop: {crash}"), format!("shop: crash loop: {crash}")]);
}

#[test]
fn a_crash_that_is_reported_late_has_the_time_of_its_node() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = start(&mut world, "shop", "web");
    let (task, crashed_at) = (world.running_tasks(&id)[0].clone(), world.now);
    let status = TaskStatus { state: TaskState::Failed, timestamp: crashed_at, ..task.status.clone() };
    world.advance_clock(30);
    let before = world.store.clone();
    let writes = crate::edit::record_task_statuses(&before, &task.node_id, &[(task.id.0.clone(), status)]).unwrap();
    world.apply_writes(writes).unwrap();
    assert_eq!(Vec::from_iter(find_events(&world.store, Some(&before)).iter().map(|(_, it)| it.at)), [crashed_at]);
}

fn host(world: &TestCluster, node: &str) -> String {
    crate::node_status::node_display_name(world.store.node(node).unwrap()).to_owned()
}

#[test]
fn a_reboot_concerns_only_the_stacks_that_ran_on_the_node() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = start(&mut world, "shop", "web");
    start(&mut world, "blog", "web");
    let node = world.running_tasks(&id)[0].node_id.to_string();
    let name = host(&world, &node);
    let down = events_of(&mut world, |world| world.set_node_state(&node, NodeState::Down));
    assert_eq!(down, [format!("shop: node {name} went down: it sends no heartbeats")]);
    world.advance_clock(60);
    let now = world.now;
    let back = events_of(&mut world, |world| {
        world.change_node_description(&node, |description| description.booted_at = now);
        world.set_node_state(&node, NodeState::Ready);
    });
    assert_eq!(
        back,
        ["started again after a reboot", "is ready again"].map(|what| format!("shop: node {name} {what}"))
    );
}

#[test]
fn a_removed_service_keeps_its_history_as_long_as_its_stack() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let stack = Stack { id: "shop".into(), ..Stack::default() };
    world.apply_writes(vec![Write::put(Object::Stack(stack.into()))]).unwrap();
    let [web, added] = ["web", "added"].map(|key| start(&mut world, "shop", key));
    world.remove_service(&added);
    world.run_until_idle();
    assert_eq!(history_owners(&world.store).services, [web.to_string(), added.to_string()].into());
    world.remove_service(&web);
    world.run_until_idle();
    assert_eq!(history_owners(&world.store), HistoryOwners::default());
    assert_eq!(stack_created_at(&world.store, "shop"), None);
    let again = start(&mut world, "shop", "web");
    assert_eq!(history_owners(&world.store).services, [again.to_string()].into());
}

#[test]
fn a_stack_keeps_its_history_without_services_until_its_releases_are_removed() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let variables = [("KEPT".to_owned(), Default::default())].into();
    let stack = Stack { id: "shop".into(), variables, ..Stack::default() };
    world.apply_writes(vec![Write::put(Object::Stack(stack.into()))]).unwrap();
    let new = NewRelease { stack: "shop".into(), content: ConfidentialJson("{}".into()), ..NewRelease::default() };
    let (_, writes) = create_release(&world.store, new, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let web = start(&mut world, "shop", "web");
    world.remove_service(&web);
    world.run_until_idle();
    assert_eq!(history_owners(&world.store).services, [web.to_string()].into());
    assert!(stack_created_at(&world.store, "shop").is_some());
    let writes = remove_release(&world.store, &releases_of(&world.store, "shop")[0]);
    world.apply_writes(writes).unwrap();
    assert_eq!(history_owners(&world.store), HistoryOwners::default());
    assert!(former_services(&world.store, "shop").is_empty());
}
