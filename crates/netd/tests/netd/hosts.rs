//! Tests of swarm networking across hosts: tunnels, virtual IPs and the routing mesh. Each host is a network namespace
//! with its own netd.

use crate::common::cluster::{Cluster, Task, VIP, host_address, state, task};
use crate::common::swarm::{attachments, container, gateway_bridge, overlay_id, spread};
use crate::common::{Lab, Namespace, OUTSIDE, ask_udp, connect_request, wait_for};
use skep_model::network::mac_from_ip;
use skep_model::network_state::Subnet;
use skep_model::packet_path_trace::RouteToBackend;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};

fn even(tasks: &[Task], count: usize) -> BTreeMap<String, usize> {
    tasks.iter().map(|task| (task.last.to_string(), count)).collect()
}

/// Returns the static entries of the overlay's tunnel: (MAC, node) and (address, MAC).
fn entries(host: &Lab) -> (BTreeSet<String>, BTreeSet<String>) {
    let fdb = host.run_in_overlay(&overlay_id(), "bridge fdb show dev vxlan0 | grep dst | awk '{print $1, $3}'");
    let neighbours =
        host.run_in_overlay(&overlay_id(), "ip neigh show dev vxlan0 nud permanent | awk '{print $1, $3}'");
    let lines = |text: String| text.lines().map(str::to_owned).collect();
    (lines(fdb), lines(neighbours))
}

