use super::*;
use crate::edit;
use crate::releases::end_operation;
use crate::testing::TestCluster;
use crate::variables::{VariableChange, change_variables};
use crate::volume_test_helpers::{spec_with_label, spec_with_volumes};
use skep_model::cluster::SecretBytes;
use skep_model::container::{Mount, MountKind};
use skep_model::fork::{FORK_VOLUME_LABEL, Fork, ForkPhase, ForkPurpose};
use skep_model::network::NetworkSpec;
use skep_model::service::{NetworkAttachmentConfig, PortConfig, PublishMode, ServiceMode, ServiceSpec};
use skep_model::volume::Volume;
use skep_settings::{BACKUP_DRILL, FORK_ORDER, HTTPS, PRIVILEGED, STACK_LABEL};
use std::time::Duration;

fn swarm_with_shop() -> TestCluster {
    let mut world = TestCluster::with_current_version_nodes(2);
    let spec = spec_with_label(spec_with_volumes("shop_db", 1, &["shop_data"]), STACK_LABEL, "shop");
    world.create_service(spec_with_label(spec, BACKUP_DRILL, "@every 1h"));
    world.run_with_volumes_until_idle();
    world
}

/// Makes the fork `pr`, whose preparation ends with `error`.
fn add_fork(world: &mut TestCluster, purpose: ForkPurpose, error: &str) {
    let idle_timeout = Duration::from_secs(100);
    let fork = Fork { id: "1".into(), source: "shop".into(), purpose, idle_timeout, ..Fork::default() };
    let new = NewFork { name: "pr".into(), fork, preparation: Default::default() };
    world.apply_writes(begin_fork(&world.store, new, world.now).unwrap().1).unwrap();
    let operation = world.store.operation("fork/pr").unwrap().clone();
    world.apply_writes(end_operation(&world.store, &operation, error).unwrap()).unwrap();
}

fn label_source(world: &mut TestCluster, label: &str, value: &str) {
    let mut service = Service::clone(world.store.service_by_name("shop_db").unwrap());
    service.spec.labels.insert(label.into(), value.into());
    world.apply_writes(vec![Write::put(Object::Service(service.into()))]).unwrap();
}

fn swarm_with_fork() -> TestCluster {
    let mut world = swarm_with_shop();
    add_fork(&mut world, ForkPurpose::Preview, "");
    for (name, stack, internal) in [("pr_default", "pr", true), ("pr_open", "pr", false), ("shop_back", "shop", true)] {
        let labels = [(STACK_LABEL.into(), stack.into())].into();
        let spec =
            NetworkSpec { name: name.into(), driver: "overlay".into(), internal, labels, ..NetworkSpec::default() };
        let (_, writes) = edit::create_network(&world.store, spec, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
    }
    world
}

fn sealed_spec(name: &str, order: &str) -> ServiceSpec {
    let mut spec = spec_with_label(spec_with_volumes(name, 1, &[name]), STACK_LABEL, "pr");
    spec.task.container.mounts[0].volume_labels.insert(FORK_VOLUME_LABEL.into(), "1".into());
    spec.task.networks.push(NetworkAttachmentConfig { target: "pr_default".into(), ..Default::default() });
    spec.task.log_driver = Some(("local".into(), Default::default()));
    spec_with_label(spec, FORK_ORDER, order)
}

fn bind(spec: &mut ServiceSpec, source: &str, readonly: bool) {
    spec.task.container.mounts[0] =
        Mount { kind: MountKind::Bind, source: source.into(), target: "/x".into(), readonly, ..Mount::default() };
}

#[test]
fn no_write_opens_a_way_out_or_in() {
    type Change = fn(&mut ServiceSpec);
    let mut world = swarm_with_fork();
    let changes: [(Change, &str); 15] = [
        (|spec| spec.task.networks[0].target = "pr_open".into(), "the network pr_open"),
        (|spec| spec.task.networks[0].target = "shop_back".into(), "the network shop_back"),
        (|spec| spec.task.networks.clear(), "the default network"),
        (|spec| spec.task.container.mounts[0].source = "shop_data".into(), "its mount"),
        (|spec| spec.task.container.mounts[0].volume_labels.clear(), "its mount"),
        (|spec| spec.task.container.mounts[0].volume_driver = "sshfs".into(), "its mount"),
        (|spec| bind(spec, "/srv", false), "its mount"),
        (|spec| bind(spec, "/var", true), "its mount"),
        (|spec| bind(spec, "/srv/db.sock", true), "its mount"),
        (|spec| spec.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() }), "a published port"),
        (|spec| spec.task.log_driver = None, "a log driver"),
        (|spec| spec.task.container.capability_add.push("NET_ADMIN".into()), "added privileges"),
        (|spec| _ = spec.labels.insert(PRIVILEGED.into(), "true".into()), "added privileges"),
        (|spec| _ = spec.labels.insert(HTTPS.into(), "shop.test:80".into()), "the host name shop.test"),
        (|spec| _ = spec.labels.remove(STACK_LABEL), "belongs to fork pr"),
    ];
    for (change, reason) in changes {
        let mut spec = sealed_spec("pr_web", "1");
        change(&mut spec);
        let error = world.try_create_service(spec).unwrap_err();
        assert!(error.message.contains(reason), "{reason}: {error}");
    }
    world.create_service(sealed_spec("pr_web", "1"));
}

