//! Tests of the swarm section on one node: overlays, virtual IPs and the routing mesh.

use crate::common::swarm::{attachments, container, gateway_bridge, overlay, overlay_id, service_id, spread};
use crate::common::{
    HOST, Lab, Namespace, OUTSIDE, SteadySender, ask_udp, bridge_network, connect_request, endpoint, port, wait_for,
};
use skep_model::ErrorKind;
use skep_model::id::TaskId;
use skep_model::network::Protocol;
use skep_model::network_state::{
    ClusterNetState, DesiredIngressPort, DesiredService, IngressBackend, LocalNetState, ServiceBackend, Subnet,
};
use skep_netd::LoadBalancerSetting;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

const VIP: &str = "10.0.1.100";
/// Last address bytes of the outside clients.
const CLIENTS: std::ops::Range<u8> = 101..141;

fn state(generation: u64, backends: &[(u8, u16)]) -> ClusterNetState {
    let backend = |(last, weight): &(u8, u16)| ServiceBackend {
        task: TaskId(format!("task{last}")),
        address: format!("10.0.1.{last}").parse().unwrap(),
        name: format!("web.{last}.task{last}"),
        aliases: Vec::new(),
        weight: *weight,
    };
    let live = backends.iter().filter(|(_, weight)| *weight > 0);
    let local = live.map(|(last, _)| IngressBackend::Local {
        task: TaskId(format!("task{last}")),
        container: container(*last),
        draining: false,
        target_port: None,
    });
    ClusterNetState {
        generation,
        networks: vec![overlay()],
        load_balancer_addresses: BTreeMap::from([(overlay_id(), "10.0.1.2/24".parse().unwrap())]),
        services: vec![DesiredService {
            id: service_id(),
            name: "web".into(),
            aliases: Vec::new(),
            network: overlay_id(),
            vip: Some(VIP.parse().unwrap()),
            vip_ipv6: None,
            by_source: false,
            resolves_to_own_task: false,
            backends: backends.iter().map(backend).collect(),
        }],
        ingress: vec![DesiredIngressPort {
            service: service_id(),
            published_port: 8080,
            target_port: 80,
            protocol: Protocol::Tcp,
            by_source: false,
            is_loopback: false,
            backends: local.collect(),
        }],
        ..ClusterNetState::default()
    }
}

/// Starts three tasks that reply with their number on TCP ports 80 and 90 and UDP port 53.
async fn tasks(lab: &Lab, generation: u64) -> Vec<Namespace> {
    lab.client.put_network(gateway_bridge()).await.unwrap();
    lab.client.set_cluster_state(state(generation, &[])).await.unwrap();
    let tasks: Vec<Namespace> = (0..3).map(|_| Namespace::new()).collect();
    for (task, last) in tasks.iter().zip(10..) {
        lab.client.connect_container(connect_request(attachments(last, task))).await.unwrap();
        task.serve_tcp(80, &last.to_string());
        task.serve_tcp_echo(90, &last.to_string());
        task.serve_udp(53, &last.to_string());
    }
    tasks
}

fn even(count: usize) -> BTreeMap<String, usize> {
    ["10", "11", "12"].iter().map(|name| ((*name).to_owned(), count)).collect()
}

#[tokio::test]
async fn a_virtual_address_spreads_evenly_drains_and_forgets() {
    let lab = Lab::new();
    let tasks = tasks(&lab, 1).await;
    assert!(tasks[0].get(VIP, 80).is_err(), "no backend yet");
    lab.client.set_cluster_state(state(2, &[(10, 1), (11, 1), (12, 1)])).await.unwrap();
    lab.assert_converged().await;

    assert_eq!(spread((0..30).map(|_| tasks[0].get(VIP, 80).unwrap())), even(10));
    assert_eq!(tasks[0].get("10.0.1.11", 80).unwrap(), "11 10.0.1.10", "tasks reach each other directly");
    assert!(tasks[1].pings(VIP));

    let mut open: Vec<TcpStream> = tasks[0].enter(|| (0..3).map(|_| TcpStream::connect((VIP, 90)).unwrap()).collect());
    let socket = tasks[0].enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let service: SocketAddr = format!("{VIP}:53").parse().unwrap();
    let first = ask_udp(&socket, service).unwrap();
    assert_eq!(ask_udp(&socket, service).unwrap(), first, "a flow stays where it is");
    let stuck: u8 = first.split(' ').next().unwrap().parse().unwrap();

    // Drained: open connections live on, new ones go elsewhere.
    let weights: Vec<(u8, u16)> = (10..13).map(|last| (last, u16::from(last != stuck))).collect();
    lab.client.set_cluster_state(state(3, &weights)).await.unwrap();
    let responses = spread((0..20).map(|_| tasks[0].get(VIP, 80).unwrap()));
    assert_eq!(responses.len(), 2);
    assert!(
        !responses.contains_key(&stuck.to_string()) && responses.values().all(|count| *count == 10),
        "{responses:?}"
    );
    for stream in &mut open {
        stream.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0; 2]).unwrap();
    }
    // UDP flows of a draining backend move at once, except with IPVS, which uses one service for TCP and UDP.
    if crate::common::balancer() != LoadBalancerSetting::Ipvs {
        wait_for("a backend that stays", || ask_udp(&socket, service).is_ok_and(|response| response != first));
    }

    // Removed: its UDP conntrack entries are deleted.
    let rest: Vec<(u8, u16)> = weights.into_iter().filter(|(last, _)| *last != stuck).collect();
    lab.client.set_cluster_state(state(4, &rest)).await.unwrap();
    wait_for("another backend", || ask_udp(&socket, service).is_ok_and(|response| response != first));
    lab.assert_converged().await;
}

