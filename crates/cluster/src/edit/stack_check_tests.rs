//! What the managers do for stacks that are read as Compose does.

use super::{StackDraft, check_stack, create_network};
use crate::testing::{TestCluster, replicated_spec};
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::service::{NetworkAttachmentConfig, RestartCondition, ServiceSpec, UpdateOrder, UpdateState};
use skep_model::task::TaskState;
use skep_settings::{ADDRESSES, COMPOSE_READING_LABEL, HTTPS, PID, STACK_LABEL};

fn labelled(name: &str, label: &str, value: &str) -> ServiceSpec {
    let mut spec = replicated_spec(name, 1);
    spec.labels.insert(COMPOSE_READING_LABEL.into(), "compose".into());
    spec.labels.insert(label.into(), value.into());
    spec
}

#[test]
fn a_check_finds_the_problem_of_each_service() {
    let mut world = TestCluster::with_current_version_nodes(1);
    world.create_service(labelled("other", HTTPS, "a.test:80"));
    let mut renamed = labelled("s_old", HTTPS, "b.test:80");
    renamed.labels.insert(STACK_LABEL.into(), "s".into());
    world.create_service(renamed);
    let services = vec![
        labelled("s_a", HTTPS, "a.test:80"),
        labelled("s_b", HTTPS, "b.test:80"),
        labelled("s_c", HTTPS, "b.test:80"),
        labelled("s_d", PID, "host"),
    ];
    let draft = StackDraft { name: "s".into(), services, ..StackDraft::default() };
    let problems = check_stack(&world.store, None, draft, world.now, &mut world.ids).services;
    assert_eq!(Vec::from_iter(problems.keys()), ["s_a", "s_c", "s_d"]);
    assert!(problems["s_d"].message.contains(r#""allow-services": ["pid"]"#));
}

#[test]
fn a_service_gets_the_address_that_its_network_keeps_for_it() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let aux_addresses = [("dns".into(), "172.20.0.2".parse().unwrap())].into();
    let pool = IpamConfig { subnet: "172.20.0.0/24".parse().ok(), aux_addresses, ..IpamConfig::default() };
    let network = NetworkSpec { name: "net".into(), ipam: vec![pool], ..NetworkSpec::default() };
    let (_, writes) = create_network(&world.store, network, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let at = |name: &str, address: &str| {
        let mut spec = labelled(name, ADDRESSES, address);
        spec.task.networks.push(NetworkAttachmentConfig { target: "net".into(), ..Default::default() });
        spec
    };
    world.create_service(at("early", ""));
    world.run_until_idle();
    let dns = world.create_service(at("dns", "172.20.0.2"));
    for address in ["172.20.0.1", "172.20.0.2", "172.20.0.3", "172.20.0.255", "10.9.9.9"] {
        assert!(world.try_create_service(at("late", address)).is_err(), "{address}");
    }
    for address in ["172.20.0.2", "172.20.0.99"] {
        world.update_service(&dns, |spec| drop(spec.labels.insert(ADDRESSES.into(), address.into())));
        world.run_until_idle();
        assert_eq!(
            world.store.service(dns.as_str()).unwrap().endpoint.virtual_ips[0].address.addr().to_string(),
            address
        );
        assert_eq!(world.running_tasks(&dns).len(), 1);
    }
}

#[test]
fn exit_code_0_fails_an_update_only_of_a_service_that_kept_running() {
    for (has_ended, expected) in [(true, UpdateState::Completed), (false, UpdateState::Paused)] {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut spec = labelled("seed", STACK_LABEL, "s");
        spec.task.restart.condition = RestartCondition::OnFailure;
        let seed = world.create_service(spec);
        let complete = |world: &mut TestCluster| {
            world.report_task_state(&world.running_tasks(&seed)[0], TaskState::Complete);
            world.run_until_idle();
        };
        world.run_until_idle();
        if has_ended {
            complete(&mut world);
        }
        world.advance_clock(60);
        world.update_service(&seed, |spec| spec.task.force_update += 1);
        world.run_until_idle();
        complete(&mut world);
        world.advance_clock(60);
        world.run_until_idle();
        assert_eq!(world.store.service(seed.as_str()).unwrap().update_status.as_ref().unwrap().state, expected);
    }
}

#[test]
fn a_release_has_the_room_of_the_tasks_that_it_replaces_and_no_more() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let tenth = world.store.nodes().next().unwrap().description.memory_bytes / 10;
    let reserving = |name: &str, tenths: i64| {
        let mut spec = labelled(name, STACK_LABEL, "s");
        spec.task.resources.reserve_memory_bytes = tenths * tenth;
        spec
    };
    world.create_service(reserving("s_db", 6));
    world.run_until_idle();
    for (db, web, refused) in [(6, 4, None), (8, 2, None), (6, 5, Some("s_web")), (11, 1, Some("s_db"))] {
        let services = vec![reserving("s_db", db), reserving("s_web", web)];
        let draft = StackDraft { name: "s".into(), services, requires_room: true, ..StackDraft::default() };
        let problems = check_stack(&world.store, None, draft, world.now, &mut world.ids).services;
        assert_eq!(Vec::from_iter(problems.keys()), Vec::from_iter(refused), "{problems:?}");
        assert!(problems.values().all(|problem| problem.message.contains("insufficient resources")));
    }

    for (image, is_refused) in [("busybox", false), ("next", true)] {
        let mut spec = reserving("s_db", 6);
        spec.task.container.image = image.into();
        spec.update.get_or_insert_default().order = UpdateOrder::StartFirst;
        let draft = StackDraft { name: "s".into(), services: vec![spec], requires_room: true, ..StackDraft::default() };
        let problems = check_stack(&world.store, None, draft, world.now, &mut world.ids).services;
        assert_eq!(problems.contains_key("s_db"), is_refused);
    }
}
