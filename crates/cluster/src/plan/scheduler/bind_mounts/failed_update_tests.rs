//! Where a service with bind mounts runs after an update that has failed. Its data is on n2.

use super::tests::{app, cluster_with};
use crate::edit;
use crate::plan::{diagnose_service, run_planners};
use crate::store_command::{ObjectKey, ObjectKind};
use crate::testing::TestCluster;
use skep_model::bind_mounts::BIND_MOUNTS_LABEL;
use skep_model::id::ServiceId;
use skep_model::node::Availability;
use skep_model::project_paths::{PathKind, path_label};
use skep_model::service::{FailureAction, ServiceSpec, UpdateConfig};
use skep_model::task::TaskState;
use std::collections::BTreeSet;

const DIRECTORY: &str = "/srv/data";

/// Like a service of `skep deploy`, whose node creates a missing directory.
fn database() -> ServiceSpec {
    let mut spec = app("db", &[DIRECTORY]);
    spec.task.container.labels.insert(path_label(DIRECTORY), PathKind::Host.name().into());
    spec
}

fn move_to_n3(spec: &mut ServiceSpec) {
    spec.task.placement.constraints = vec!["node.hostname==n3".into()];
}

fn free(spec: &mut ServiceSpec) {
    spec.labels.insert(BIND_MOUNTS_LABEL.into(), "anywhere".into());
}

fn wait(world: &mut TestCluster, seconds: u64) {
    world.run_with_volumes_until_idle();
    world.advance_clock(seconds);
    world.run_with_volumes_until_idle();
}

/// Makes an update whose first task fails.
fn fail_update(world: &mut TestCluster, id: &ServiceId, on_failure: FailureAction, change: fn(&mut ServiceSpec)) {
    world.update_service(id, |spec| {
        change(spec);
        spec.task.force_update += 1;
        spec.update = Some(UpdateConfig { failure_action: on_failure, ..UpdateConfig::default() });
    });
    world.run_with_volumes_until_idle();
    let task = world.running_tasks(id).pop().unwrap();
    world.report_task_state(&task, TaskState::Failed);
    wait(world, 10);
}

fn roll_back(world: &mut TestCluster, id: &ServiceId) {
    let version = world.store.service(id.as_str()).unwrap().meta.version;
    let writes = edit::update_service(&world.store, id, version, ServiceSpec::default(), true, world.now);
    world.apply_writes(writes.unwrap()).unwrap();
}

fn deploy_original(world: &mut TestCluster, id: &ServiceId) {
    world.update_service(id, |spec| *spec = database());
}

#[test]
fn an_automatic_rollback_returns_a_service_that_had_no_constraint() {
    let changes: [fn(&mut ServiceSpec); 3] = [move_to_n3, free, |spec| {
        move_to_n3(spec);
        free(spec);
    }];
    for change in changes {
        let (mut world, id) = cluster_with(database());
        fail_update(&mut world, &id, FailureAction::Rollback, change);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
        deploy_original(&mut world, &id);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    }
}

#[test]
fn a_paused_update_is_undone_by_a_rollback_or_by_the_original_spec() {
    for change in [move_to_n3, free] {
        for undo in [roll_back, deploy_original] {
            let (mut world, id) = cluster_with(database());
            fail_update(&mut world, &id, FailureAction::Pause, change);
            undo(&mut world, &id);
            assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
        }
    }
}

#[test]
fn the_way_back_outlasts_a_second_failed_attempt() {
    let (mut world, id) = cluster_with(database());
    for _ in 0..2 {
        fail_update(&mut world, &id, FailureAction::Pause, move_to_n3);
    }
    deploy_original(&mut world, &id);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
}

#[test]
fn the_way_back_outlasts_an_update_that_changes_no_task() {
    for undo in [roll_back, deploy_original] {
        let (mut world, id) = cluster_with(database());
        fail_update(&mut world, &id, FailureAction::Pause, move_to_n3);
        world.update_service(&id, |spec| drop(spec.labels.insert("team".into(), "shop".into())));
        wait(&mut world, 2);
        undo(&mut world, &id);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    }
}

#[test]
fn an_update_creates_a_new_directory_but_not_an_earlier_one() {
    let (mut world, id) = cluster_with(database());
    for (source, may_create) in [("/srv/new", true), (DIRECTORY, false)] {
        world.update_service(&id, |spec| spec.task.container.mounts[0].source = source.into());
        wait(&mut world, 60);
        let labels = world.running_tasks(&id)[0].spec.container.labels.clone();
        assert_eq!(labels.contains_key(&path_label(DIRECTORY)), may_create, "{source}");
    }
}

#[test]
fn a_service_that_has_never_left_gets_no_constraint() {
    let (mut world, id) = cluster_with(database());
    world.update_service(&id, |spec| spec.task.placement.constraints = vec!["node.hostname==typo".into()]);
    world.run_with_volumes_until_idle();
    deploy_original(&mut world, &id);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert_eq!(world.store.service(id.as_str()).unwrap().spec.task.placement.constraints, [""; 0]);
}

#[test]
fn a_task_that_has_recovered_from_a_paused_move_keeps_its_newer_data() {
    for undo in [roll_back, deploy_original] {
        let (mut world, id) = cluster_with(database());
        fail_update(&mut world, &id, FailureAction::Pause, move_to_n3);
        wait(&mut world, 10);
        undo(&mut world, &id);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
    }
}