/// Counts the ARP frames, and the IPv4 packets to `address`, that `host` sends into its tunnels while `action` runs.
/// The link's own counters would include netd's probes.
fn count_tunnel_frames(host: &Lab, address: Ipv4Addr, action: impl FnOnce()) -> u64 {
    // The offsets are those of the inner EtherType and destination address, in bits from the outer UDP header.
    let arp = "udp dport 4789 @th,224,16 0x0806 counter name sent";
    let ipv4 = format!("udp dport 4789 @th,224,16 0x0800 @th,368,32 {} counter name sent", address.to_bits());
    let chain = format!("chain output {{ type filter hook output priority 0; {arp}; {ipv4}; }}");
    host.host.run(&format!("nft 'table ip frames {{ counter sent {{ }}; {chain}; }}'"));
    action();
    let counter = host.host.run("nft list counter ip frames sent && nft delete table ip frames");
    counter.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn tasks_on_three_hosts_share_an_overlay() {
    let tasks = [task(10, 1), task(11, 1), task(12, 2), task(13, 3)];
    let mut cluster = Cluster::start(3, &tasks).await;
    for (from, namespace) in &cluster.tasks {
        for to in tasks.map(|task| task.last) {
            assert_eq!(namespace.get(&format!("10.0.1.{to}"), 80).unwrap(), format!("{to} 10.0.1.{from}"));
        }
        assert!(namespace.pings(VIP) && namespace.pings("10.0.1.12"));
        assert_eq!(spread((0..20).map(|_| namespace.get(VIP, 80).unwrap())), even(&tasks, 5), "from {from}");
        assert_eq!(spread((0..8).map(|_| namespace.get_udp(VIP, 53).unwrap())), even(&tasks, 2), "from {from}");
        assert!(namespace.run("ip link show eth0").contains("mtu 1450"));
    }
    let first = cluster.host(1);
    let tunnel = first.run_in_overlay(&overlay_id(), "ip -d link show vxlan0");
    for part in ["id 4097", "local 10.99.0.1", "dstport 4789", "nolearning", "proxy", "mtu 1450"] {
        assert!(tunnel.contains(part), "{part} in {tunnel}");
    }
    // Exactly two tasks and two balancers, nothing learned.
    let (mac_entries, neighbours) = entries(first);
    let mac_entry = |last: u8, host: u8| format!("02:42:0a:00:01:{last:02x} 10.99.0.{host}");
    assert_eq!(mac_entries, BTreeSet::from([mac_entry(12, 2), mac_entry(13, 3), mac_entry(202, 2), mac_entry(203, 3)]));
    let neighbour = |last: u8| format!("10.0.1.{last} 02:42:0a:00:01:{last:02x}");
    assert_eq!(neighbours, [12, 13, 202, 203].map(neighbour).into());
    let frames_to = |address: &str, is_assigned: bool| {
        let request = || assert_eq!(cluster.tasks[&10].get(address, 80).is_ok(), is_assigned);
        count_tunnel_frames(first, address.parse().unwrap(), request)
    };
    assert!(frames_to("10.0.1.12", true) > 0);
    assert_eq!(frames_to("10.0.1.99", false), 0, "nothing is sent for an unassigned address");

    // A removed task's entries go, and its VIP no longer leads there.
    let rest = [task(10, 1), task(11, 1), task(13, 3)];
    cluster.tell(&rest).await;
    let (mac_entries, neighbours) = entries(cluster.host(1));
    assert_eq!(mac_entries, BTreeSet::from([mac_entry(13, 3), mac_entry(202, 2), mac_entry(203, 3)]));
    assert_eq!(neighbours, [13, 202, 203].map(neighbour).into());
    assert!(cluster.tasks[&10].get("10.0.1.12", 80).is_err());
    assert_eq!(spread((0..9).map(|_| cluster.tasks[&10].get(VIP, 80).unwrap())), even(&rest, 3));
    for host in &cluster.hosts {
        host.assert_converged().await;
    }
}

/// A machine on a network of the hosts' that has the same range as the tasks' overlay.
#[tokio::test]
async fn a_client_with_an_address_of_the_overlays_range_is_answered() {
    let tasks = [task(10, 1), task(12, 2)];
    let cluster = Cluster::start(2, &tasks).await;
    cluster.outside().run("ip addr add 10.0.1.254/24 dev p1");
    for number in [1, 2] {
        cluster.host(number).host.run(&format!("ip addr add 10.0.1.{}/24 dev eth0", 240 + number));
        let address = format!("10.0.1.{}", 240 + number);
        // By tasks here and on the other host.
        let pages: BTreeSet<String> = (0..4).map(|_| cluster.outside().get(&address, 8080).unwrap()).collect();
        assert_eq!(pages, ["10 172.30.9.1".to_owned(), "12 172.30.9.1".to_owned()].into());
        let responses = (0..4).map(|_| cluster.outside().get_udp(&address, 5353));
        assert_eq!(spread(responses.map(Result::unwrap)), even(&tasks, 2));
        // Other clients keep their source address.
        let page = cluster.outside().get(&format!("10.99.0.{number}"), 8080).unwrap();
        assert!(page.ends_with(OUTSIDE), "{page}");
        cluster.host(number).assert_converged().await;
    }
}

#[tokio::test]
async fn a_host_does_not_track_what_its_tunnels_carry() {
    let cluster = Cluster::start(2, &[task(10, 1), task(12, 2)]).await;
    let host = &cluster.host(2).host;
    let count = |hook: &str| {
        let rules = "udp dport 4789 ct state untracked counter; udp dport 4789 ct state != untracked counter;";
        format!("chain {hook} {{ type filter hook {hook} priority 0; {rules} }};")
    };
    host.run(&format!("nft 'table ip count {{ {} {} }}'", count("input"), count("output")));
    assert_eq!(cluster.tasks[&10].get("10.0.1.12", 80).unwrap(), "12 10.0.1.10");
    let listing = host.run("nft list table ip count");
    let counted = |line: &&str| line.contains("counter") && !line.contains("packets 0 ");
    let counted: Vec<&str> = listing.lines().filter(counted).collect();
    assert!(counted.len() == 2 && counted.iter().all(|line| line.contains("state untracked")), "{listing}");
}

#[tokio::test]
async fn foreign_changes_of_the_tunnel_are_repaired() {
    let tasks = [task(10, 1), task(12, 2)];
    let cluster = Cluster::start(2, &tasks).await;
    let first = cluster.host(1);
    let before = entries(first);
    let mac = "02:42:0a:00:01:0c";
    let damages = [
        format!("bridge fdb del {mac} dev vxlan0 self"),
        format!("bridge fdb del {mac} dev vxlan0 master"),
        "ip neigh del 10.0.1.12 dev vxlan0".to_owned(),
        format!("bridge fdb replace {mac} dev vxlan0 dst 10.99.0.77 self permanent"),
        "bridge fdb append 02:42:0a:00:01:63 dev vxlan0 dst 10.99.0.77 self permanent".to_owned(),
        "ip neigh replace 10.0.1.12 lladdr 02:42:0a:00:01:63 dev vxlan0 nud permanent".to_owned(),
        "bridge link set dev vxlan0 learning on".to_owned(),
        "ip link del vxlan0".to_owned(),
    ];
    for damage in damages {
        let repairs = first.client.status().await.unwrap().repairs;
        first.run_in_overlay(&overlay_id(), &damage);
        // Only a kernel event can trigger the repair in time: the periodic check is half a minute away.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(25);
        while first.client.status().await.unwrap().repairs == repairs {
            assert!(std::time::Instant::now() < deadline, "not repaired: {damage}");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        first.wait_converged().await;
        assert_eq!(entries(first), before, "{damage}");
        assert_eq!(cluster.tasks[&10].get("10.0.1.12", 80).unwrap(), "12 10.0.1.10", "{damage}");
    }
}

#[tokio::test]
async fn a_task_that_poses_as_another_takes_nothing_away() {
    let tasks = [task(10, 1), task(11, 1), task(12, 2)];
    let cluster = Cluster::start(2, &tasks).await;
    // A neighbouring task takes the remote task's MAC address and sends from it.
    cluster.tasks[&11].run("ip link set eth0 down; ip link set eth0 address 02:42:0a:00:01:0c; ip link set eth0 up");
    let _ = cluster.tasks[&11].get("10.0.1.10", 80);
    for _ in 0..5 {
        assert_eq!(cluster.tasks[&10].get("10.0.1.12", 80).unwrap(), "12 10.0.1.10");
    }
}

#[tokio::test]
async fn forged_frames_are_dropped_and_counted() {
    let tasks = [task(10, 1), task(11, 1), task(12, 2)];
    let mut cluster = Cluster::start(2, &tasks).await;
    let client = cluster.host(1).client.clone();
    let forged = async || {
        client.verify_kernel_state().await.unwrap();
        let counters = client.status().await.unwrap().counters;
        counters.forged_frames.get(&overlay_id()).copied().unwrap_or_default()
    };
    assert_eq!(forged().await, 0);
    let hostile = &cluster.tasks[&11];
    // The task claims the IP addresses of a neighbour, a remote task and the service, using its own MAC address.
    for (number, victim) in [(1, "10.0.1.10"), (2, "10.0.1.12"), (3, VIP)] {
        hostile.run(&format!(
            "ip address add {victim}/24 dev eth0; busybox arping -U -c 2 -I eth0 -s {victim} {victim} >/dev/null; \
             busybox ping -c 1 -W 1 -I {victim} 10.0.1.1 >/dev/null; ip address del {victim}/24 dev eth0; true"
        ));
        assert!(forged().await >= number * 2, "{victim}: {}", forged().await);
    }
    // The other tasks' ARP caches are unaffected.
    for (from, target, expect) in [(10, "10.0.1.12", "12 10.0.1.10"), (12, "10.0.1.10", "10 10.0.1.12")] {
        assert_eq!(cluster.tasks[&from].get(target, 80).unwrap(), expect);
    }
    assert_eq!(spread((0..6).map(|_| cluster.tasks[&10].get(VIP, 80).unwrap())), even(&tasks, 2));
    for damage in ["nft delete table bridge skep", "nft flush chain bridge skep from_tasks"] {
        cluster.host(1).run_in_overlay(&overlay_id(), damage);
        cluster.host(1).wait_converged().await;
    }
    // A removed task's entries are removed too.
    cluster.tell(&[tasks[0], tasks[2]]).await;
    cluster.host(1).client.disconnect_container(&container(11)).await.unwrap();
    cluster.host(1).assert_converged().await;
    let rules = cluster.host(1).run_in_overlay(&overlay_id(), "nft list table bridge skep");
    assert!(rules.contains("10.0.1.10") && !rules.contains("10.0.1.11"), "{rules}");
}

#[tokio::test]
async fn a_machine_that_is_no_node_is_not_heard_on_an_overlay() {
    let cluster = Cluster::start(2, &[task(10, 1), task(12, 2)]).await;
    let hostile = [2, 0, 0, 0, 0, 66];
    let victim = mac_from_ip("10.0.1.10".parse().unwrap());
    let posed_as = [10, 0, 1, 12];
    // A VXLAN packet with the network's VNI, holding an ARP reply addressed to the first task.
    let forged = [
        &[8, 0, 0, 0, 0, 0x10, 0x01, 0][..],
        &victim,
        &hostile,
        &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2],
        &hostile,
        &posed_as,
        &victim,
        &[10, 0, 1, 10],
    ]
    .concat();
    let ask = || cluster.tasks[&10].get("10.0.1.12", 80);
    assert_eq!(ask().unwrap(), "12 10.0.1.10");
    let socket = cluster.outside().enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    for _ in 0..3 {
        socket.send_to(&forged, "10.99.0.1:4789").unwrap();
        assert_eq!(ask().unwrap(), "12 10.0.1.10");
    }
    let client = &cluster.host(1).client;
    client.verify_kernel_state().await.unwrap();
    assert_eq!(client.status().await.unwrap().counters.foreign_tunnel_packets, 3);
}

#[tokio::test]
async fn a_trace_shows_every_hop_and_what_is_missing() {
    let tasks = [task(10, 1), task(12, 2)];
    let cluster = Cluster::start(2, &tasks).await;
    for _ in 0..4 {
        cluster.tasks[&10].get(VIP, 80).unwrap();
        cluster.outside().get("10.99.0.1", 8080).unwrap();
    }
    let first = cluster.host(1);
    let trace = first.client.trace_service("web").await.unwrap();
    assert_eq!((trace.id.as_str(), trace.networks.len(), trace.ports.len()), ("service1", 1, 3));
    let network = &trace.networks[0];
    assert_eq!((network.namespace.as_str(), network.vip), ("lb_overlayne", Some(VIP.parse().unwrap())));
    assert!(network.problems.is_empty() && network.links["vxlan0"].sent_packets > 0, "{network:?}");
    let ways: Vec<&RouteToBackend> = network.backends.iter().map(|backend| &backend.way).collect();
    assert!(matches!(ways[0], RouteToBackend::Here { counters, .. } if counters.sent_packets > 0), "{ways:?}");
    assert_eq!(*ways[1], RouteToBackend::Tunnel { node: host_address(2) });
    assert!(network.backends.iter().all(|backend| backend.connections >= 1), "{network:?}");
    let port = trace.ports.iter().find(|port| port.published_port == 8080).unwrap();
    assert!(port.backends.iter().all(|backend| backend.connections >= 1), "{port:?}");
    assert!(matches!(port.backends[0].way, RouteToBackend::Here { .. }), "{port:?}");
    assert_eq!(port.backends[1].way, RouteToBackend::Tunnel { node: host_address(2) });
    assert_eq!(first.client.trace_service("service1").await.unwrap().name, "web");
    assert_eq!(first.client.trace_service("nosuch").await.unwrap().id.as_str(), "");
    // Trace on a host that knows a task but not its location.
    let mut lost = state(100, 1, 2, &tasks);
    lost.remotes.clear();
    first.client.set_cluster_state(lost).await.unwrap();
    let trace = first.client.trace_service("web").await.unwrap();
    assert_eq!(trace.networks[0].backends[1].way, RouteToBackend::Nowhere);
}

#[tokio::test]
async fn every_node_leads_to_every_task_and_keeps_the_client() {
    // Two tasks on the first node, one on the second, none on the third.
    let tasks = [task(10, 1), task(11, 1), task(12, 2)];
    let cluster = Cluster::start(3, &tasks).await;
    for host in ["10.99.0.1", "10.99.0.2", "10.99.0.3"] {
        let responses: Vec<String> = (0..12).map(|_| cluster.outside().get(host, 8080).unwrap()).collect();
        assert!(responses.iter().all(|response| response.ends_with(OUTSIDE)), "{host}: {responses:?}");
        assert_eq!(spread(responses.into_iter()), even(&tasks, 4), "by {host}");
        let responses: Vec<String> = (0..6).map(|_| cluster.outside().get_udp(host, 5353).unwrap()).collect();
        assert!(responses.iter().all(|response| response.ends_with(OUTSIDE)), "{host}: {responses:?}");
        assert_eq!(spread(responses.into_iter()), even(&tasks, 2), "UDP by {host}");
    }
    for from in &cluster.hosts {
        for target in ["10.99.0.1", "10.99.0.2", "10.99.0.3", "127.0.0.1"] {
            let responses = (0..6).map(|_| from.host.get(target, 8080).unwrap());
            assert_eq!(spread(responses), even(&tasks, 2), "to {target}");
            assert_eq!(spread((0..3).map(|_| from.host.get_udp(target, 5353).unwrap())), even(&tasks, 1));
        }
    }
    for (last, namespace) in &cluster.tasks {
        for target in ["10.99.0.1", "10.99.0.2", "10.99.0.3"] {
            let responses = (0..6).map(|_| namespace.get(target, 8080).unwrap());
            assert_eq!(spread(responses), even(&tasks, 2), "task {last} to {target}");
        }
    }
    // The hosts' network has the mesh's range and still works.
    assert!(cluster.host(1).host.pings("10.99.0.3") && cluster.host(1).host.pings(OUTSIDE));
}

#[tokio::test]
async fn a_port_that_a_program_serves_stays_with_it_on_its_node() {
    let mut cluster = Cluster::start(2, &[task(12, 2)]).await;
    let second = cluster.host(2);
    second.client.clear_cluster_state().await.unwrap();
    let program = second.host.enter(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    program.set_nonblocking(true).unwrap();
    cluster.tell(&[task(12, 2)]).await;
    let second = cluster.host(2);
    for (client, address) in [(cluster.outside(), "10.99.0.2"), (&second.host, "127.0.0.1")] {
        let _client = client.enter(|| TcpStream::connect((address, 8080)).unwrap());
        wait_for("the program's client", || program.accept().is_ok());
    }
    let reason = "Bind for 0.0.0.0:8080 failed: listen tcp4 0.0.0.0:8080: bind: address already in use";
    assert!(second.client.verify_kernel_state().await.unwrap().iter().any(|line| line == reason));
    // Other nodes still forward to the task on that node, once their probes have noticed that it is back.
    let expected = format!("12 {OUTSIDE}");
    wait_for("the other node", || cluster.outside().get("10.99.0.1", 8080).is_ok_and(|response| response == expected));
    drop(program);
    wait_for("the task", || cluster.outside().get("10.99.0.2", 8080).is_ok_and(|response| response.starts_with("12 ")));
}

/// A client may use the same source port for different destinations, so the connections can collide on the task's node.
#[tokio::test]
async fn one_port_of_a_client_leads_through_several_nodes_at_once() {
    let cluster = Cluster::start(3, &[task(12, 2)]).await;
    let entries = ["10.99.0.1", "10.99.0.3"];
    let mut streams: Vec<TcpStream> = Vec::new();
    for entry in entries {
        streams.push(cluster.outside().enter(|| connect_from(40_000, &format!("{entry}:9090"))));
    }
    for _ in 0..3 {
        for stream in &mut streams {
            stream.set_read_timeout(Some(std::time::Duration::from_secs(3))).unwrap();
            stream.write_all(b"x").unwrap();
            let mut response = [0; 2];
            stream.read_exact(&mut response).unwrap();
            assert_eq!(&response, b"12");
        }
    }
    let socket = cluster.outside().enter(|| UdpSocket::bind("0.0.0.0:40000").unwrap());
    socket.set_read_timeout(Some(std::time::Duration::from_secs(3))).unwrap();
    for entry in entries.into_iter().cycle().take(6) {
        let target: SocketAddr = format!("{entry}:5353").parse().unwrap();
        socket.send_to(b"x", target).unwrap();
        let mut response = [0; 100];
        let (length, from) = socket.recv_from(&mut response).unwrap();
        assert_eq!(
            (String::from_utf8_lossy(&response[..length]).into_owned(), from),
            (format!("12 {OUTSIDE}"), target)
        );
    }
}

/// Connects from a chosen source port, which other connections from the same machine may also use.
fn connect_from(port: u16, target: &str) -> TcpStream {
    use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
    use std::os::fd::AsRawFd;
    let SocketAddr::V4(target) = target.parse().unwrap() else { panic!("{target}") };
    let socket = socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
    socket::setsockopt(&socket, sockopt::ReuseAddr, &true).unwrap();
    socket::bind(socket.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, port)).unwrap();
    socket::connect(socket.as_raw_fd(), &SockaddrIn::from(target)).unwrap();
    TcpStream::from(socket)
}

#[tokio::test]
async fn long_transfers_pass_the_mesh_both_ways() {
    let cluster = Cluster::start(2, &[task(12, 2)]).await;
    let listener = cluster.tasks[&12].enter(|| TcpListener::bind("0.0.0.0:91").unwrap());
    // Port 90 echoes one byte at a time; here the stream itself matters.
    drop(listener);
    for entry in ["10.99.0.1", "127.0.0.1"] {
        let from = if entry == "127.0.0.1" { &cluster.host(1).host } else { cluster.outside() };
        let mut stream = from.enter(|| TcpStream::connect((entry, 9090)).unwrap());
        stream.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
        const BYTES: usize = 200_000;
        let mut reader = stream.try_clone().unwrap();
        let writer = std::thread::spawn(move || stream.write_all(&vec![b'x'; BYTES]).map(|()| stream));
        let mut response = vec![0; 2 * BYTES];
        reader.read_exact(&mut response).unwrap();
        assert!(response.chunks(2).all(|word| word == b"12"));
        writer.join().unwrap().unwrap();
    }
    let large = "10.99.0.1:5353".parse::<SocketAddr>().unwrap();
    let response = cluster.outside().enter(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(std::time::Duration::from_secs(2))).unwrap();
        socket.send_to(&[0; 1400], large).unwrap();
        let mut buffer = [0; 100];
        let (length, _) = socket.recv_from(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    });
    assert_eq!(response, format!("12 {OUTSIDE}"));
}

