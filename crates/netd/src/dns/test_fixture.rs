//! A small fixture of networks and names, shared by the tests here and the fuzzer, which includes this file.

use skep_model::id::{ContainerId, EndpointId, NetworkId, ServiceId, TaskId};
use skep_model::network_state::{
    ClusterNetState, DesiredEndpoint, DesiredNetwork, DesiredService, LocalNetState, NetworkKind, ResolverConfig,
    ServiceBackend, Subnet,
};
use std::collections::BTreeMap;

/// Returns the local and cluster state for five containers and a task.
pub(crate) fn sample_network_state() -> (LocalNetState, ClusterNetState) {
    let bridge = NetworkKind::Bridge { bridge: "br".into(), inter_container: true, masquerade: true };
    let mut closed = test_network("c", "closed", bridge.clone(), 3);
    closed.internal = true;
    let own = ResolverConfig { upstream: vec!["10.0.3.2".parse().unwrap()], ..Default::default() };
    let local = LocalNetState {
        networks: vec![test_network("a", "front", bridge.clone(), 1), test_network("b", "my.back", bridge, 2), closed],
        endpoints: vec![
            test_endpoint("a", "/one", "10.0.1.2", &["one", "0123456789ab"]),
            test_endpoint("b", "/one", "10.0.2.2", &["one"]),
            test_endpoint("a", "/two", "10.0.1.3", &["Two"]),
            test_endpoint("b", "/three", "10.0.2.3", &["three"]),
            test_endpoint("c", "/four", "10.0.3.2", &["four"]),
            test_endpoint("c", "/five", "10.0.3.3", &["five"]),
            test_endpoint("ov", "/task", "10.0.9.10", &["web.1.x"]),
        ],
        resolvers: [("/five".into(), own)].into(),
        ..LocalNetState::default()
    };
    let cluster = ClusterNetState {
        networks: vec![test_network("ov", "mesh", NetworkKind::Overlay { vni: 4097, vxlan_port: 4789 }, 9)],
        services: vec![
            test_service("web", Some("10.0.9.5"), &[("10.0.9.10", 1), ("10.0.9.11", 0), ("fd00::10", 1)]),
            test_service("rr", None, &[("10.0.9.20", 1), ("10.0.9.21", 1)]),
        ],
        ..ClusterNetState::default()
    };
    (local, cluster)
}

fn test_network(id: &str, name: &str, kind: NetworkKind, third: u8) -> DesiredNetwork {
    DesiredNetwork {
        id: NetworkId(id.into()),
        name: name.into(),
        kind,
        subnets: vec![Subnet { net: format!("10.0.{third}.0/24").parse().unwrap(), gateway: None }],
        internal: false,
        mtu: 0,
        dns: true,
        encrypted: false,
        exits: Vec::new(),
    }
}

fn test_endpoint(network: &str, namespace: &str, address: &str, names: &[&str]) -> DesiredEndpoint {
    DesiredEndpoint {
        id: EndpointId(format!("{network}{address}")),
        network: NetworkId(network.into()),
        container: ContainerId(namespace.into()),
        netns: namespace.into(),
        netns_start_ticks: 0,
        interface: "eth0".into(),
        addresses: vec![format!("{address}/24").parse().unwrap()],
        mac: [2; 6],
        default_route: false,
        dns_names: names.iter().map(|name| (*name).to_owned()).collect(),
        ports: Vec::new(),
        service: None,
        sysctls: BTreeMap::new(),
    }
}

fn test_service(name: &str, vip: Option<&str>, backends: &[(&str, u16)]) -> DesiredService {
    let backend = |(address, weight): &(&str, u16)| ServiceBackend {
        task: TaskId((*address).to_owned()),
        address: address.parse().unwrap(),
        name: format!("{name}.1.{address}"),
        aliases: vec![format!("{name}-host"), format!("id{}", address.rsplit(['.', ':']).next().unwrap())],
        weight: *weight,
    };
    DesiredService {
        id: ServiceId(name.into()),
        name: name.into(),
        aliases: vec![format!("{name}-alias")],
        network: NetworkId("ov".into()),
        vip: vip.map(|vip| vip.parse().unwrap()),
        vip_ipv6: vip.map(|vip| format!("fd00::{}", vip.rsplit('.').next().unwrap()).parse().unwrap()),
        by_source: false,
        resolves_to_own_task: false,
        backends: backends.iter().map(backend).collect(),
    }
}