#[test]
fn a_fork_takes_no_name_that_has_data() {
    let mut world = swarm_with_shop();
    world.create_volumes("n2", &["old_data"]);
    for (name, reason) in
        [("shop", "is no fork"), ("old", "volume old_data"), ("shop_x", "invalid"), ("a--b", "invalid")]
    {
        assert!(require_forkable(&world.store, name, "shop").unwrap_err().message.contains(reason), "{name}");
    }
}

#[test]
fn an_idle_fork_stops_as_a_whole_and_wakes_in_order() {
    let mut world = swarm_with_fork();
    let ids = [world.create_service(sealed_spec("pr_db", "1")), world.create_service(sealed_spec("pr_web", "2"))];
    let step = |world: &mut TestCluster, seconds, is_requested| {
        world.advance_clock(seconds);
        world.apply_writes(plan_sleep(&world.store, &|_| is_requested, world.now)).unwrap();
        ids.each_ref().map(|id| world.store.service(id.as_str()).unwrap().spec.mode == ServiceMode::default())
    };
    world.run_with_volumes_until_idle();
    assert_eq!(step(&mut world, 90, true), [true, true]);
    assert_eq!(step(&mut world, 90, false), [true, true]);
    assert_eq!(step(&mut world, 90, false), [false, false]);
    world.run_with_volumes_until_idle();
    assert_eq!(step(&mut world, 1, true), [true, false]);
    assert_eq!(step(&mut world, 1, false), [true, false]);
    world.run_with_volumes_until_idle();
    assert_eq!(step(&mut world, 1, false), [true, true]);
}

#[test]
fn only_own_variables_outlast_a_failed_fork() {
    let mut world = swarm_with_shop();
    for (stack, name, value) in [("shop", "KEY", "live"), ("shop", "PASSWORD", "secret"), ("pr", "KEY", "test")] {
        let changes = [(name.into(), VariableChange::Set(SecretBytes(value.into())))].into();
        world.apply_writes(change_variables(&world.store, stack, &changes, &[].into(), world.now).unwrap().1).unwrap();
    }
    assert_eq!(own_variable_versions(&world.store, "pr", "shop"), [("KEY".into(), 2)].into());
    add_fork(&mut world, ForkPurpose::Preview, "failed");
    assert_eq!(world.store.fork("pr").unwrap().phase, ForkPhase::Removing);
    world.apply_writes(finish_removal(&world.store, "pr", "1")).unwrap();
    let left = world.store.stack("pr").unwrap();
    assert_eq!((left.value_bytes(), &left.value("KEY", 2).unwrap().0[..]), (4, &b"test"[..]));
}