#[tokio::test]
async fn datagrams_over_ipv6_pass_the_mesh_and_are_traced() {
    const HOST6: &str = "fd99::1";
    const OUTSIDE6: &str = "fd99::254";
    let cluster = Cluster::start(2, &[]).await;
    cluster.outside().run(&format!("ip addr add {OUTSIDE6}/64 dev p1 nodad"));
    let mut bridge = gateway_bridge();
    bridge.subnets.push(Subnet { net: "fd30::/64".parse().unwrap(), gateway: Some("fd30::1".parse().unwrap()) });
    for (host, number) in cluster.hosts.iter().zip(1..) {
        host.host.run(&format!("ip addr add fd99::{number}/64 dev eth0 nodad"));
        host.client.put_network(bridge.clone()).await.unwrap();
    }
    let namespace = Namespace::new();
    let mut attachments = attachments(12, &namespace);
    attachments[1].addresses.push("fd30::12/64".parse().unwrap());
    cluster.host(2).client.connect_container(connect_request(attachments)).await.unwrap();
    let server = namespace.enter(|| UdpSocket::bind("[::]:53").unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok((_, client)) = server.recv_from(&mut buffer) {
            let _ = server.send_to(client.ip().to_string().as_bytes(), client);
        }
    });
    for number in [2, 1] {
        let state = state(7, number, 2, &[task(12, 2)]);
        cluster.host(number).client.set_cluster_state(state).await.unwrap();
        cluster.host(number).assert_converged().await;
    }
    let ask = |address: &str| {
        let address = SocketAddr::new(address.parse().unwrap(), 5353);
        cluster.outside().enter(|| ask_udp(&UdpSocket::bind("[::]:0").unwrap(), address).unwrap())
    };
    // By the node that has no task, and by the one that has it.
    assert_eq!([ask(HOST6), ask("fd99::2")], [OUTSIDE6; 2]);
    let trace = cluster.host(1).client.trace_service("web").await.unwrap();
    let port = trace.ports.iter().find(|port| port.published_port == 5353).unwrap();
    assert_eq!(port.backends[0].connections, 1, "{port:?}");
}

