//! A test cluster of several hosts, each a network namespace with its own netd, and the state that managers would send
//! them.

use super::swarm::{attachments, container, gateway_bridge, overlay, overlay_id, service_id};
use super::{Lab, Namespace, connect_request};
use skep_model::id::{NetworkId, TaskId};
use skep_model::network::{Protocol, mac_from_ip};
use skep_model::network_state::{
    ClusterNetState, DesiredIngressPort, DesiredNetwork, DesiredService, IngressBackend, NetworkKind, RemoteEndpoint,
    ServiceBackend, Subnet,
};
use std::collections::BTreeMap;
use std::net::IpAddr;

pub const VIP: &str = "10.0.1.100";

/// A task: its last address byte, the host it is on, and whether it drains.
#[derive(Clone, Copy)]
pub struct Task {
    pub last: u8,
    pub host: u8,
    pub draining: bool,
}

pub fn task(last: u8, host: u8) -> Task {
    Task { last, host, draining: false }
}

pub fn mesh_id() -> NetworkId {
    NetworkId("ingressnetworkidoflength25".into())
}

pub fn mesh() -> DesiredNetwork {
    DesiredNetwork {
        id: mesh_id(),
        name: "ingress".into(),
        kind: NetworkKind::Mesh { vni: 4096, vxlan_port: 4789 },
        // The hosts' own range, as happens in practice.
        subnets: vec![Subnet { net: "10.99.0.0/24".parse().unwrap(), gateway: Some("10.99.0.1".parse().unwrap()) }],
        ..overlay()
    }
}

pub fn host_address(host: u8) -> IpAddr {
    format!("10.99.0.{host}").parse().unwrap()
}

/// Returns the host's load balancer address on the overlay.
pub fn balancer_address(host: u8) -> IpAddr {
    format!("10.0.1.{}", 200 + host).parse().unwrap()
}

pub fn remote(address: IpAddr, host: u8) -> RemoteEndpoint {
    RemoteEndpoint {
        addresses: vec![address],
        mac: mac_from_ip(address),
        tunnel: host_address(host),
        responds_to_probes: false,
    }
}

/// Returns the state that managers would send one of the hosts.
pub fn state(generation: u64, own: u8, hosts: u8, tasks: &[Task]) -> ClusterNetState {
    let others: Vec<u8> = (1..=hosts).filter(|host| *host != own).collect();
    let address = |task: &Task| -> IpAddr { format!("10.0.1.{}", task.last).parse().unwrap() };
    let mut on_overlay: Vec<_> = others.iter().map(|host| remote(balancer_address(*host), *host)).collect();
    let elsewhere = tasks.iter().filter(|task| task.host != own);
    on_overlay.extend(elsewhere.map(|task| remote(address(task), task.host)));
    let on_mesh = others.iter().map(|host| remote(mesh_address(*host), *host));
    let ingress = |port: u16, target: u16, protocol| DesiredIngressPort {
        service: service_id(),
        published_port: port,
        target_port: target,
        protocol,
        by_source: false,
        is_loopback: false,
        backends: tasks.iter().filter_map(|task| ingress_backend(task, own)).collect(),
    };
    ClusterNetState {
        generation,
        data_path_address: Some(host_address(own)),
        networks: vec![overlay(), mesh()],
        remotes: BTreeMap::from([(overlay_id(), on_overlay), (mesh_id(), on_mesh.collect())]),
        load_balancer_addresses: BTreeMap::from([
            (overlay_id(), format!("{}/24", balancer_address(own)).parse().unwrap()),
            (mesh_id(), format!("{}/24", mesh_address(own)).parse().unwrap()),
        ]),
        services: vec![DesiredService {
            id: service_id(),
            name: "web".into(),
            aliases: Vec::new(),
            network: overlay_id(),
            vip: Some(VIP.parse().unwrap()),
            vip_ipv6: None,
            by_source: false,
            resolves_to_own_task: false,
            backends: tasks
                .iter()
                .map(|task| ServiceBackend {
                    task: TaskId(format!("task{}", task.last)),
                    address: address(task),
                    name: format!("web.{0}.task{0}", task.last),
                    aliases: Vec::new(),
                    weight: u16::from(!task.draining),
                })
                .collect(),
        }],
        ingress: vec![
            ingress(8080, 80, Protocol::Tcp),
            ingress(9090, 90, Protocol::Tcp),
            ingress(5353, 53, Protocol::Udp),
        ],
        ..ClusterNetState::default()
    }
}

pub fn mesh_address(host: u8) -> IpAddr {
    format!("10.99.0.{}", 100 + host).parse().unwrap()
}

pub fn ingress_backend(task: &Task, own: u8) -> Option<IngressBackend> {
    let id = TaskId(format!("task{}", task.last));
    if task.host == own {
        let container = container(task.last);
        let draining = task.draining;
        return Some(IngressBackend::Local { task: id, container, draining, target_port: None });
    }
    (!task.draining).then(|| IngressBackend::Remote { task: id, node_address: mesh_address(task.host), ipv6: true })
}

/// Test hosts with tasks that reply with their number on TCP ports 80 and 90 and UDP port 53.
pub struct Cluster {
    pub hosts: Vec<Lab>,
    pub tasks: BTreeMap<u8, Namespace>,
    pub generation: u64,
}

impl Cluster {
    pub async fn start(hosts: u8, tasks: &[Task]) -> Self {
        let mut cluster = Self { hosts: Lab::several(hosts), tasks: BTreeMap::new(), generation: 0 };
        for host in &cluster.hosts {
            host.client.put_network(gateway_bridge()).await.unwrap();
        }
        cluster.tell(&[]).await;
        for task in tasks {
            let namespace = Namespace::new();
            cluster
                .host(task.host)
                .client
                .connect_container(connect_request(attachments(task.last, &namespace)))
                .await
                .unwrap();
            namespace.serve_tcp(80, &task.last.to_string());
            namespace.serve_tcp_echo(90, &task.last.to_string());
            namespace.serve_udp(53, &task.last.to_string());
            cluster.tasks.insert(task.last, namespace);
        }
        cluster.tell(tasks).await;
        for host in &cluster.hosts {
            host.assert_converged().await;
        }
        cluster
    }

    pub async fn tell(&mut self, tasks: &[Task]) {
        self.generation += 1;
        for host in 1..=self.count() {
            self.tell_one(host, tasks).await;
        }
    }

    pub async fn tell_one(&self, host: u8, tasks: &[Task]) {
        let state = state(self.generation, host, self.count(), tasks);
        self.host(host).client.set_cluster_state(state).await.unwrap();
    }

    pub fn count(&self) -> u8 {
        u8::try_from(self.hosts.len()).unwrap()
    }

    pub fn host(&self, number: u8) -> &Lab {
        &self.hosts[usize::from(number) - 1]
    }

    pub fn outside(&self) -> &Namespace {
        &self.hosts[0].outside
    }
}