#[test]
fn variables_that_are_set_for_the_next_deploy_outlast_an_expiry() {
    let mut world = swarm_with_fork();
    let set = |world: &mut TestCluster| {
        let changes = [("KEY".into(), VariableChange::Set(SecretBytes("test".into())))].into();
        world.apply_writes(change_variables(&world.store, "pr", &changes, &[].into(), world.now).unwrap().1).unwrap();
    };
    set(&mut world);
    world.advance_clock(7200);
    assert!(!awaits_deploy_of_variables(&world.store, "pr", world.now));
    set(&mut world);
    assert!(awaits_deploy_of_variables(&world.store, "pr", world.now));

    world.apply_writes(begin_removal(&world.store, "pr", false).unwrap()).unwrap();
    set(&mut world);
    world.apply_writes(finish_removal(&world.store, "pr", "1")).unwrap();
    assert!(world.store.stack("pr").unwrap().variables.contains_key("KEY"));
}

#[test]
fn a_stopped_database_must_stay_up_in_a_drill() {
    let mut world = swarm_with_shop();
    let id = world.store.service_by_name("shop_db").unwrap().id.clone();
    world.update_service(&id, |spec| spec.mode = ServiceMode::Replicated { replicas: 0 });
    world.run_with_volumes_until_idle();
    let drill = Fork { source: "shop".into(), purpose: ForkPurpose::Drill, ..Fork::default() };
    assert_eq!(required_servers(&world.store, &drill), ["shop_db"]);
}

#[test]
fn a_failed_drill_alerts_without_its_log_and_is_repeated_on_schedule() {
    let mut world = swarm_with_shop();
    world.advance_clock(1);
    assert_eq!(find_due_drill(&world.store, world.now), Some("shop"));
    add_fork(&mut world, ForkPurpose::Drill, "db has failed\na row of a customer");
    assert_eq!(
        crate::alerts::observe(&world.store, world.now).alerts["drill-failed/stack shop"].cause,
        "db has failed"
    );
    assert_eq!(find_due_drill(&world.store, world.now), None);
    world.advance_clock(3601);
    assert_eq!(find_due_drill(&world.store, world.now), Some("shop"));
}

#[test]
fn a_failed_drill_is_repeated_with_the_next_backup() {
    let mut world = swarm_with_shop();
    label_source(&mut world, skep_settings::BACKUP, "@daily");
    add_fork(&mut world, ForkPurpose::Drill, "volume shop_data has no backup");
    world.advance_clock(60);
    assert_eq!(find_due_drill(&world.store, world.now), None);
    let volume = Volume { backed_up_at: world.now, ..Volume::clone(world.store.volumes().next().unwrap()) };
    world.apply_writes(vec![Write::put(Object::Volume(volume.into()))]).unwrap();
    assert_eq!(find_due_drill(&world.store, world.now), Some("shop"));
}

#[test]
fn a_fork_has_its_own_variables_although_its_source_stores_none() {
    let mut world = swarm_with_shop();
    let changes = [("KEY".into(), VariableChange::Set(SecretBytes("test".into())))].into();
    world.apply_writes(change_variables(&world.store, "pr", &changes, &[].into(), world.now).unwrap().1).unwrap();
    assert_eq!(own_variable_versions(&world.store, "pr", "shop"), [("KEY".into(), 1)].into());
}

#[test]
fn a_forks_task_is_told_its_ports_if_its_source_listens() {
    let mut world = swarm_with_fork();
    let source = world.store.service_by_name("shop_db").unwrap().id.clone();
    let port = PortConfig {
        target_port: 5432,
        published_port: 5432,
        publish_mode: PublishMode::Host,
        ..PortConfig::default()
    };
    world.update_service(&source, |spec| spec.endpoint.ports = vec![port]);
    world.run_with_volumes_until_idle();
    let copy = world.create_service(spec_with_label(sealed_spec("pr_db", "0"), skep_settings::FORK_PORTS, "80,5433"));
    world.plan_until_idle();
    assert_eq!(world.service_tasks(&copy)[0].source_ports, [80, 5433].into());
    assert!(world.running_tasks(&source)[0].source_ports.is_empty());
}