#[tokio::test]
async fn a_draining_task_keeps_what_it_has_and_serves_late_comers_from_other_nodes() {
    let live = [task(11, 1), task(12, 2)];
    let mut cluster = Cluster::start(3, &live).await;
    let mut open: Vec<TcpStream> =
        cluster.outside().enter(|| (0..2).map(|_| TcpStream::connect(("10.99.0.3", 9090)).unwrap()).collect());
    let socket = cluster.outside().enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let udp: SocketAddr = "10.99.0.3:5353".parse().unwrap();
    ask_udp(&socket, udp).unwrap();

    // The task's own node knows, the others do not yet.
    let draining = [task(11, 1), Task { draining: true, ..task(12, 2) }];
    cluster.generation += 1;
    cluster.tell_one(2, &draining).await;
    for _ in 0..8 {
        cluster.outside().get("10.99.0.3", 8080).unwrap();
    }
    let responses = spread((0..8).map(|_| cluster.outside().get("10.99.0.2", 8080).unwrap()));
    assert_eq!(responses, even(&live[..1], 8), "its own node gives it nothing new");
    // Now all know.
    cluster.tell(&draining).await;
    for node in ["10.99.0.1", "10.99.0.2", "10.99.0.3"] {
        let responses = spread((0..8).map(|_| cluster.outside().get(node, 8080).unwrap()));
        assert_eq!(responses, even(&live[..1], 8), "{node}");
    }
    let mut words = BTreeSet::new();
    for stream in &mut open {
        stream.set_read_timeout(Some(std::time::Duration::from_secs(3))).unwrap();
        stream.write_all(b"x").unwrap();
        let mut word = [0; 2];
        stream.read_exact(&mut word).unwrap();
        words.insert(word);
    }
    assert_eq!(words, BTreeSet::from([*b"11", *b"12"]), "open connections live on");
    // Once the task is gone, UDP clients move to another task.
    cluster.tell(&live[..1]).await;
    wait_for("the other task", || ask_udp(&socket, udp).is_ok_and(|response| response.starts_with("11 ")));
}

