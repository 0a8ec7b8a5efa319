//! Tests of scheduled jobs and other label-based settings.

use crate::edit;
use crate::plan::diagnose_service;
use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::host_privileges::GPU_RESOURCE;
use skep_model::id::ServiceId;
use skep_model::job_schedule::ScheduledRunResult::{self, Complete, Failed, Missed, Replaced, Running, Skipped};
use skep_model::service::{PortConfig, PullCredentials, ServiceMode, ServiceSpec};
use skep_model::task::TaskState;

const ONCE: ServiceMode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };

fn labelled(name: &str, mode: ServiceMode, labels: &[(&str, &str)]) -> ServiceSpec {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    ServiceSpec { mode, labels, left_out: ["RestartPolicy".to_owned()].into(), ..replicated_spec(name, 1) }
}

/// Creates an hourly job; the world's clock begins on a full hour.
fn hourly(more: &[(&str, &str)]) -> (TestCluster, ServiceId) {
    let mut world = TestCluster::with_current_version_nodes(2);
    let id = world.create_service(labelled("job", ONCE, &[&[("skep.schedule", "0 * * * *")], more].concat()));
    world.run_until_idle();
    (world, id)
}

fn after(world: &mut TestCluster, seconds: u64, id: &ServiceId) -> Vec<ScheduledRunResult> {
    world.advance_clock(seconds);
    world.run_until_idle();
    world.store.service(id.as_str()).unwrap().schedule.as_ref().unwrap().runs.iter().map(|run| run.result).collect()
}

fn finish(world: &mut TestCluster, id: &ServiceId, state: TaskState) {
    world.running_tasks(id).iter().for_each(|task| world.report_task_state(task, state));
}

#[test]
fn a_job_runs_at_its_times_and_not_when_it_is_made_or_changed() {
    let (mut world, id) = hourly(&[]);
    assert_eq!(world.plan_until_idle().wake_at.unwrap().duration_since(world.now).as_secs(), 3600);
    world.update_service(&id, |spec| spec.task.container.env.push("A=1".into()));
    assert_eq!((after(&mut world, 3599, &id), world.service_tasks(&id).len()), (vec![], 0));
    assert_eq!(after(&mut world, 1, &id), [Running]);
    finish(&mut world, &id, TaskState::Failed);
    assert_eq!((after(&mut world, 10, &id), world.service_tasks(&id).len()), (vec![Failed], 1));
    assert_eq!(after(&mut world, 3590, &id), [Failed, Running]);
    finish(&mut world, &id, TaskState::Complete);
    assert_eq!(after(&mut world, 10, &id), [Failed, Complete]);
    world.update_service(&id, |spec| spec.task.force_update += 1);
    assert_eq!(after(&mut world, 0, &id), [Failed, Complete, Running]);
    assert!(
        edit::run_job_now(&world.store, &id, world.now)
            .unwrap_err()
            .message
            .contains("run 3 of service job is in progress")
    );
}

#[test]
fn overlaps_are_skipped_queued_or_replace() {
    for (rule, second, third) in [
        ("skip", vec![Running, Skipped], vec![Complete, Skipped]),
        ("queue", vec![Running], vec![Complete, Running]),
        ("replace", vec![Replaced, Running], vec![Replaced, Complete]),
    ] {
        let (mut world, id) = hourly(&[("skep.schedule-overlap", rule)]);
        after(&mut world, 3600, &id);
        assert_eq!((after(&mut world, 3600, &id), world.running_tasks(&id).len()), (second, 1), "{rule}");
        finish(&mut world, &id, TaskState::Complete);
        assert_eq!(after(&mut world, 1, &id), third, "{rule}");
    }
}

#[test]
fn missed_times_are_made_up_for_once_or_not_at_all() {
    for (rule, late_s, expected) in [("run", 600, Running), ("skip", 600, Missed), ("skip", 30, Running)] {
        let (mut world, id) = hourly(&[("skep.schedule-missed", rule)]);
        assert_eq!(after(&mut world, 5 * 3600 + late_s, &id), [expected], "{rule} {late_s}");
    }
}

#[test]
fn no_task_is_made_before_its_time_is_stored_as_done_and_a_slow_clock_repeats_none() {
    let (mut world, id) = hourly(&[]);
    world.advance_clock(3600);
    let first = world.plan_once().writes;
    assert!(matches!(first[..], [Write::Put { object: Object::Service(_), .. }]), "{first:?}");
    world.run_until_idle();
    finish(&mut world, &id, TaskState::Complete);
    world.now.0 -= 30_000_000_000;
    world.update_service(&id, |spec| drop(spec.labels.insert("skep.schedule".into(), "@hourly".into())));
    assert_eq!((after(&mut world, 0, &id), after(&mut world, 60, &id)), (vec![Complete], vec![Complete]));
}

