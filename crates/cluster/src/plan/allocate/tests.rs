use super::{next_free_address, validate_static_address};
use crate::overlay_network::IpFamily;
use crate::store_command::{Object, Write};
use crate::testing::{TestCluster, replicated_spec};
use ipnet::IpNet;
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::service::{NetworkAttachmentConfig, PortConfig};

fn create(world: &mut TestCluster, name: &str, subnets: &[&str]) -> String {
    let open = |subnet| IpamConfig {
        subnet,
        ip_range: None,
        gateway: None,
        aux_addresses: std::collections::BTreeMap::new(),
        unknown: Default::default(),
    };
    let ipam = subnets.iter().map(|text| open(Some(text.parse().unwrap()))).collect();
    let spec = NetworkSpec { name: name.into(), enable_ipv6: !subnets.is_empty(), ipam, ..NetworkSpec::default() };
    let (id, writes) = crate::edit::create_network(&world.store, spec, world.now, &mut world.ids).unwrap();
    world.apply_writes(writes).unwrap();
    world.plan_until_idle();
    id.0
}

fn subnet(world: &TestCluster, id: &str) -> IpNet {
    world.store.network(id).unwrap().spec.ipam[0].subnet.unwrap()
}

fn give_site(world: &mut TestCluster, site: &str) {
    let mut node = (**world.store.node("n1").unwrap()).clone();
    node.description.subnets = [site.parse().unwrap()].into();
    world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
}

#[test]
fn overlays_keep_out_of_ranges_that_a_node_has() {
    let mut world = TestCluster::with_nodes(1);
    world.run_until_idle();
    give_site(&mut world, "10.0.0.0/16");
    let id = create(&mut world, "beside", &[]);
    assert_eq!(subnet(&world, &id).to_string(), "10.1.0.0/24");
    // If the nodes' subnets cover the whole pool, there is no better choice.
    give_site(&mut world, "10.0.0.0/8");
    let id = create(&mut world, "within", &[]);
    assert!("10.0.0.0/16".parse::<IpNet>().unwrap().contains(&subnet(&world, &id)));
}

#[test]
fn addresses_of_two_ipv6_subnets_differ_in_their_last_four_bytes() {
    let mut world = TestCluster::with_nodes(1);
    world.run_until_idle();
    let id = create(&mut world, "two", &["fd01::/125", "fd02::/125"]);
    let mut web = replicated_spec("web", 4);
    web.task.networks.push(NetworkAttachmentConfig { target: "two".into(), ..Default::default() });
    world.create_service(web);
    world.plan_until_idle();
    let network = world.store.network(&id).unwrap();
    let used = world.store.allocated_addresses(&id).unwrap();
    let taken = used.keys().find(|address| address.is_ipv6()).unwrap().to_string();
    let twin = taken.replace("fd01", "fd02").parse().unwrap();
    assert_eq!(validate_static_address(&world.store, network, twin).unwrap_err(), "Address already in use");
    let next = next_free_address(&world.store, network, IpFamily::V6).map(|net| net.addr().to_string());
    assert!(next.is_err() || !used.keys().any(|other| other.to_string()[5..] == next.as_ref().unwrap()[5..]));
}

#[test]
fn a_route_to_the_whole_pool_does_not_hide_a_narrower_one() {
    let mut world = TestCluster::with_nodes(1);
    world.run_until_idle();
    let routes = ["10.0.0.0/8", "10.0.0.0/16"].map(|text| text.parse().unwrap());
    world.change_node_description("n1", |description| description.subnets = routes.into());
    let id = create(&mut world, "beside", &[]);
    assert_eq!(subnet(&world, &id).to_string(), "10.1.0.0/24");
}

#[test]
fn a_port_is_refused_when_the_ingress_network_is_full() {
    let mut world = TestCluster::with_nodes(1);
    world.run_until_idle();
    let mut ingress = (**world.store.ingress_network().unwrap()).clone();
    ingress.spec.ipam[0].subnet = "10.0.0.0/29".parse().ok();
    world.apply_writes(vec![Write::put(Object::Network(ingress.into()))]).unwrap();
    let mut outcomes = Vec::new();
    for number in 0..6 {
        let mut spec = replicated_spec(&format!("web{number}"), 0);
        spec.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
        outcomes.push(world.try_create_service(spec));
        world.plan_until_idle();
    }
    assert!(outcomes[5].as_ref().unwrap_err().message.contains("has no free address"));
    world.update_service(outcomes[0].as_ref().unwrap(), |spec| spec.endpoint.ports[0].target_port = 81);
}
