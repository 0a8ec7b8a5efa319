//! Tests that no task starts on a volume while a stopping task still writes to it.

use crate::command::{Object, Write};
use crate::testing::TestCluster;
use crate::testing_volumes::{cluster_with_database, with_label, with_volumes};
use crate::volumes::{overlap_risk, writer_warnings};
use skep_model::id::ServiceId;
use skep_model::node::NodeState;
use skep_model::service::{Service, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_model::task::TaskState;

fn start_first(mut spec: ServiceSpec) -> ServiceSpec {
    spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    spec
}

/// Lets nodes do everything but stop a task, for ten minutes. Returns the number of containers that run then.
fn writers_while_none_stops(world: &mut TestCluster) -> usize {
    for _ in 0..10 {
        world.settle();
        for (task, state) in world.steps().into_iter().filter(|(_, state)| *state != TaskState::Shutdown) {
            world.report(&task, state);
        }
        world.pass(60);
    }
    world.store.tasks().filter(|task| task.status.state == TaskState::Running).count()
}

fn writers_in_an_update(world: &mut TestCluster, id: &ServiceId) -> usize {
    world.work_with_volumes();
    world.update(id, |spec| spec.task.force_update += 1);
    let writers = writers_while_none_stops(world);
    let version = world.store.service(id.as_str()).unwrap().spec_version;
    world.work_with_volumes();
    assert!(matches!(&world.running(id)[..], [task] if task.spec_version == version));
    writers
}

#[test]
fn an_update_has_one_writer_unless_the_volume_is_shared_or_read_only() {
    let db = || start_first(with_volumes("db", 1, &["data"]));
    let mut read_only = db();
    read_only.task.container.mounts[0].readonly = true;
    let cases = [
        (with_volumes("db", 1, &["data"]), 1),
        (db(), 1),
        (ServiceSpec { mode: ServiceMode::Global, ..db() }, 1),
        (with_label(db(), "skep.volumes", "anywhere"), 1),
        (with_label(db(), "skep.volumes", "shared"), 2),
        (read_only, 2),
    ];
    for (number, (spec, writers)) in cases.into_iter().enumerate() {
        let mut world = TestCluster::current(1);
        let is_reported = !writer_warnings(&world.store, &spec, None).is_empty();
        assert_eq!(is_reported, spec.update.is_some() && writers == 1, "case {number}");
        let id = world.create(spec);
        assert_eq!(writers_in_an_update(&mut world, &id), writers, "case {number}");
    }
}

#[test]
fn a_service_under_a_new_name_waits_for_the_removed_one() {
    let specs = [
        with_volumes("postgres", 1, &["data"]),
        with_label(with_volumes("postgres", 1, &["data"]), "skep.volumes", "anywhere"),
        ServiceSpec { mode: ServiceMode::Global, ..with_volumes("postgres", 1, &["data"]) },
    ];
    for spec in specs {
        let mut world = TestCluster::current(1);
        let old = world.create(with_volumes("db", 1, &["data"]));
        world.work_with_volumes();
        world.remove(&old);
        let new = world.create(spec);
        assert_eq!(writers_while_none_stops(&mut world), 1);
        assert!(world.tasks(&new)[0].status.err.contains("has not stopped writing to volume data"));
        assert_eq!(world.places(&new), ["n1"]);
    }
}

#[test]
fn a_node_that_comes_back_stops_its_task_before_it_gets_the_next() {
    let (mut world, id) = cluster_with_database();
    world.lose_node("n2");
    world.node_state("n2", NodeState::Ready);
    assert_eq!(writers_while_none_stops(&mut world), 1);
    assert_eq!(world.places(&id), ["n2"]);
}

#[test]
fn scaling_up_warns_once_of_replicas_that_may_share_a_volume() {
    let (mut world, id) = cluster_with_database();
    let warns = |world: &TestCluster, spec: &ServiceSpec| {
        !writer_warnings(&world.store, spec, world.store.service(id.as_str()).map(|service| &**service)).is_empty()
    };
    assert!(warns(&world, &with_volumes("db", 2, &["data"])));
    assert!(!warns(&world, &with_volumes("db", 2, &["data-{{.Task.Slot}}"])));
    world.scale(&id, 2);
    assert!(!warns(&world, &with_volumes("db", 3, &["data"])));
}

#[test]
fn different_services_may_use_one_volume_at_once() {
    let (mut world, _) = cluster_with_database();
    let other = world.create(with_volumes("exporter", 1, &["data"]));
    assert_eq!(world.places(&other), ["n2"]);
}

#[test]
fn an_older_service_keeps_its_order_with_a_warning_until_the_label_is_set() {
    for (label, writers) in [("", 2), ("shared", 2), ("exclusive", 1)] {
        let mut world = TestCluster::current(1);
        let id = world.create(start_first(with_volumes("db", 1, &["data"])));
        let older = Service { has_single_writer: false, ..Service::clone(world.store.service(id.as_str()).unwrap()) };
        world.apply(vec![Write::put(Object::Service(older.into()))]).unwrap();
        world.update(&id, |spec| *spec = with_label(spec.clone(), "skep.volumes", label));
        assert_eq!(writers_in_an_update(&mut world, &id), writers, "{label}");
        let service = world.store.service(id.as_str()).unwrap();
        assert_eq!(overlap_risk(service).is_some(), label.is_empty());
        assert_eq!(writer_warnings(&world.store, &service.spec, Some(service)).len(), usize::from(label.is_empty()));
    }
}