#[tokio::test]
async fn the_mesh_spreads_keeps_the_client_and_refuses_without_backends() {
    let lab = Lab::new();
    let tasks = tasks(&lab, 1).await;
    for asked in [lab.outside.get(HOST, 8080), lab.host.get("127.0.0.1", 8080), tasks[0].get(HOST, 8080)] {
        assert_eq!(asked.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    }

    lab.client.set_cluster_state(state(2, &[(10, 1), (11, 1), (12, 1)])).await.unwrap();
    lab.assert_converged().await;
    let responses: Vec<String> = (0..30).map(|_| lab.outside.get(HOST, 8080).unwrap()).collect();
    assert!(responses.iter().all(|response| response.ends_with(OUTSIDE)), "{responses:?}");
    assert_eq!(spread(responses.into_iter()), even(10));
    assert_eq!(spread((0..6).map(|_| lab.host.get("127.0.0.1", 8080).unwrap())), even(2));
    assert_eq!(spread((0..6).map(|_| lab.host.get(HOST, 8080).unwrap())), even(2));
    assert_eq!(spread((0..6).map(|_| tasks[0].get(HOST, 8080).unwrap())), even(2));
    // Tasks have a way out by the gateway bridge.
    lab.outside.serve_tcp(7000, "outside");
    assert_eq!(tasks[0].get(OUTSIDE, 7000).unwrap(), format!("outside {HOST}"));
}

#[tokio::test]
async fn the_hosts_own_ipv6_loopback_is_answered_at_once() {
    let lab = Lab::new();
    let mut bridge = gateway_bridge();
    bridge.subnets.push(Subnet { net: "fd30::/64".parse().unwrap(), gateway: Some("fd30::1".parse().unwrap()) });
    lab.client.put_network(bridge).await.unwrap();
    lab.client.set_cluster_state(state(1, &[(10, 1)])).await.unwrap();
    let namespace = Namespace::new();
    let mut attachments = attachments(10, &namespace);
    attachments[1].addresses.push("fd30::10/64".parse().unwrap());
    lab.client.connect_container(connect_request(attachments)).await.unwrap();
    lab.wait_converged().await;
    // Refused by the host or by the task, where nothing listens.
    let error = lab.host.get("::1", 8080).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn a_udp_flow_from_outside_ends_when_its_port_becomes_private() {
    let lab = Lab::new();
    let _tasks = tasks(&lab, 1).await;
    let socket = lab.outside.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let address = format!("{HOST}:5353").parse().unwrap();
    for (generation, is_loopback) in [(2, false), (3, true), (4, false)] {
        let mut state = state(generation, &[(10, 1)]);
        state.ingress[0] = DesiredIngressPort {
            published_port: 5353,
            target_port: 53,
            protocol: Protocol::Udp,
            is_loopback,
            ..state.ingress[0].clone()
        };
        lab.client.set_cluster_state(state).await.unwrap();
        wait_for("the flow to follow its port", || ask_udp(&socket, address).is_err() == is_loopback);
    }
}

#[tokio::test]
async fn a_continuous_udp_flow_reaches_a_backend_added_later() {
    let lab = Lab::new();
    let tasks = tasks(&lab, 1).await;
    let with_udp = |generation, backends: &[(u8, u16)]| {
        let mut state = state(generation, backends);
        let port = DesiredIngressPort {
            published_port: 5353,
            target_port: 53,
            protocol: Protocol::Udp,
            ..state.ingress[0].clone()
        };
        state.ingress.push(port);
        state
    };
    let web = Namespace::new();
    web.serve_udp(53, "web");
    lab.client.put_network(bridge_network(1)).await.unwrap();
    let mut attachment = endpoint(1, 2, &web.path());
    attachment.ports = vec![port(None, 5454, 53, Protocol::Udp)];
    let senders = [
        SteadySender::start(&tasks[0], VIP, 53),
        SteadySender::start(&lab.outside, HOST, 5353),
        SteadySender::start(&lab.host, "127.0.0.1", 5353),
        SteadySender::start(&lab.outside, HOST, 5454),
    ];
    // At first there are no ports either.
    for round in 0..2 {
        for sender in &senders {
            wait_for("datagrams in vain", || sender.in_vain() > 3);
        }
        lab.client.set_cluster_state(with_udp(2 + 2 * round, &[(10, 1)])).await.unwrap();
        lab.client.connect_container(connect_request(vec![attachment.clone()])).await.unwrap();
        for (number, sender) in senders.iter().enumerate() {
            wait_for(&format!("an answer to sender {number}"), || sender.in_vain() == 0);
        }
        lab.client.set_cluster_state(with_udp(3 + 2 * round, &[])).await.unwrap();
        lab.client.disconnect_container(&attachment.container).await.unwrap();
    }
}

/// Returns the backend that answers each outside client, and each task that asks the virtual address.
fn partners(lab: &Lab, tasks: &[Namespace]) -> Vec<String> {
    let outside = CLIENTS.map(|client| {
        let mut response = String::new();
        lab.outside.enter(|| connect_from(client, HOST, 8080)).read_to_string(&mut response).unwrap();
        response
    });
    let inside = tasks.iter().map(|task| task.get(VIP, 80).unwrap());
    outside.chain(inside).map(|response| response.split(' ').next().unwrap().to_owned()).collect()
}

/// Connects from the given client address.
fn connect_from(client: u8, host: &str, port: u16) -> TcpStream {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
    let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
    bind(socket.as_raw_fd(), &SockaddrIn::new(10, 99, 0, client, 0)).unwrap();
    let target: SocketAddrV4 = format!("{host}:{port}").parse().unwrap();
    connect(socket.as_raw_fd(), &SockaddrIn::from(target)).unwrap();
    TcpStream::from(socket)
}

#[tokio::test]
async fn with_affinity_a_client_stays_with_one_task_while_that_is_there() {
    let lab = Lab::new();
    let tasks = tasks(&lab, 1).await;
    for client in CLIENTS {
        lab.outside.run(&format!("ip address add 10.99.0.{client}/24 dev p1"));
    }
    let with_affinity = |generation, backends: &[(u8, u16)]| {
        let mut state = state(generation, backends);
        state.services[0].by_source = true;
        state.ingress[0].by_source = true;
        state
    };
    lab.client.set_cluster_state(with_affinity(2, &[(10, 1), (11, 1), (12, 1)])).await.unwrap();
    lab.assert_converged().await;
    let before = partners(&lab, &tasks);
    assert_eq!(spread(before[..CLIENTS.len()].iter().cloned()).len(), 3, "everybody has clients: {before:?}");
    assert_eq!(partners(&lab, &tasks), before);
    lab.client.set_cluster_state(with_affinity(3, &[(10, 1), (12, 1)])).await.unwrap();
    lab.assert_converged().await;
    let after = partners(&lab, &tasks);
    let moved = before.iter().zip(&after).filter(|(before, after)| before != after && *before != "11").count();
    let stayed = before.iter().filter(|before| *before != "11").count();
    assert!(!after.contains(&"11".to_owned()));
    // IPVS rebuilds its hash table, which moves a few clients.
    assert!(moved * 4 <= stayed, "{moved} of {stayed} moved");
    // Without source affinity, round robin resumes.
    lab.client.set_cluster_state(state(4, &[(10, 1), (11, 1), (12, 1)])).await.unwrap();
    lab.assert_converged().await;
    assert_eq!(spread((0..30).map(|_| lab.outside.get(HOST, 8080).unwrap())), even(10));
}

#[tokio::test]
async fn older_generations_are_refused_and_leaving_leaves_nothing() {
    let lab = Lab::new();
    let before = lab.kernel_state();
    lab.client.set_cluster_state(state(5, &[])).await.unwrap();
    let error = lab.client.set_cluster_state(state(4, &[])).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict);
    assert_eq!(lab.client.status().await.unwrap().cluster_generation, 5);
    assert_ne!(lab.kernel_state(), before);

    lab.client.clear_cluster_state().await.unwrap();
    assert_eq!(lab.kernel_state(), before);
    assert_eq!(lab.overlay_namespaces(), 0);
    lab.client.set_cluster_state(state(1, &[])).await.unwrap();
    lab.client.clear_cluster_state().await.unwrap();
    lab.assert_converged().await;
}

#[tokio::test]
async fn a_backend_on_an_unknown_node_is_said_to_be_so() {
    let lab = Lab::new();
    let mut state = state(1, &[]);
    state.ingress[0].backends = vec![IngressBackend::Remote {
        task: TaskId("far".into()),
        node_address: "10.99.0.9".parse().unwrap(),
        ipv6: false,
    }];
    lab.client.set_cluster_state(state).await.unwrap();
    let failing = lab.client.status().await.unwrap().failing;
    assert_eq!(failing, ["ingress 8080: task far is on a node that this one does not know as 10.99.0.9"]);
    let status = lab.client.status().await.unwrap();
    let expect = if crate::common::balancer() == LoadBalancerSetting::Ipvs { "ipvs" } else { "nftables" };
    assert_eq!(status.balancer, expect);
    assert_ne!(status.pid, 0);
}

#[tokio::test]
async fn a_mesh_port_may_not_take_a_published_one() {
    let lab = Lab::new();
    let web = Namespace::new();
    lab.client.put_network(bridge_network(1)).await.unwrap();
    let mut attachment = endpoint(1, 2, &web.path());
    attachment.ports = vec![port(None, 8080, 80, Protocol::Tcp)];
    lab.client.connect_container(connect_request(vec![attachment.clone()])).await.unwrap();
    lab.client.set_cluster_state(state(1, &[])).await.unwrap();
    let failing = lab.client.status().await.unwrap().failing;
    let taken = |address: &str| format!("Bind for {address}:8080 failed: port is already allocated");
    assert_eq!(failing, [taken("0.0.0.0"), taken("[::]")]);
    lab.client.disconnect_container(&attachment.container).await.unwrap();
    lab.wait_not_failing().await;
}

/// Returns an overlay's table as `ipvsadm` lists it, without counters.
fn ipvs_of_overlay(lab: &Lab) -> Vec<String> {
    lines_of_ipvs(&lab.run_in_overlay(&overlay_id(), "ipvsadm -L -n"))
}

fn lines_of_ipvs(text: &str) -> Vec<String> {
    let words = |line: &str| line.split_whitespace().take(4).collect::<Vec<_>>().join(" ");
    text.lines().filter(|line| line.starts_with("FWM") || line.contains("Masq")).map(words).collect()
}

#[tokio::test]
#[ignore = "needs a kernel with IPVS: cargo xtask stock-kernel"]
async fn ipvs_holds_what_is_desired_and_nothing_else() {
    let mut lab = Lab::new();
    let tasks = tasks(&lab, 1).await;
    lab.client.set_cluster_state(state(2, &[(10, 1), (11, 1), (12, 0)])).await.unwrap();
    lab.assert_converged().await;
    // The virtual address 10.0.1.100 as a number.
    let service = ["FWM 167772516 wrr", "-> 10.0.1.10:0 Masq 1", "-> 10.0.1.11:0 Masq 1", "-> 10.0.1.12:0 Masq 0"];
    assert_eq!(ipvs_of_overlay(&lab), service);
    // A port has one IPVS service per address family, whatever its backends.
    let mesh =
        ["FWM 1558192016 wrr", "-> 172.30.9.10:80 Masq 1", "-> 172.30.9.11:80 Masq 1", "FWM 1558192016 IPv6 wrr"];
    assert_eq!(lines_of_ipvs(&lab.host.run("ipvsadm -L -n")), mesh);
    let timeouts = lab.run_in_overlay(&overlay_id(), "ipvsadm -L --timeout");
    assert!(timeouts.contains("432000 3600 300"), "{timeouts}");

    // Killing netd changes nothing, and the next netd repairs manual changes.
    lab.kill_netd();
    assert_eq!(tasks[0].get(VIP, 80).unwrap().len(), "10 10.0.1.2".len());
    lab.run_in_overlay(&overlay_id(), "ipvsadm -d -f 167772516 -r 10.0.1.10; ipvsadm -A -f 7 -s rr");
    lab.host.run("ipvsadm -E -f 1558192016 -s rr; ipvsadm -A -t 10.99.0.1:999 -s rr; ipvsadm -A -f 9 -s rr");
    lab.start_netd();
    lab.wait_not_failing().await;
    lab.wait_converged().await;
    assert_eq!(ipvs_of_overlay(&lab), service);
    let host = lab.host.run("ipvsadm -L -n");
    assert!(host.contains("FWM  1558192016 wrr"), "{host}");
    assert!(host.contains("FWM  9 rr") && host.contains("10.99.0.1:999 rr"), "what others balance stays: {host}");
    assert!(lab.client.status().await.unwrap().repairs >= 2);

    lab.client.clear_cluster_state().await.unwrap();
    assert!(!lab.host.run("ipvsadm -L -n").contains("1558192016"));
}

#[tokio::test]
#[ignore = "needs a kernel with IPVS: cargo xtask stock-kernel"]
async fn ipvs_lets_open_connections_of_the_mesh_end_in_peace() {
    let lab = Lab::new();
    let _tasks = tasks(&lab, 1).await;
    let mut cluster = state(2, &[(10, 1)]);
    cluster.ingress[0].target_port = 90;
    lab.client.set_cluster_state(cluster.clone()).await.unwrap();
    let mut stream = lab.outside.enter(|| TcpStream::connect((HOST, 8080)).unwrap());
    stream.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
    let mut ask = || {
        let mut response = [0; 2];
        stream.write_all(b"x").and_then(|()| stream.read_exact(&mut response)).map(|()| response)
    };
    assert_eq!(&ask().unwrap(), b"10");
    let mut drained = cluster;
    drained.generation = 3;
    drained.ingress[0].backends = state(3, &[(11, 1)]).ingress[0].backends.clone();
    drained.ingress[0].backends.push(IngressBackend::Local {
        task: TaskId("task10".into()),
        container: container(10),
        draining: true,
        target_port: None,
    });
    lab.client.set_cluster_state(drained).await.unwrap();
    assert_eq!(&ask().unwrap(), b"10", "the open connection stays");
    let mut other = lab.outside.enter(|| TcpStream::connect((HOST, 8080)).unwrap());
    let mut response = [0; 2];
    other.write_all(b"x").and_then(|()| other.read_exact(&mut response)).unwrap();
    assert_eq!(&response, b"11", "a new one goes elsewhere");
}

#[tokio::test]
async fn an_unreadable_state_leaves_the_kernel_alone_until_its_sections_are_sent_again() {
    let mut lab = Lab::new();
    let tasks = tasks(&lab, 1).await;
    lab.client.set_cluster_state(state(2, &[(10, 1)])).await.unwrap();
    let endpoints: Vec<_> = tasks.iter().zip(10..).flat_map(|(task, last)| attachments(last, task)).collect();
    let resolvers = tasks.iter().map(|task| (task.path(), Default::default())).collect();
    let local = LocalNetState { networks: vec![gateway_bridge()], endpoints, resolvers, ..LocalNetState::default() };
    let links = |lab: &Lab| lab.host.run("ip -o link | cut -d: -f1,2");
    let before = links(&lab);
    let check = async |lab: &Lab, is_held: bool| {
        let failing = lab.client.status().await.unwrap().failing;
        assert_eq!(failing.iter().any(|line| line.contains("unreadable")), is_held, "{failing:?}");
        assert_eq!(links(lab), before);
        assert!(lab.outside.get(HOST, 8080).unwrap().starts_with("10 "));
        assert!(tasks[1].get(VIP, 80).unwrap().starts_with("10 "));
    };
    let cases: [&[&str]; 4] = [&["netd.state"], &["netd.cluster"], &["netd.changes"], &["netd.state", "netd.cluster"]];
    for (files, generation) in cases.into_iter().zip(3..) {
        lab.restart_netd_damaged(files);
        check(&lab, true).await;
        lab.client.connect_container(connect_request(attachments(10, &tasks[0]))).await.unwrap_err();
        // Neither a write nor another restart turns a lost section into an empty one.
        lab.client.set_managers_unreachable(false).await.unwrap();
        lab.restart_netd_damaged(&[]);
        check(&lab, true).await;
        lab.client.replace_local_state(local.clone()).await.unwrap();
        check(&lab, files != ["netd.state"]).await;
        lab.client.set_cluster_state(state(generation, &[(10, 1)])).await.unwrap();
        check(&lab, false).await;
        lab.wait_converged().await;
    }
}