#[tokio::test]
async fn a_fresh_task_serves_others_before_its_own_node_hears_that_it_runs() {
    let live = [task(11, 1), task(12, 2)];
    let mut cluster = Cluster::start(3, &live).await;
    cluster.generation += 1;
    cluster.tell_one(2, &live[..1]).await;
    let responses = spread((0..8).map(|_| cluster.outside().get("10.99.0.3", 8080).unwrap()));
    assert_eq!(responses, even(&live, 4));
    let responses = spread((0..8).map(|_| cluster.outside().get("10.99.0.2", 8080).unwrap()));
    assert_eq!(responses, even(&live[..1], 8), "its own node leads nobody to it yet");
}

#[tokio::test]
async fn leaving_leaves_nothing_and_a_killed_netd_disturbs_nothing() {
    let mut hosts = Lab::several(2);
    for host in &hosts {
        host.host.run(
            "sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0 net.ipv4.conf.all.accept_redirects=0 \
             net.ipv6.conf.eth0.accept_ra=1",
        );
    }
    let before: Vec<String> = hosts.iter().map(|host| all_state(host) + &settings(host)).collect();
    for (number, host) in (1..).zip(&hosts) {
        host.client.set_cluster_state(state(1, number, 2, &[])).await.unwrap();
        host.assert_converged().await;
    }
    let first = &mut hosts[0];
    let working = all_state(first);
    let inside = first.run_in_namespace("1-overlaynet", "ip addr show br0");
    assert!(inside.contains("10.0.1.201/24") && inside.contains("10.0.1.1/24"), "{inside}");
    assert_eq!(first.run_in_namespace("lb_overlayne", "ip addr show br0"), inside);
    assert!(first.run_in_namespace("ingress_sbox", "nft list table inet skep").contains("mesh_node_zones"));
    assert!(working.contains("skep-ingress") && working.contains("79460"), "{working}");
    first.kill_netd();
    first.start_netd();
    first.wait_converged().await;
    assert_eq!(all_state(first), working);
    for (host, before) in hosts.iter().zip(before) {
        assert!(settings(host).contains("net.ipv6.conf.eth0.accept_ra = 2"));
        host.client.clear_cluster_state().await.unwrap();
        assert_eq!(all_state(host) + &settings(host), before);
        assert!(!host.names_directory().exists());
        host.assert_converged().await;
    }
}

