//! Tests that no task starts on a volume while a stopping task still writes to it.

use crate::store_command::{Object, Write};
use crate::testing::TestCluster;
use crate::volume_test_helpers::{cluster_with_database, spec_with_label, spec_with_volumes};
use crate::volumes::{concurrent_write_risk_warning, concurrent_writer_warnings};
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
        world.plan_until_idle();
        for (task, state) in world.next_task_states().into_iter().filter(|(_, state)| *state != TaskState::Shutdown) {
            world.report_task_state(&task, state);
        }
        world.advance_clock(60);
    }
    world.store.tasks().filter(|task| task.status.state == TaskState::Running).count()
}

fn writers_in_an_update(world: &mut TestCluster, id: &ServiceId) -> usize {
    world.run_with_volumes_until_idle();
    world.update_service(id, |spec| spec.task.force_update += 1);
    let writers = writers_while_none_stops(world);
    let version = world.store.service(id.as_str()).unwrap().spec_version;
    world.run_with_volumes_until_idle();
    assert!(matches!(&world.running_tasks(id)[..], [task] if task.spec_version == version));
    writers
}

#[test]
fn an_update_has_one_writer_unless_the_volume_is_shared_or_read_only() {
    let db = || start_first(spec_with_volumes("db", 1, &["data"]));
    let mut read_only = db();
    read_only.task.container.mounts[0].readonly = true;
    let cases = [
        (spec_with_volumes("db", 1, &["data"]), 1),
        (db(), 1),
        (ServiceSpec { mode: ServiceMode::Global, ..db() }, 1),
        (spec_with_label(db(), "skep.volumes", "anywhere"), 1),
        (spec_with_label(db(), "skep.volumes", "shared"), 2),
        (read_only, 2),
    ];
    for (number, (spec, writers)) in cases.into_iter().enumerate() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let is_reported = !concurrent_writer_warnings(&world.store, &spec, None).is_empty();
        assert_eq!(is_reported, spec.update.is_some() && writers == 1, "case {number}");
        let id = world.create_service(spec);
        assert_eq!(writers_in_an_update(&mut world, &id), writers, "case {number}");
    }
}

#[test]
fn a_service_under_a_new_name_waits_for_the_removed_one() {
    let specs = [
        spec_with_volumes("postgres", 1, &["data"]),
        spec_with_label(spec_with_volumes("postgres", 1, &["data"]), "skep.volumes", "anywhere"),
        ServiceSpec { mode: ServiceMode::Global, ..spec_with_volumes("postgres", 1, &["data"]) },
    ];
    for spec in specs {
        let mut world = TestCluster::with_current_version_nodes(1);
        let old = world.create_service(spec_with_volumes("db", 1, &["data"]));
        world.run_with_volumes_until_idle();
        world.remove_service(&old);
        let new = world.create_service(spec);
        assert_eq!(writers_while_none_stops(&mut world), 1);
        assert!(world.service_tasks(&new)[0].status.err.contains("has not stopped writing to volume data"));
        assert_eq!(world.run_and_get_slot_nodes(&new), ["n1"]);
    }
}

#[test]
fn a_node_that_comes_back_stops_its_task_before_it_gets_the_next() {
    let (mut world, id) = cluster_with_database();
    world.simulate_node_outage("n2");
    world.set_node_state("n2", NodeState::Ready);
    assert_eq!(writers_while_none_stops(&mut world), 1);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn scaling_up_warns_once_of_replicas_that_may_share_a_volume() {
    let (mut world, id) = cluster_with_database();
    let warns = |world: &TestCluster, spec: &ServiceSpec| {
        !concurrent_writer_warnings(&world.store, spec, world.store.service(id.as_str()).map(|service| &**service))
            .is_empty()
    };
    assert!(warns(&world, &spec_with_volumes("db", 2, &["data"])));
    assert!(!warns(&world, &spec_with_volumes("db", 2, &["data-{{.Task.Slot}}"])));
    world.scale_service(&id, 2);
    assert!(!warns(&world, &spec_with_volumes("db", 3, &["data"])));
}

#[test]
fn different_services_may_use_one_volume_at_once() {
    let (mut world, _) = cluster_with_database();
    let other = world.create_service(spec_with_volumes("exporter", 1, &["data"]));
    assert_eq!(world.run_and_get_slot_nodes(&other), ["n2"]);
}

#[test]
fn an_older_service_keeps_its_order_with_a_warning_until_the_label_is_set() {
    for (label, writers) in [("", 2), ("shared", 2), ("exclusive", 1)] {
        let mut world = TestCluster::with_current_version_nodes(1);
        let id = world.create_service(start_first(spec_with_volumes("db", 1, &["data"])));
        let older = Service { has_single_writer: false, ..Service::clone(world.store.service(id.as_str()).unwrap()) };
        world.apply_writes(vec![Write::put(Object::Service(older.into()))]).unwrap();
        world.update_service(&id, |spec| *spec = spec_with_label(spec.clone(), "skep.volumes", label));
        assert_eq!(writers_in_an_update(&mut world, &id), writers, "{label}");
        let service = world.store.service(id.as_str()).unwrap();
        assert_eq!(concurrent_write_risk_warning(service).is_some(), label.is_empty());
        assert_eq!(
            concurrent_writer_warnings(&world.store, &service.spec, Some(service)).len(),
            usize::from(label.is_empty())
        );
    }
}