#[test]
fn a_command_that_is_added_later_does_not_make_a_past_drill_healthy() {
    let mut world = swarm_with_shop();
    label_source(&mut world, skep_settings::BACKUP, "@daily");
    add_fork(&mut world, ForkPurpose::Drill, "");
    label_source(&mut world, skep_settings::DRILL_COMMAND, "true");
    let verdict =
        |world: &TestCluster| describe_last_drill(&world.store, world.store.service_by_name("shop_db").unwrap());
    assert!(
        matches!(&verdict(&world)[..], [state, gap] if state.contains("running") && gap.contains("nothing has read"))
    );

    world.apply_writes(finish_removal(&world.store, "pr", "1")).unwrap();
    add_fork(&mut world, ForkPurpose::Drill, "");
    assert!(matches!(&verdict(&world)[..], [state] if state.contains("healthy")));
}

#[test]
fn a_fork_is_known_to_be_older_than_the_scrub_of_its_source() {
    let mut world = swarm_with_fork();
    let fork = world.store.fork("pr").unwrap().clone();
    assert!(!misses_scrub(&world.store, &fork));
    label_source(&mut world, FORK_SCRUB, "true");
    assert!(misses_scrub(&world.store, &fork));
    assert!(!misses_scrub(&world.store, &Fork { has_scrub: true, ..fork }));
}

#[test]
fn the_name_of_an_expired_fork_takes_no_unsealed_release() {
    for (seconds, is_refused) in [(99, false), (101, true)] {
        let mut world = swarm_with_shop();
        add_fork(&mut world, ForkPurpose::Preview, "");
        let expiry = world.now.saturating_add(Duration::from_secs(100));
        world.apply_writes(Vec::from_iter(update_fork(&world.store, "pr", |fork| fork.expires_at = expiry))).unwrap();
        world.advance_clock(seconds);
        world.apply_writes(begin_removal(&world.store, "pr", false).unwrap()).unwrap();
        world.apply_writes(finish_removal(&world.store, "pr", "1")).unwrap();
        world.plan_until_idle();
        assert_eq!(require_ready(&world.store, "pr").is_err(), is_refused);
        add_fork(&mut world, ForkPurpose::Preview, "");
        require_ready(&world.store, "pr").unwrap();
    }
}

#[test]
fn a_rehearsal_checks_a_new_port_as_production_would() {
    let mut world = swarm_with_fork();
    let rehearse = update_fork(&world.store, "pr", |fork| fork.purpose = ForkPurpose::Rehearsal);
    world.apply_writes(Vec::from_iter(rehearse)).unwrap();
    let id = world.create_service(spec_with_label(sealed_spec("pr_new", "0"), skep_settings::FORK_PORTS, "80"));
    world.plan_until_idle();
    let task = &world.service_tasks(&id)[0];
    assert_eq!((&task.source_ports, task.must_listen), (&[80].into(), false));
}

#[test]
fn a_variable_that_is_set_during_the_preparation_keeps_the_versions_of_its_plan() {
    let mut world = swarm_with_fork();
    world.apply_writes(Vec::from_iter(update_fork(&world.store, "pr", |it| it.phase = ForkPhase::Preparing))).unwrap();
    for value in ["live", "test", "test"] {
        let changes = [("KEY".to_owned(), VariableChange::Set(SecretBytes(value.into())))].into();
        let (_, writes) = change_variables(&world.store, "pr", &changes, &Default::default(), world.now).unwrap();
        world.apply_writes(writes).unwrap();
    }
    assert!(world.store.stack("pr").unwrap().value("KEY", 1).is_some());
}