#[tokio::test]
async fn a_host_that_was_no_router_does_not_become_one() {
    let hosts = Lab::several(2);
    let first = &hosts[0];
    let behind = Namespace::new();
    first.host.run(&format!(
        "sysctl -qw net.ipv4.ip_forward=0; ip link add side type veth peer name eth0 netns {}; \
         ip addr add 10.98.0.1/24 dev side; ip link set side up",
        behind.pid()
    ));
    behind.run("ip addr add 10.98.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 10.98.0.1");
    first.outside.run("ip route add 10.98.0.0/24 via 10.99.0.1");
    first.client.set_cluster_state(state(1, 1, 2, &[])).await.unwrap();
    first.assert_converged().await;
    assert!(first.host.pings("10.98.0.2") && first.outside.pings("10.99.0.1"));
    assert!(!first.outside.pings("10.98.0.2"));
    // Nor for links that come later.
    first.host.run("ip link set side down; ip link set side name later; ip link set later up");
    assert!(first.host.pings("10.98.0.2") && !first.outside.pings("10.98.0.2"));
}

/// Returns the host's network sysctls.
fn settings(host: &Lab) -> String {
    host.host.run("sysctl -a 2>/dev/null | grep '^net\\.' | grep -v 'nf_conntrack_count\\|stable_secret'")
}