#[test]
fn an_update_that_repairs_a_failed_move_completes_it() {
    for undo in [roll_back, deploy_original] {
        let (mut world, id) = cluster_with(database());
        fail_update(&mut world, &id, FailureAction::Pause, move_to_n3);
        world.update_service(&id, |spec| spec.task.container.image = "repaired".into());
        wait(&mut world, 10);
        undo(&mut world, &id);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
    }
}

#[test]
fn the_way_back_outlasts_scaling_whatever_the_failure_action() {
    for on_failure in [FailureAction::Pause, FailureAction::Continue] {
        for counts in [[].as_slice(), &[0], &[0, 1], &[2]] {
            for undo in [roll_back, deploy_original] {
                let (mut world, id) = cluster_with(database());
                fail_update(&mut world, &id, on_failure, move_to_n3);
                for count in counts {
                    world.scale_service(&id, *count);
                    wait(&mut world, 2);
                }
                undo(&mut world, &id);
                assert_eq!(world.scale_service(&id, 1), ["n2"], "{on_failure:?} {counts:?}");
            }
        }
    }
}

#[test]
fn a_service_that_was_removed_after_a_failed_move_returns_to_its_data() {
    let (mut world, id) = cluster_with(database());
    fail_update(&mut world, &id, FailureAction::Pause, move_to_n3);
    world.remove_service(&id);
    wait(&mut world, 3600);
    let id = world.create_service(database());
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    assert!(world.running_tasks(&id)[0].spec.container.labels.is_empty(), "the directory must still be there");
}

#[test]
fn a_service_that_was_removed_right_after_its_move_keeps_the_new_node() {
    let (mut world, id) = cluster_with(database());
    world.update_service(&id, move_to_n3);
    world.run_with_volumes_until_idle();
    world.remove_service(&id);
    world.run_with_volumes_until_idle();
    let id = world.create_service(database());
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
}

#[test]
fn the_diagnosis_of_a_failed_move_names_the_way_back() {
    let (mut world, id) = cluster_with(database());
    fail_update(&mut world, &id, FailureAction::Continue, move_to_n3);
    world.set_availability("n2", Availability::Drain);
    let causes = diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now).causes;
    let advice = causes.iter().find(|line| line.ends_with("--constraint-add node.hostname==n2 db")).unwrap();
    assert!(advice.contains("--availability active n2"), "{advice}");
}

#[test]
fn a_diagnosis_shows_no_id_of_a_task_that_is_only_planned() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(database());
    let waiting = diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now).waiting;
    assert!(waiting.iter().any(|line| line.starts_with("service db: new task for slot")), "{waiting:?}");
}

#[test]
fn the_task_that_an_update_starts_after_a_crash_is_marked_as_a_successor() {
    let (mut world, id) = cluster_with(database());
    let task = world.running_tasks(&id).pop().unwrap();
    world.report_task_state(&task, TaskState::Failed);
    world.update_service(&id, |spec| spec.task.force_update += 1);
    wait(&mut world, 10);
    assert!(world.running_tasks(&id)[0].start_not_before.is_set());
}

#[test]
fn a_task_leaves_a_drained_node_as_soon_as_its_service_is_freed() {
    let (mut world, id) = cluster_with(database());
    world.set_availability("n2", Availability::Drain);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n2"]);
    world.update_service(&id, free);
    let changed = BTreeSet::from([ObjectKey::new(ObjectKind::Service, id.as_str())]);
    let plan = run_planners(&world.store, &changed, world.now, &mut world.ids);
    assert!(plan.report.iter().any(|line| line.ends_with("node is drained")), "{:?}", plan.report);
}

#[test]
fn a_move_that_has_succeeded_is_not_undone() {
    for undo in [roll_back, deploy_original] {
        let (mut world, id) = cluster_with(database());
        world.update_service(&id, move_to_n3);
        wait(&mut world, 60);
        undo(&mut world, &id);
        assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
    }
}

#[test]
fn a_rollback_that_keeps_the_new_node_keeps_its_path_too() {
    let (mut world, id) = cluster_with(database());
    world.update_service(&id, |spec| spec.task.placement.constraints = vec!["node.hostname==n2".into()]);
    world.update_service(&id, |spec| {
        move_to_n3(spec);
        spec.task.container.mounts[0].source = "/srv/new".into();
    });
    wait(&mut world, 60);
    roll_back(&mut world, &id);
    assert_eq!(world.run_and_get_slot_nodes(&id), ["n3"]);
    assert_eq!(world.running_tasks(&id)[0].spec.container.mounts[0].source, "/srv/new");
}

#[test]
fn a_service_that_is_freed_leaves_its_node_only_if_it_must() {
    for is_paused in [false, true] {
        let (mut world, id) = cluster_with(database());
        if is_paused {
            world.set_availability("n2", Availability::Pause);
        }
        world.update_service(&id, |spec| {
            free(spec);
            spec.task.force_update += 1;
        });
        let nodes = world.run_and_get_slot_nodes(&id);
        assert!(nodes.len() == 1 && (nodes[0] != "n2") == is_paused, "{nodes:?}");
    }
}

#[test]
fn a_rollback_does_not_create_a_directory_that_the_replica_has_used() {
    let (mut world, id) = cluster_with(database());
    fail_update(&mut world, &id, FailureAction::Rollback, |spec| {
        spec.task.container.mounts[0].source = "/srv/new".into()
    });
    let before = world.running_tasks(&id);
    assert_eq!(before[0].spec.container.mounts[0].source, DIRECTORY);
    assert!(before[0].spec.container.labels.is_empty());
    // That difference is no reason to replace the task.
    wait(&mut world, 60);
    world.scale_service(&id, 2);
    assert!(world.running_tasks(&id).iter().any(|task| task.id == before[0].id));
}
