use super::*;
use crate::store_command::ObjectKind;
use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::ServiceId;
use skep_model::service::ServiceMode;
use std::sync::Arc;

fn running_world() -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_nodes(3);
    let id = world.create_service(replicated_spec("web", 3));
    world.run_until_idle();
    (world, id)
}

fn put_task(world: &mut TestCluster, change: impl FnOnce(&mut Task)) -> Result<ApplyOutcome, CommandRejection> {
    let mut task = (**world.store.tasks().next().unwrap()).clone();
    change(&mut task);
    world.apply_writes(vec![Write::put(Object::Task(Arc::new(task)))])
}

fn refused(result: Result<ApplyOutcome, CommandRejection>, text: &str) {
    let error = result.expect_err(text).to_string();
    assert!(error.contains(text), "{error}");
}

#[test]
fn snapshots_restore_the_same_store() {
    let (world, _) = running_world();
    let copy = Store::from_bytes(&world.store.to_bytes()).unwrap();
    assert_eq!(copy, world.store);
    assert_eq!(copy.snapshot_sha256(), world.store.snapshot_sha256());
    assert!(Store::from_bytes(b"nonsense").is_err());
}

#[test]
fn a_duplicate_command_succeeds_without_being_applied_again() {
    let (mut world, id) = running_world();
    let service = world.store.service(id.as_str()).unwrap().clone();
    let write = Write::put(Object::Service(Arc::new((*service).clone())));
    let command =
        Command { id: "x".into(), at: world.now, writes: vec![write], independent: false, unknown: Default::default() };
    let index = world.store.applied_index();
    assert_eq!(world.store.apply(index + 1, &command).unwrap().changed.len(), 1);
    let before = world.store.service(id.as_str()).unwrap().meta.version;
    assert!(world.store.apply(index + 2, &command).unwrap().duplicate);
    assert_eq!(world.store.service(id.as_str()).unwrap().meta.version, before);
    let stale = Command { id: "y".into(), ..command };
    let refused = world.store.apply(index + 3, &stale).unwrap_err();
    assert_eq!(refused.to_string(), "update out of sequence");
    assert_eq!(world.store.apply(index + 4, &stale), Err(refused));
}

#[test]
fn a_dependent_command_changes_all_or_nothing() {
    let (mut world, id) = running_world();
    let mut service = (**world.store.service(id.as_str()).unwrap()).clone();
    service.spec.labels.insert("a".into(), "b".into());
    let good = Write::put(Object::Service(Arc::new(service)));
    let bad = Write::Remove { key: ObjectKey::new(ObjectKind::Node, "nobody"), expected: 1 };
    let before = world.store.clone();
    assert!(world.apply_writes(vec![good.clone(), bad.clone()]).is_err());
    assert_eq!(world.store.service(id.as_str()), before.service(id.as_str()));
    let command = Command {
        id: "i".into(),
        at: world.now,
        writes: vec![bad, good],
        independent: true,
        unknown: Default::default(),
    };
    let applied = world.store.apply(world.store.applied_index() + 1, &command).unwrap();
    assert_eq!((applied.changed.len(), applied.dropped.len()), (1, 1));
}

#[test]
fn a_task_never_goes_back_or_becomes_another() {
    let (mut world, _) = running_world();
    refused(put_task(&mut world, |task| task.node_id = "n9".into()), "must not change its node");
    refused(put_task(&mut world, |task| Arc::make_mut(&mut task.spec).force_update = 7), "must not change its spec");
    refused(put_task(&mut world, |task| task.status.state = TaskState::Ready), "go back in state");
    refused(put_task(&mut world, |task| task.desired_state = TaskState::Ready), "go back in desired state");
}

#[test]
fn a_task_that_may_run_cannot_be_forgotten() {
    let (mut world, _) = running_world();
    let task = world.store.tasks().next().unwrap().clone();
    let key = ObjectKey::new(ObjectKind::Task, task.id.as_str());
    let write = Write::Remove { key, expected: task.meta.version };
    refused(world.apply_writes(vec![write]), "may still run");
}

#[test]
fn an_address_has_one_holder_until_it_is_down() {
    let (mut world, _) = running_world();
    let mesh = world.store.ingress_network().unwrap().id.clone();
    let taken = world.store.node("n1").unwrap().attachments[&mesh];
    let attachment =
        skep_model::task::TaskNetworkAttachment { network: mesh, addresses: vec![taken], ..Default::default() };
    refused(put_task(&mut world, |task| task.attachments.push(attachment)), "is held by node n1");
}

#[test]
fn names_ports_and_identifiers_are_unique() {
    let (mut world, id) = running_world();
    let mut twin = (**world.store.service(id.as_str()).unwrap()).clone();
    twin.id = "twin".into();
    let write = Write::Put { object: Object::Service(Arc::new(twin)), expected: 0 };
    refused(world.apply_writes(vec![write]), "service web already exists");
    let mut mesh = (**world.store.ingress_network().unwrap()).clone();
    mesh.id = "other".into();
    mesh.spec.name = "other".into();
    refused(
        world.apply_writes(vec![Write::Put { object: Object::Network(mesh.into()), expected: 0 }]),
        "VNI 4096 is taken",
    );
}

#[test]
fn indices_follow_every_change() {
    let (mut world, id) = running_world();
    assert_eq!(world.store.tasks_of_service(id.as_str()).count(), 3);
    assert_eq!(world.store.tasks_of_node("n1").count(), 1);
    assert!(world.store.service_by_name("web").is_some());
    world.remove_service(&id);
    assert!(world.store.service_by_name("web").is_none(), "the name is free while tasks stop");
    world.run_until_idle();
    assert_eq!(world.store.task_count(), 0);
    assert_eq!(world.store.tasks_of_node("n1").count(), 0);
    assert_eq!(world.store, Store::from_bytes(&world.store.to_bytes()).unwrap(), "no stale index is left");
}

#[test]
fn a_new_password_reaches_new_tasks_and_leaves_the_others_in_peace() {
    let mut world = TestCluster::with_nodes(1);
    let mut web = replicated_spec("web", 1);
    web.task.container.pull_auth.password = "old".into();
    let id = world.create_service(web);
    world.run_until_idle();
    world.update_service(&id, |spec| {
        spec.task.container.pull_auth.password = "new".into();
        spec.mode = ServiceMode::Replicated { replicas: 2 };
    });
    world.run_until_idle();
    // A manager that restarts reads them from a snapshot.
    for store in [Store::from_bytes(&world.store.to_bytes()).unwrap(), world.store] {
        let mut passwords: Vec<_> =
            store.tasks().map(|task| (task.slot, task.spec.container.pull_auth.password.clone())).collect();
        passwords.sort();
        assert_eq!(passwords, [(1, "old".to_owned()), (2, "new".to_owned())]);
    }
}