/// Strips the interface index from a line like `5: eth0 ...`.
fn without_number(line: &str) -> &str {
    match line.split_once(": ") {
        Some((number, rest)) if number.parse::<u32>().is_ok() => rest,
        _ => line,
    }
}

/// Returns the host's kernel state, including routing rules and tables.
fn all_state(host: &Lab) -> String {
    let text = host.kernel_state()
        + &host.host.run(
            "ip rule; ip -6 rule; ip -4 route show table all | grep -v '^local\\|^broadcast'; \
             ip -6 route show table all | grep -v 'fe80\\|^multicast\\|^local\\|^anycast'; ip -o link | awk '{print $2, $3}'; \
             bridge fdb | grep dst; ip neigh show nud permanent",
        );
    // Recreated links have different indices.
    let mut lines: Vec<&str> = text.lines().map(without_number).collect();
    lines.sort_unstable();
    lines.join("\n")
}

#[tokio::test]
async fn the_meshes_own_damage_is_repaired() {
    let tasks = [task(12, 2)];
    let cluster = Cluster::start(2, &tasks).await;
    let first = cluster.host(1);
    let before = all_state(first);
    for damage in [
        "ip rule del pref 981",
        "ip rule del pref 980",
        "ip route flush table 79460102",
        "ip link del skep-ingress",
        "ip addr del 198.18.0.101/16 dev skep-ingress",
        "ip neigh del 198.18.0.102 dev skep-ingress",
    ] {
        first.host.run(damage);
        wait_for(damage, || all_state(first) == before);
        first.wait_converged().await;
        assert_eq!(cluster.outside().get("10.99.0.1", 8080).unwrap(), format!("12 {OUTSIDE}"), "{damage}");
    }
}