#[test]
fn a_global_job_does_not_run_on_a_node_that_comes_after_its_run() {
    let mut world = TestCluster::with_current_version_nodes(2);
    world.set_node_state("n2", skep_model::node::NodeState::Down);
    let id = world.create_service(labelled("job", ServiceMode::GlobalJob, &[("skep.schedule", "@hourly")]));
    after(&mut world, 3600, &id);
    finish(&mut world, &id, TaskState::Complete);
    assert_eq!(after(&mut world, 1, &id), [Complete]);
    world.set_node_state("n2", skep_model::node::NodeState::Ready);
    assert_eq!((after(&mut world, 1, &id), world.service_tasks(&id).len()), (vec![Complete], 1));
}

#[test]
fn cronjob_labels_schedule_a_new_service_and_the_helper_starts_nothing_in_it() {
    let labels =
        [("swarm.cronjob.enable", "true"), ("swarm.cronjob.schedule", "0 0 * * * *"), ("swarm.cronjob.replicas", "2")];
    let sent = labelled("job", ServiceMode::Replicated { replicas: 0 }, &labels);
    let mut world = TestCluster::with_current_version_nodes(1);
    let id = world.create_service(sent.clone());
    world.update_service(&id, |spec| {
        *spec = ServiceSpec { mode: ServiceMode::Replicated { replicas: 2 }, ..sent.clone() };
        spec.task.force_update = 1;
    });
    assert_eq!(after(&mut world, 1, &id), []);
    assert_eq!((after(&mut world, 3600, &id), world.running_tasks(&id).len()), (vec![Running], 2));

    let older = world.create_service(replicated_spec("older", 0));
    world.update_service(&older, |spec| spec.labels = sent.labels.clone());
    assert_eq!(world.store.service(older.as_str()).unwrap().schedule, None);
}

#[test]
fn malformed_labels_are_refused_with_the_next_step() {
    let mut world = TestCluster::with_current_version_nodes(1);
    world.create_service(labelled("web", ServiceMode::Global, &[("skep.https", "a.example:80")]));
    for (key, value, advice) in [
        ("skep.schedule", "0 0 30 2 *", "no time that will come"),
        ("skep.schedule", "at night", "0 3 * * *"),
        ("skep.devices", "fuse", "/dev/NAME"),
        ("skep.gpus", "many", "a number or all"),
        ("skep.pid", "container:x", "is not host"),
        ("skep.security-opt", "seccomp=/profile.json", "seccomp=unconfined"),
        ("skep.follow-tag", "5", "such as 5m"),
        ("skep.backup", "@daily", "give a directory"),
        ("skep.https", "A.example/:81", "in use by service 'web'"),
    ] {
        let refusal = world.try_create_service(labelled("job", ONCE, &[(key, value)])).unwrap_err().message;
        assert!(refusal.contains(advice), "{refusal}");
    }
    let refusal =
        world.try_create_service(labelled("job", ServiceMode::Global, &[("skep.schedule", "@daily")])).unwrap_err();
    assert!(refusal.message.contains("only jobs"), "{refusal}");
    let mut publishing = replicated_spec("other", 1);
    publishing.endpoint.ports.push(PortConfig { target_port: 1, published_port: 443, ..PortConfig::default() });
    assert!(world.try_create_service(publishing).unwrap_err().message.contains("HTTPS routes of service 'web'"));
}

#[test]
fn tasks_go_only_where_their_access_is_allowed_and_get_a_gpu_each() {
    let mut world = TestCluster::with_current_version_nodes(3);
    let offer = |world: &mut TestCluster, grants: &[&str]| {
        world.change_node_description("n2", |node| {
            node.grants = grants.iter().map(|grant| (*grant).to_owned()).collect();
            node.named_resources.insert(GPU_RESOURCE.into(), ["v/gpu=0".to_owned(), "v/gpu=1".to_owned()].into());
        });
        world.run_until_idle();
    };
    let labels = [("skep.gpus", "1"), ("skep.devices", "/dev/fuse:r")];
    let id = world.create_service(labelled("learn", ServiceMode::Replicated { replicas: 3 }, &labels));
    offer(&mut world, &["gpus"]);
    assert!(world.service_tasks(&id).iter().all(|task| task.status.err.contains("not allowed on 3 nodes")));
    offer(&mut world, &["gpus", "/dev/fuse"]);
    let running = world.running_tasks(&id);
    assert!(running.len() == 2 && running[0].resources != running[1].resources, "{running:?}");
    offer(&mut world, &[]);
    assert_eq!(world.running_tasks(&id), []);
}

