use super::*;
use crate::testing::{TestCluster, replicated_spec};
use skep_model::network::NetworkSpec;
use skep_model::secret::SecretSpec;
use skep_model::service::{NetworkAttachmentConfig, PortConfig, SecretReference};
use skep_model::task::{TaskContainerStatus, TaskStatus};

#[test]
fn every_node_opens_the_port_and_only_users_know_the_network() {
    let mut world = TestCluster::with_nodes(2);
    let net = NetworkSpec { name: "net".into(), ..NetworkSpec::default() };
    let (_, writes) = crate::edit::create_network(&world.store, net, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let mut web = replicated_spec("web", 1);
    web.task.networks.push(NetworkAttachmentConfig { target: "net".into(), ..Default::default() });
    web.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
    let id = world.create_service(web);
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    let other = if task.node_id.as_str() == "n1" { "n2" } else { "n1" };
    let other = NodeId::from(other);
    let own = derive_assignments(&world.store, &task.node_id).network;
    let elsewhere = derive_assignments(&world.store, &other).network;
    assert_eq!((own.networks.len(), elsewhere.networks.len()), (2, 1));
    assert_eq!(own.load_balancer_addresses.len(), 2);
    let backend = &own.services[0].backends[0];
    assert_eq!((backend.weight, &backend.name), (1, &task.container_name()));
    let short_id = task.status.container.as_ref().unwrap().container_id.short_id();
    assert_eq!(backend.aliases, [short_id, "host-1"]);
    assert!(own.services[0].vip.is_some());
    assert_eq!((own.ingress[0].published_port, elsewhere.ingress[0].published_port), (30000, 30000));
    assert!(matches!(own.ingress[0].backends[0], IngressBackend::Local { .. }));
    assert!(matches!(elsewhere.ingress[0].backends[0], IngressBackend::Remote { .. }));
    let status = TaskStatus { draining: true, ..task.status.clone() };
    let writes =
        crate::edit::record_task_statuses(&world.store, &task.node_id, &[(task.id.0.clone(), status)]).unwrap();
    let unhealthy = world.store.clone();
    world.apply_writes(writes).unwrap();
    assert_eq!(derive_assignments(&world.store, &task.node_id).network.services[0].backends[0].weight, 0);
    world.store = unhealthy;
    world.remove_service(&id);
    world.plan_until_idle();
    let draining = derive_assignments(&world.store, &task.node_id).network;
    assert_eq!(draining.services[0].backends[0].weight, 0);
    assert!(matches!(draining.ingress[0].backends[0], IngressBackend::Local { draining: true, .. }));
    let elsewhere = derive_assignments(&world.store, &other).network;
    assert!(elsewhere.ingress[0].backends.is_empty());
}

#[test]
fn in_an_update_each_task_is_asked_on_the_port_that_it_was_made_for() {
    let mut world = TestCluster::with_nodes(1);
    let port = |published_port, target_port| PortConfig { published_port, target_port, ..PortConfig::default() };
    let mut web = replicated_spec("web", 2);
    web.endpoint.ports = vec![port(8080, 80)];
    let id = world.create_service(web);
    world.run_until_idle();
    world.update_service(&id, |web| web.endpoint.ports = vec![port(8080, 8000), port(9090, 90)]);
    let targets = |world: &TestCluster| {
        let ingress = derive_assignments(&world.store, &"n1".into()).network.ingress;
        let of = |port: &DesiredIngressPort| {
            let targets = port.backends.iter().map(|backend| match backend {
                IngressBackend::Local { target_port, .. } => target_port.unwrap_or(port.target_port),
                IngressBackend::Remote { .. } => 0,
            });
            let mut targets: Vec<u16> = targets.collect();
            targets.sort_unstable();
            (port.published_port, targets)
        };
        ingress.iter().map(of).collect::<Vec<_>>()
    };
    world.plan_until_idle();
    assert_eq!(targets(&world), [(8080, vec![80, 80]), (9090, vec![])]);
    let first = |world: &TestCluster| world.next_task_states().into_iter().next();
    while let Some((task, state)) = first(&world).filter(|_| targets(&world)[1].1.is_empty()) {
        world.report_task_state(&task, state);
        world.plan_until_idle();
    }
    assert_eq!(targets(&world), [(8080, vec![80, 8000]), (9090, vec![90])]);
    world.run_until_idle();
    assert_eq!(targets(&world), [(8080, vec![8000, 8000]), (9090, vec![90, 90])]);
}

#[test]
fn a_node_knows_the_remote_endpoints_of_its_own_networks_only() {
    let mut world = TestCluster::with_nodes(3);
    for name in ["one", "two"] {
        let net = NetworkSpec { name: name.into(), ..NetworkSpec::default() };
        let (_, writes) = crate::edit::create_network(&world.store, net, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
    }
    let service = |name: &str, replicas| {
        let mut web = replicated_spec(name, replicas);
        web.task.networks.push(NetworkAttachmentConfig { target: name.into(), ..Default::default() });
        web
    };
    let everywhere = world.create_service(service("one", 3));
    let alone = world.create_service(service("two", 1));
    world.run_until_idle();
    let lonely = world.running_tasks(&alone)[0].clone();
    let state = |world: &TestCluster, node: &NodeId| derive_assignments(&world.store, node).network;
    for task in world.running_tasks(&everywhere) {
        let network = &task.attachments[0].network;
        let state = state(&world, &task.node_id);
        assert_eq!(state.data_path_address, Some("192.0.2.1".parse().unwrap()));
        // Two other tasks and two other balancers, and no address of its own.
        let remotes = &state.remotes[network];
        assert_eq!(remotes.len(), 4);
        assert!(remotes.iter().all(|remote| remote.mac == mac_from_ip(remote.addresses[0])));
        let own = [task.attachments[0].addresses[0].addr(), state.load_balancer_addresses[network].addr()];
        assert!(remotes.iter().all(|remote| !own.contains(&remote.addresses[0])));
        let others = state.remotes.contains_key(&lonely.attachments[0].network);
        assert!(!others, "a network with tasks on one node has nothing remote");
        let mesh = &world.store.ingress_network().unwrap().id;
        assert!(!state.remotes.contains_key(mesh), "nobody serves a port");
        assert!(state.networks.iter().any(|n| n.id == *mesh && matches!(n.kind, NetworkKind::Mesh { .. })));
    }
    let first = world.running_tasks(&everywhere)[0].clone();
    let gone = world.running_tasks(&everywhere)[1].clone();
    let address = gone.attachments[0].addresses[0].addr();
    let knows = |world: &TestCluster| {
        let state = state(world, &first.node_id);
        state.remotes[&first.attachments[0].network].iter().any(|remote| remote.addresses.contains(&address))
    };
    world.report_task_state(&gone, TaskState::Starting);
    assert!(knows(&world), "a status never goes back");
    world.report_task_state(&gone, TaskState::Failed);
    assert!(!knows(&world), "an ended task's address is no longer there");
}

#[test]
fn on_a_network_with_ipv6_everybody_has_an_address_of_each_family() {
    let mut world = TestCluster::with_nodes(2);
    let net = NetworkSpec { name: "net".into(), enable_ipv6: true, ..NetworkSpec::default() };
    let (id, writes) = crate::edit::create_network(&world.store, net, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let mut web = replicated_spec("web", 2);
    web.task.networks.push(NetworkAttachmentConfig { target: "net".into(), ..Default::default() });
    let service = world.create_service(web);
    world.run_until_idle();
    let tasks = world.running_tasks(&service);
    let network = world.store.network(id.as_str()).unwrap().clone();
    let subnets: Vec<IpNet> = network.spec.ipam.iter().filter_map(|config| config.subnet).collect();
    assert!(matches!(subnets[..], [IpNet::V4(_), IpNet::V6(v6)] if v6.addr().octets()[0] == 0xfd));
    let is_dual = |list: &[IpAddr]| list.len() == 2 && subnets.iter().zip(list).all(|(net, ip)| net.contains(ip));
    for task in &tasks {
        let own: Vec<IpAddr> = task.attachments[0].addresses.iter().map(IpNet::addr).collect();
        assert!(is_dual(&own), "{own:?}");
        let state = derive_assignments(&world.store, &task.node_id).network;
        let service = &state.services[0];
        assert!(is_dual(&service.vips().collect::<Vec<_>>()));
        assert_eq!(service.backends.len(), 4, "two tasks, two addresses each");
        let balancer = [&state.load_balancer_addresses, &state.load_balancer_addresses_ipv6];
        assert!(is_dual(&balancer.map(|addresses| addresses[&id].addr())));
        let remotes = &state.remotes[&id];
        assert!(remotes.len() == 2 && remotes.iter().all(|remote| is_dual(&remote.addresses)), "{remotes:?}");
        assert!(remotes.iter().all(|remote| remote.mac == mac_from_ip(remote.addresses[0])));
    }
    // Two tasks, two balancers and the service, two addresses each, none of them twice.
    assert_eq!(world.store.allocated_addresses(id.as_str()).map(BTreeMap::len), Some(10));
    world.remove_service(&service);
    world.run_until_idle();
    assert_eq!(world.store.allocated_addresses(id.as_str()), None);
}

#[test]
fn only_a_node_with_a_backend_gets_all_peers_of_the_mesh() {
    let mut world = TestCluster::with_nodes(4);
    let mut web = replicated_spec("web", 1);
    web.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
    let id = world.create_service(web);
    world.run_until_idle();
    let mesh = world.store.ingress_network().unwrap().id.clone();
    let known = |world: &TestCluster, node: &NodeId| {
        let remotes = derive_assignments(&world.store, node).network.remotes;
        remotes.get(&mesh).map_or(0, Vec::len)
    };
    let serving = world.running_tasks(&id)[0].node_id.clone();
    for number in 1..=4 {
        let node = NodeId(format!("n{number}"));
        assert_eq!(known(&world, &node), if node == serving { 3 } else { 1 }, "{node}");
        let interests = networks_affecting_node(&world.store, &node);
        assert_eq!(interests.contains(&mesh), node == serving, "{node}");
    }
    world.remove_service(&id);
    world.plan_until_idle();
    assert_eq!(known(&world, &serving), 3, "the task drains, its connections go on");
    world.run_until_idle();
    assert!((1..=4).all(|number| known(&world, &NodeId(format!("n{number}"))) == 0));
}

#[test]
fn only_nodes_of_tasks_that_are_to_run_get_credentials() {
    let mut world = TestCluster::with_nodes(2);
    let mut web = replicated_spec("web", 1);
    web.task.container.pull_auth =
        PullCredentials { username: "u".into(), password: "p".into(), ..PullCredentials::default() };
    let id = world.create_service(web);
    world.run_until_idle();
    let task = world.running_tasks(&id)[0].clone();
    let other = if task.node_id.as_str() == "n1" { "n2" } else { "n1" };
    let password = |world: &TestCluster, node: &str| {
        let set = derive_assignments(&world.store, &node.into());
        set.tasks.values().map(|task| task.spec.container.pull_auth.password.clone()).collect::<Vec<_>>()
    };
    assert_eq!(password(&world, task.node_id.as_str()), ["p"]);
    assert!(password(&world, other).is_empty());
    world.remove_service(&id);
    world.plan_until_idle();
    assert!(password(&world, task.node_id.as_str()).iter().all(String::is_empty));
}

/// Returns the number of addresses that netd has for a name without a VIP, and the weights behind the VIP of `web`.
fn listed_and_balanced(world: &TestCluster, name: &str) -> (usize, Vec<u16>) {
    let services = derive_assignments(&world.store, &"n1".into()).network.services;
    let called =
        services.iter().filter(|service| service.name == name || service.aliases.iter().any(|own| own == name));
    let listed = called.flat_map(|service| &service.backends).filter(|backend| backend.weight > 0).count();
    let web = services.iter().find(|service| service.name == "web").unwrap();
    (listed, web.backends.iter().map(|backend| backend.weight).collect())
}

#[test]
fn a_task_that_waits_for_its_port_has_names_but_is_in_no_balancer() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let net = NetworkSpec { name: "net".into(), ..NetworkSpec::default() };
    let (_, writes) = crate::edit::create_network(&world.store, net, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let on_net = |name| {
        let mut spec = replicated_spec(name, 1);
        let aliases = vec!["Peers".into()];
        spec.task.networks.push(NetworkAttachmentConfig { target: "net".into(), aliases, ..Default::default() });
        spec.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
        spec
    };
    world.create_service(on_net("other"));
    world.run_until_idle();
    let id = world.create_service(on_net("web"));
    world.plan_until_idle();
    let task = world.service_tasks(&id)[0].clone();
    let report = |world: &mut TestCluster, state, awaits_ports| {
        let container = Some(TaskContainerStatus { awaits_ports, ..TaskContainerStatus::default() });
        let status = TaskStatus { state, container, ..TaskStatus::default() };
        let writes =
            crate::edit::record_task_statuses(&world.store, &task.node_id, &[(task.id.0.clone(), status)]).unwrap();
        world.apply_writes(writes).unwrap();
    };
    report(&mut world, TaskState::Starting, false);
    assert_eq!(listed_and_balanced(&world, "tasks.web"), (0, vec![]), "a health check has not passed yet");
    report(&mut world, TaskState::Starting, true);
    assert_eq!(listed_and_balanced(&world, "tasks.web"), (1, vec![0]));
    assert_eq!(listed_and_balanced(&world, "tasks.peers").0, 2, "a shared alias keeps the other service's task");
    let ingress = derive_assignments(&world.store, &"n1".into()).network.ingress;
    assert!(ingress.iter().all(|port| port.backends.is_empty() == (port.service == id)));
    report(&mut world, TaskState::Running, true);
    assert_eq!(listed_and_balanced(&world, "tasks.web"), (0, vec![1]), "netd lists running tasks by itself");
}

#[test]
fn a_starting_task_of_compose_gets_connections_only_while_no_task_is_healthy() {
    let mut world = TestCluster::with_current_version_nodes(1);
    let network = NetworkSpec { name: "net".into(), driver: "overlay".into(), ..NetworkSpec::default() };
    let (_, writes) = crate::edit::create_network(&world.store, network, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    let mut spec = replicated_spec("web", 2);
    spec.labels.insert(COMPOSE_READING_LABEL.into(), "true".into());
    spec.task.networks.push(NetworkAttachmentConfig { target: "net".into(), ..Default::default() });
    let id = world.create_service(spec);
    world.plan_until_idle();
    for (index, state, served) in [(0, TaskState::Starting, 1), (1, TaskState::Starting, 2), (0, TaskState::Running, 1)]
    {
        let task = world.service_tasks(&id)[index].clone();
        let status = TaskStatus { state, container: Some(TaskContainerStatus::default()), ..TaskStatus::default() };
        let writes = crate::edit::record_task_statuses(&world.store, &task.node_id, &[(task.id.0.clone(), status)]);
        world.apply_writes(writes.unwrap()).unwrap();
        let service = derive_assignments(&world.store, &task.node_id).network.services.remove(0);
        assert!(service.resolves_to_own_task);
        assert_eq!(service.backends.iter().filter(|backend| backend.weight > 0).count(), served);
    }
}

#[test]
fn a_loopback_port_is_stored_without_a_number_that_0_4_would_publish() {
    for publish_mode in [PublishMode::Ingress, PublishMode::Host] {
        let port = PortConfig { published_port: 5432, publish_mode, is_loopback: true, ..PortConfig::default() };
        let stored = serde_json::to_value(&port).unwrap();
        assert!(stored["published_port"] == 0 && stored["publish_mode"] == "ingress", "{stored}");
        assert_eq!(serde_json::from_value::<PortConfig>(stored).unwrap(), port);
    }
}

#[test]
fn a_node_gets_only_the_secrets_of_its_own_tasks() {
    let mut world = TestCluster::with_current_version_nodes(2);
    let mut secret = |name: &str| {
        let spec = SecretSpec { name: name.into(), data: b"value".to_vec(), ..SecretSpec::default() };
        let (id, writes) = crate::edit::create_secret(&world.store, spec, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        id
    };
    let secret_id = secret("password");
    let _ = secret("bucket");
    let mut db = replicated_spec("db", 1);
    let mut reference = SecretReference { secret_id, secret_name: "password".into(), ..SecretReference::default() };
    reference.file.name = "password".into();
    db.task.container.secrets.push(reference);
    let backup = [("backup", "@daily"), ("backup-to", "https://store.example/b"), ("backup-secret", "bucket")];
    db.labels.extend(backup.map(|(key, value)| (format!("skep.{key}"), value.to_owned())));
    let id = world.create_service(db);
    world.run_until_idle();
    let home = world.running_tasks(&id)[0].node_id.clone();
    for node in ["n1", "n2"].map(NodeId::from) {
        let secrets = derive_assignments(&world.store, &node).secrets;
        let names: Vec<&str> = secrets.values().map(|secret| secret.spec.name.as_str()).collect();
        assert_eq!(names, if node == home { vec!["password"] } else { vec![] });
    }
}