#[tokio::test]
async fn a_vpn_that_starts_later_takes_no_reply_of_the_mesh() {
    let cluster = Cluster::start(2, &[task(12, 2)]).await;
    let host = &cluster.host(2).host;
    let before = host.run("ip rule");
    host.run("ip route add blackhole default table 51820");
    for priorities in [["", ""], ["", ""], ["priority 6", "priority 5"], ["priority 2", "priority 1"]] {
        let rules = ["not fwmark 51820 table 51820", "table main suppress_prefixlength 0"];
        host.run(&format!("ip rule add {} {}; ip rule add {} {}", priorities[0], rules[0], priorities[1], rules[1]));
        wait_for("the mesh's rules to come first", || {
            let rules = host.run("ip rule");
            rules
                .find("lookup 7946")
                .zip(rules.find("suppress_prefixlength"))
                .is_some_and(|(own, foreign)| own < foreign)
        });
        cluster.host(2).wait_converged().await;
        assert_eq!(cluster.outside().get("10.99.0.1", 8080).unwrap(), format!("12 {OUTSIDE}"));
        host.run("ip rule del table 51820; ip rule del table main suppress_prefixlength 0");
        wait_for("the usual priorities", || host.run("ip rule") == before);
    }
}

#[tokio::test]
async fn an_exit_node_and_a_strict_reverse_path_filter_leave_the_mesh_working() {
    let cluster = Cluster::start(2, &[task(12, 2)]).await;
    for number in [1, 2] {
        let host = &cluster.host(number).host;
        host.run("ip route add blackhole default table 52; ip route add throw 10.99.0.0/24 table 52");
        host.run(&format!("ip route replace throw {OUTSIDE} table 52; ip rule add priority 5270 table 52"));
        host.run("cd /proc/sys/net/ipv4/conf/all; echo 1 > src_valid_mark; echo 1 > rp_filter");
        wait_for("the rules for skep's subnets", || host.run("ip rule").contains("to 198.18.0.0/16 lookup main"));
        cluster.host(number).wait_converged().await;
    }
    for entry in ["10.99.0.1", "10.99.0.2"] {
        assert_eq!(cluster.outside().get(entry, 8080).unwrap(), format!("12 {OUTSIDE}"), "{entry}");
    }
}
