use crate::edit::{create_config, remove_config, update_config, update_service};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::id::{ConfigId, ServiceId};
use skep_model::secret::ConfigSpec;
use skep_model::service::{
    ConfigReference, FailureAction, SecretOrConfigTarget, UpdateConfig, UpdateOrder, UpdateState,
};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

fn content(text: &str) -> ConfigSpec {
    ConfigSpec { name: "c".into(), data: text.into(), ..ConfigSpec::default() }
}

/// A service of two tasks that read a config, with rollback on update failure.
fn world() -> (TestCluster, ConfigId, ServiceId) {
    let mut world = TestCluster::with_nodes(1);
    let (config, writes) = create_config(&world.store, content("good"), &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let mut web = replicated_spec("web", 2);
    let file = SecretOrConfigTarget { name: "c".into(), ..SecretOrConfigTarget::default() };
    web.task.container.configs =
        vec![ConfigReference { config_id: config.clone(), config_name: "c".into(), file, unknown: Default::default() }];
    web.update = Some(UpdateConfig {
        failure_action: FailureAction::Rollback,
        order: UpdateOrder::StartFirst,
        ..UpdateConfig::default()
    });
    let service = world.create_service(web);
    world.run_until_idle();
    (world, config, service)
}

fn renew(world: &mut TestCluster, config: &ConfigId, text: &str) {
    let version = world.store.config(config.as_str()).unwrap().meta.version;
    let writes = update_config(&world.store, config, version, content(text)).unwrap();
    world.apply_writes(writes).unwrap();
}

/// Returns the config content that a task started now would read.
fn read_by(world: &TestCluster, service: &ServiceId) -> String {
    let spec = &world.store.service(service.as_str()).unwrap().spec;
    let id = spec.task.container.configs[0].config_id.as_str();
    String::from_utf8(world.store.config(id).unwrap().spec.data.clone()).unwrap()
}

fn contents(world: &TestCluster) -> usize {
    world.store.configs().count()
}

fn ids(tasks: &[Arc<Task>]) -> Vec<String> {
    tasks.iter().map(|task| task.id.0.clone()).collect()
}

fn fail_new_tasks(world: &mut TestCluster, service: &ServiceId, old: &[String]) {
    world.plan_until_idle();
    let new = |task: &&Arc<Task>| task.is_active() && !old.contains(&task.id.0);
    let task = world.service_tasks(service).iter().find(new).unwrap().clone();
    world.report_task_state(&task, TaskState::Failed);
    world.plan_until_idle();
}

#[test]
fn a_failed_update_brings_the_earlier_content_back_and_leaves_its_tasks_alone() {
    let (mut world, config, service) = world();
    let old = ids(&world.running_tasks(&service));
    world.advance_clock(1);
    renew(&mut world, &config, "bad");
    assert_eq!((read_by(&world, &service).as_str(), contents(&world)), ("bad", 2));
    // A client that deploys a stack sends the service again at once.
    world.update_service(&service, |spec| {
        spec.labels.insert("deploy".into(), "2".into());
    });
    fail_new_tasks(&mut world, &service, &old);
    assert_eq!(read_by(&world, &service), "good");
    for _ in 0..8 {
        world.advance_clock(6);
        world.run_until_idle();
    }
    assert_eq!(ids(&world.running_tasks(&service)), old, "they have that content already");
    let status = world.store.service(service.as_str()).unwrap().update_status.clone().unwrap();
    assert_eq!(status.state, UpdateState::RollbackCompleted);
    assert!(remove_config(&world.store, &config).is_err(), "the service still uses it, with other content");

    renew(&mut world, &config, "better");
    assert_eq!(read_by(&world, &service), "better", "a service that was rolled back follows the next change");
}

#[test]
fn a_rollback_by_hand_finds_a_removed_config() {
    let (mut world, config, service) = world();
    world.update_service(&service, |spec| spec.task.container.configs.clear());
    let writes = remove_config(&world.store, &config).unwrap();
    world.apply_writes(writes).unwrap();
    assert!(world.store.config_by_name("c").is_none());
    let (again, writes) = create_config(&world.store, content("new"), &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    assert_ne!(again, config);
    let version = world.store.service(service.as_str()).unwrap().meta.version;
    let spec = replicated_spec("web", 2);
    let writes = update_service(&world.store, &service, version, spec, true, world.now).unwrap();
    world.apply_writes(writes).unwrap();
    assert_eq!(read_by(&world, &service), "good");
}

#[test]
fn content_that_nothing_can_return_to_is_forgotten() {
    let (mut world, config, service) = world();
    renew(&mut world, &config, "second");
    for _ in 0..8 {
        world.advance_clock(6);
        world.run_until_idle();
    }
    assert_eq!(contents(&world), 2);
    for name in ["a", "b"] {
        world.advance_clock(1);
        world.update_service(&service, |spec| {
            spec.labels.insert(name.into(), String::new());
        });
        world.plan_until_idle();
    }
    assert_eq!(contents(&world), 1);
}