#[test]
fn a_renewed_login_reaches_services_of_that_user_and_registry_and_replaces_no_task() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let login = |user: &str, password: &str| PullCredentials {
        username: user.into(),
        password: password.into(),
        ..PullCredentials::default()
    };
    let ids =
        [("a", "one.test/x", "u"), ("b", "two.test/x", "u"), ("c", "one.test/x", "v")].map(|(name, image, user)| {
            let mut spec = replicated_spec(name, 1);
            spec.task.container.image = image.into();
            spec.task.container.pull_auth = login(user, "old");
            world.create_service(spec)
        });
    world.run_until_idle();
    let before = world.running_tasks(&ids[0]);
    let (names, writes) = edit::update_registry_credentials(&world.store, "one.test", &login("u", "new"));
    world.apply_writes(writes).unwrap();
    world.update_service(&ids[0], |spec| spec.mode = ServiceMode::Replicated { replicas: 2 });
    world.run_until_idle();
    let after = world.running_tasks(&ids[0]);
    assert_eq!((names, &after[0].id), (vec!["a".to_owned()], &before[0].id));
    assert_eq!(after[1].spec.container.pull_auth.password, "new");
}

#[test]
fn a_run_that_waits_for_a_node_gets_the_updated_settings() {
    let (mut world, id) = hourly(&[]);
    world.update_service(&id, |spec| spec.task.placement.constraints.push("node.hostname==none".into()));
    assert_eq!(after(&mut world, 3600, &id), [Running]);
    world.update_service(&id, |spec| spec.task.placement.constraints.clear());
    assert_eq!(after(&mut world, 10, &id), [Running]);
    finish(&mut world, &id, TaskState::Complete);
    assert_eq!(after(&mut world, 10, &id), [Complete]);
}

fn set_counts(world: &mut TestCluster, id: &ServiceId, max_concurrent: u64, total_completions: u64) {
    world.update_service(id, |spec| spec.mode = ServiceMode::ReplicatedJob { max_concurrent, total_completions });
}

fn last_error(world: &TestCluster, id: &ServiceId) -> String {
    world.store.service(id.as_str()).unwrap().schedule.as_ref().unwrap().runs.last().unwrap().error.clone()
}

#[test]
fn a_job_that_is_scaled_to_zero_skips_its_runs_until_it_is_scaled_up() {
    let (mut world, id) = hourly(&[]);
    set_counts(&mut world, &id, 1, 0);
    assert_eq!(after(&mut world, 3600, &id), [Skipped]);
    assert_eq!(last_error(&world, &id), "the job was scaled to 0");
    let why = diagnose_service(&world.store, world.store.service(id.as_str()).unwrap(), world.now);
    assert_eq!((why.summary.as_str(), why.waiting), ("the job is scaled to 0, so it starts no task", vec![]));
    let refusal = edit::run_job_now(&world.store, &id, world.now).unwrap_err().message;
    assert!(refusal.contains("skep service scale job=1"), "{refusal}");
    world.update_service(&id, |spec| spec.task.force_update += 1);
    assert_eq!((after(&mut world, 0, &id), world.service_tasks(&id).len()), (vec![Skipped], 0));
    set_counts(&mut world, &id, 1, 1);
    assert_eq!(after(&mut world, 3600, &id), [Skipped, Running]);
}

#[test]
fn a_run_that_is_stopped_by_scaling_to_zero_is_not_complete() {
    let (mut world, id) = hourly(&[]);
    after(&mut world, 3600, &id);
    set_counts(&mut world, &id, 1, 0);
    assert_eq!((after(&mut world, 1, &id), world.running_tasks(&id).len()), (vec![Failed], 0));
    assert_eq!(last_error(&world, &id), "the job was scaled to 0");
}

#[test]
fn a_job_that_allows_no_concurrent_task_names_that_setting() {
    let (mut world, id) = hourly(&[]);
    set_counts(&mut world, &id, 0, 1);
    assert_eq!(after(&mut world, 3600, &id), [Failed]);
    assert!(last_error(&world, &id).contains("--max-concurrent"));
}
