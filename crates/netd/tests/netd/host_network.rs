//! Tests that skep coexists with the host's own links, rules and marks, and that containers stay isolated.

use crate::common::cluster::{Cluster, Task, state, task};
use crate::common::swarm::{attachments, gateway_bridge};
use crate::common::{HOST, Lab, Namespace, OUTSIDE, bridge_network, connect_request, endpoint, port, wait_for};
use skep_model::network::Protocol;
use skep_model::network_state::{
    ClusterNetState, ConflictSeverity, HostNetworkConflict, LocalNetState, NetworkKind, Subnet,
};
use skep_netd::desired_kernel_state::{HostNetworkProperties, compute_host_rules};
use skep_netd::desired_state::DesiredState;
use skep_netd::kernel::{netlink::NetlinkSocket, nft};
use skep_netd::load_balancer::{LoadBalancer, ipvs::IpvsBalancer, nftables::NftablesBalancer};
use skep_netd::nft::table::{TableFamily, diff_nft_table};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, Instant};

/// One task, on the second of two hosts.
const REMOTE: [Task; 1] = [Task { last: 12, host: 2, draining: false }];

fn passes_mesh(cluster: &Cluster) -> bool {
    cluster.outside().get(HOST, 8080).is_ok_and(|page| page == format!("12 {OUTSIDE}"))
}

async fn findings(lab: &Lab) -> Vec<HostNetworkConflict> {
    lab.client.verify_kernel_state().await.unwrap();
    lab.client.status().await.unwrap().host_findings
}

/// Creates a machine connected to a new link on the host.
fn guest(host: &Namespace, link: &str, address: &str) -> Namespace {
    let guest = Namespace::new();
    host.run(&format!("ip link add {link} type veth peer name eth0 netns {} && ip link set {link} up", guest.pid()));
    guest.run(&format!("ip addr add {address} dev eth0 && ip link set eth0 up"));
    guest
}

fn load(host: &Namespace, ruleset: &str) {
    host.run(&format!("nft -f - <<'END'\nflush ruleset\n{ruleset}\nEND"));
}

/// A state with every kind of rule that the host's tables can have.
fn everything() -> DesiredState {
    let mut desired = DesiredState::default();
    let mut gateway = gateway_bridge();
    gateway.subnets.push(Subnet { net: "fd30::/64".parse().unwrap(), gateway: Some("fd30::1".parse().unwrap()) });
    desired.put_network(gateway).unwrap();
    let mut cluster = state(1, 1, 3, &[task(10, 1), task(12, 2)]);
    cluster.networks[0].internal = true;
    cluster.networks[0].encrypted = true;
    cluster.ingress[1].by_source = true;
    cluster.ingress.push(cluster.ingress[0].clone());
    cluster.ingress[3].protocol = Protocol::Sctp;
    desired.set_cluster_state(cluster).unwrap();
    let mut attachments = attachments(10, &Namespace::new());
    attachments[0].addresses.push("fd10::10/64".parse().unwrap());
    attachments[1].addresses.push("fd30::10/64".parse().unwrap());
    attachments[1].ports = vec![port(None, 81, 80, Protocol::Tcp), port(Some("fd99::1"), 82, 80, Protocol::Udp)];
    desired.add_endpoints(&connect_request(attachments)).unwrap();
    for switch in ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"] {
        desired.changed_sysctls.insert(switch.into(), BTreeMap::new());
    }
    desired
}

#[test]
fn every_rule_is_listed_in_a_form_that_loads_again() {
    for (balancer, address) in [(&NftablesBalancer as &dyn LoadBalancer, HOST), (&IpvsBalancer, "fd99::1")] {
        let host_properties = HostNetworkProperties {
            balancer,
            bridges_are_filtered: true,
            underlay: None,
            source: Some(address.parse().unwrap()),
            has_ipv6: true,
            encrypts: true,
            foreign_ports: &BTreeSet::new(),
            foreign_tunnels: &BTreeMap::new(),
            docker_bridges: &BTreeSet::new(),
            foreign_rule_priorities: &Default::default(),
            prepares_downgrade: true,
            has_custom_half_closed_timeout: false,
        };
        let rules = compute_host_rules(&everything(), &host_properties);
        let host = Namespace::new();
        let booted = Namespace::new();
        let socket = |host: &Namespace| host.enter(|| NetlinkSocket::open(nix::libc::NETLINK_NETFILTER).unwrap());
        let tables = [(TableFamily::Inet, rules.table.unwrap()), (TableFamily::Bridge, rules.guard.unwrap())];
        for (family, table) in &tables {
            nft::apply_nft_transaction(&mut socket(&host), *family, &diff_nft_table(Some(table), None)).unwrap();
        }
        load(&booted, &host.run("nft list ruleset"));
        for (family, table) in &tables {
            let loaded = nft::read_skep_table(&mut socket(&booted), *family).unwrap().unwrap();
            assert_eq!(loaded.sets, table.sets);
            nft::apply_nft_transaction(&mut socket(&booted), *family, &diff_nft_table(Some(table), Some(&loaded)))
                .unwrap();
        }
        assert_eq!(booted.run("nft list ruleset"), host.run("nft list ruleset"));
        // Also without `flush ruleset`, on top of the rules that it was saved from.
        host.run("nft list ruleset | nft -f -");
    }
}

#[tokio::test]
async fn a_saved_ruleset_works_before_and_after_netd_starts() {
    let mut cluster = Cluster::start(2, &REMOTE).await;
    for lab in &mut cluster.hosts {
        lab.host.run("iptables -P FORWARD DROP");
        lab.wait_converged().await;
        lab.kill_netd();
        load(&lab.host, &lab.host.run("nft list ruleset 2>/dev/null"));
        // As an operator may have edited the file.
        lab.host.run("nft add rule inet skep input tcp dport '{ 1, 2 }' accept");
    }
    assert!(passes_mesh(&cluster));
    for lab in &mut cluster.hosts {
        lab.start_netd();
        lab.assert_converged().await;
    }
    assert!(passes_mesh(&cluster));
}

#[tokio::test]
async fn the_hosts_own_vxlan_links_keep_working() {
    let lab = Lab::new();
    // The second has the VNI of the overlay.
    for (vni, net) in [(77, 1), (4097, 2)] {
        for (end, local, remote, last) in [(&lab.host, HOST, OUTSIDE, 1), (&*lab.outside, OUTSIDE, HOST, 2)] {
            end.run(&format!(
                "ip link add own{vni} type vxlan id {vni} local {local} remote {remote} dstport 4789 && \
                 ip addr add 10.77.{net}.{last}/24 dev own{vni} && ip link set own{vni} up"
            ));
        }
    }
    lab.client.set_cluster_state(state(1, 1, 2, &[])).await.unwrap_err();
    assert!(lab.host.pings("10.77.1.2") && lab.host.pings("10.77.2.2"));
    assert!(findings(&lab).await.iter().any(|one| one.found.contains("own4097 has its VNI 4097")));
    lab.host.run("ip link del own4097");
    lab.wait_converged().await;
    assert!(lab.host.pings("10.77.1.2"));
}

#[tokio::test]
async fn frames_inside_a_foreign_bridge_are_left_alone() {
    let mut lab = Lab::new();
    lab.host.run("sysctl -qw net.ipv4.ip_forward=0; sysctl -qew net.bridge.bridge-nf-call-iptables=1");
    lab.client.put_network(bridge_network(1)).await.unwrap();
    // The rules must work without netd reacting to the new bridge.
    lab.kill_netd();
    lab.host.run("ip link add virbr0 type bridge && ip link set virbr0 up");
    // The guests have addresses in the range of one of our networks.
    let guests = [2, 3].map(|last| guest(&lab.host, &format!("vnet{last}"), &format!("172.30.1.{last}/24")));
    lab.host.run("ip link set vnet2 master virbr0 && ip link set vnet3 master virbr0");
    guests[1].serve_tcp(80, "guest");
    wait_for("the other guest", || guests[0].get("172.30.1.3", 80).is_ok_and(|page| page == "guest 172.30.1.2"));
}

#[tokio::test]
async fn the_router_guard_names_its_links_and_can_be_lifted() {
    let lab = Lab::new();
    lab.host.run("sysctl -qw net.ipv4.ip_forward=0");
    lab.client.put_network(bridge_network(1)).await.unwrap();
    assert_eq!(findings(&lab).await, []);
    let guest = guest(&lab.host, "vnet0", "10.98.0.2/24");
    lab.host.run(
        "ip link add virbr0 type bridge && ip link set vnet0 master virbr0 && ip addr add 10.98.0.1/24 dev virbr0 && \
         ip link set virbr0 up",
    );
    guest.run("ip route add default via 10.98.0.1");
    lab.outside.run(&format!("ip route add 10.98.0.0/24 via {HOST}"));
    assert!(findings(&lab).await[0].found.ends_with("between eth0, virbr0"));
    wait_for("the bridge", || guest.pings("10.98.0.1"));
    assert!(!guest.pings(OUTSIDE));
    // What containers send is still routed into a foreign bridge, and masqueraded.
    let container = Namespace::new();
    lab.client.connect_container(connect_request(vec![endpoint(1, 2, &container.path())])).await.unwrap();
    guest.serve_tcp(80, "guest");
    assert_eq!(container.get("10.98.0.2", 80).unwrap(), "guest 10.98.0.1");
    let found = findings(&lab).await;
    assert!(
        found[0].severity == ConflictSeverity::Warning && found[0].found.contains("from virbr0 to eth0"),
        "{found:?}"
    );
    lab.assert_converged().await;
    let local = LocalNetState { networks: vec![bridge_network(1)], forwards_all: true, ..LocalNetState::default() };
    lab.client.replace_local_state(local).await.unwrap();
    assert!(guest.pings(OUTSIDE));
    assert_eq!(findings(&lab).await, []);
}

#[tokio::test]
async fn the_mesh_and_the_hosts_marks_leave_each_other_alone() {
    let cluster = Cluster::start(2, &REMOTE).await;
    let host = &cluster.host(2).host;
    for (rules, connection, packet) in [
        ("ct state new ct mark set ct mark or 0x1; meta mark set meta mark or 0x100", "0x1", "0x100"),
        ("ct mark set 0xffff0042; meta mark set ct mark", "0xffff0042", "0x42"),
    ] {
        host.run(&format!(
            "nft 'add table ip own; delete table ip own; table ip own {{ \
             chain marks {{ type filter hook prerouting priority -140; {rules}; }}; \
             chain seen {{ type filter hook postrouting priority 0; \
             oifname skep-ingress ct mark {connection} meta mark & 0xfff == {packet} counter; }}; }}'"
        ));
        assert!(passes_mesh(&cluster), "{rules}");
        assert!(!host.run("nft list chain ip own seen").contains("packets 0 "), "{rules}");
    }
}

#[tokio::test]
async fn connections_get_their_old_mark_when_an_old_daemon_takes_over() {
    use skep_proto::netd::{Caller, netd_client::NetdClient};
    let cluster = Cluster::start(2, &REMOTE).await;
    let second = cluster.host(2);
    second
        .host
        .run("nft 'table ip own { chain seen { type filter hook forward priority 0; ct mark 0x79460065 counter; }; }'");
    let mut stream = cluster.outside().enter(|| TcpStream::connect((HOST, 9090)).unwrap());
    let mut is_marked = || {
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0; 2]).unwrap();
        !second.host.run("nft list chain ip own seen").contains("packets 0 ")
    };
    assert!(!is_marked());
    let address = tonic::transport::Endpoint::try_from(format!("unix://{}", second.socket().display())).unwrap();
    NetdClient::new(address.connect().await.unwrap()).status(Caller::default()).await.unwrap();
    assert!(is_marked());
}

#[tokio::test]
async fn a_rule_that_breaks_the_mesh_is_named() {
    let cluster = Cluster::start(2, &REMOTE).await;
    let second = cluster.host(2);
    let nft = |hook: &str, rules: &str| {
        format!("nft 'table inet own {{ chain c {{ type filter hook {hook} priority -200; {rules}; }}; }}'")
    };
    let deny =
        "policy drop; iif lo accept; ct state vmap { established : accept, invalid : drop }; tcp dport 22 accept";
    let ufw = "iptables -P INPUT DROP; iptables -N user; iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -j user; \
               iptables -A user -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; \
               iptables -A user -m addrtype --dst-type BROADCAST -j ACCEPT; iptables -A user -p udp --dport 53 -j ACCEPT";
    let mesh = Some("routing mesh");
    let port = Some("port 4789/udp");
    for (script, subject) in [
        (nft("prerouting", "fib saddr . iif oif missing drop"), mesh),
        (nft("prerouting", "iifname != skep-ingress fib saddr . iif oif missing drop"), None),
        (nft("prerouting", "iifname \"skep*\" accept; fib saddr . iif oif missing drop"), None),
        (nft("prerouting", "fib saddr oif missing drop"), None),
        (nft("prerouting", "ip daddr { 192.0.2.0/24, 198.18.0.0/15 } drop"), mesh),
        ("iptables -t raw -A PREROUTING -m rpfilter --invert -j DROP".into(), mesh),
        (nft("input", deny), port),
        (nft("input", &format!("{deny}; ct state new udp dport 4789 accept")), port),
        (nft("input", &format!("{deny}; ip saddr 10.99.0.0/24 udp dport {{ 53, 4000-5000 }} accept")), None),
        (nft("output", "udp dport 4789 drop"), port),
        (ufw.into(), port),
        (format!("{ufw}; iptables -A user -p udp -m multiport --dports 1,4700:4800 -j ACCEPT"), None),
    ] {
        second.host.run(&script);
        second.wait_converged().await;
        let found = findings(second).await;
        assert_eq!(found.first().map(|one| one.subject.as_str()), subject, "{script}: {found:?}");
        assert!(found.iter().all(|one| one.severity == ConflictSeverity::Problem && one.found.contains(" in table ")));
        assert_eq!(passes_mesh(&cluster), subject.is_none(), "{script}");
        second.host.run("for t in 'inet own' 'ip raw' 'ip filter'; do nft \"add table $t; delete table $t\"; done");
    }
}

#[tokio::test]
async fn changed_sysctls_are_repaired_without_the_timer() {
    let cluster = Cluster::start(2, &REMOTE).await;
    let host = &cluster.host(2).host;
    // Later rounds cannot be repaired by a check that the start still had pending.
    for (key, wrong, right) in [
        ("net.ipv4.ip_forward", 0, "1"),
        ("net.ipv4.conf.skep-ingress.rp_filter", 1, "2"),
        ("net.ipv4.ip_forward", 0, "1"),
        ("net.ipv4.conf.skep-ingress.rp_filter", 1, "2"),
        ("net.ipv6.conf.all.forwarding", 0, "1"),
    ] {
        let begin = Instant::now();
        host.run(&format!("sysctl -qw {key}={wrong}"));
        wait_for(key, || host.run(&format!("sysctl -n {key}")).trim() == right);
        assert!(begin.elapsed() < Duration::from_secs(10), "{key}");
    }
    assert!(passes_mesh(&cluster));
}

#[tokio::test]
async fn containers_do_not_reach_a_tunnel_port() {
    let cluster = Cluster::start(2, &REMOTE).await;
    let first = cluster.host(1);
    let container = Namespace::new();
    let mut bridge = bridge_network(1);
    bridge.subnets.push(Subnet { net: "fd31::/64".parse().unwrap(), gateway: Some("fd31::1".parse().unwrap()) });
    first.client.put_network(bridge).await.unwrap();
    let mut attachment = endpoint(1, 2, &container.path());
    attachment.addresses.push("fd31::2/64".parse().unwrap());
    first.client.connect_container(connect_request(vec![attachment])).await.unwrap();
    cluster.outside().serve_udp(4789, "no node");
    assert_eq!(container.get_udp(OUTSIDE, 4789).unwrap(), format!("no node {HOST}"));
    container.run("ip addr add 10.99.0.2/32 dev lo && ip link set lo up");
    // A VXLAN header with the overlay's VNI, and no frame.
    let header = [8, 0, 0, 0, 0, 0x10, 0x01, 0];
    let ways = [
        ("10.99.0.2:0", "10.99.0.1:4789"),
        ("172.30.1.2:0", "10.99.0.2:4789"),
        ("172.30.1.2:0", "10.99.0.1:4789"),
        ("172.30.1.2:0", "172.30.1.1:4789"),
        ("172.30.1.2:0", "172.30.1.255:4789"),
        ("[::]:0", "[fd31::1]:4789"),
    ];
    for (count, (from, to)) in (1..).zip(ways) {
        let socket = container.enter(|| UdpSocket::bind(from).unwrap());
        socket.set_broadcast(true).unwrap();
        socket.send_to(&header, to).unwrap();
        container.run("ip addr flush dev lo");
        let deadline = Instant::now() + Duration::from_secs(10);
        while first.client.status().await.unwrap().counters.foreign_tunnel_packets < count {
            assert!(Instant::now() < deadline, "not dropped: from {from} to {to}");
            first.client.verify_kernel_state().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_task_on_an_internal_overlay_only_replies() {
    let hosts = Lab::several(2);
    let lab = &hosts[1];
    let task = Namespace::new();
    let internal = |generation, own, has_ports: bool| {
        let mut state = state(generation, own, 2, &REMOTE);
        state.networks[0].internal = true;
        state.ingress.retain(|_| has_ports);
        state
    };
    lab.client.put_network(gateway_bridge()).await.unwrap();
    lab.client.set_cluster_state(internal(1, 2, false)).await.unwrap();
    lab.client.connect_container(connect_request(attachments(12, &task))).await.unwrap();
    for (server, word) in [(&task, "12"), (&lab.host, "host"), (&*lab.outside, "outside")] {
        server.serve_tcp(80, word);
    }
    assert_eq!(task.run("ip route show default"), "");
    assert_eq!(lab.host.get("172.30.9.12", 80).unwrap(), "12 172.30.9.1", "the proxy's way");
    assert!(task.get("172.30.9.1", 80).is_err());
    for (own, host) in (1..).zip(&hosts) {
        host.client.set_cluster_state(internal(2, own, true)).await.unwrap();
        host.assert_converged().await;
    }
    for entry in [HOST, "10.99.0.2"] {
        assert_eq!(lab.outside.get(entry, 8080).unwrap(), format!("12 {OUTSIDE}"));
    }
    assert!(task.get(OUTSIDE, 80).is_err());
    // The swarm may withdraw the network while the task still runs.
    let mut withdrawn = ClusterNetState { services: Vec::new(), ..internal(3, 2, true) };
    withdrawn.networks.retain(|network| matches!(network.kind, NetworkKind::Mesh { .. }));
    lab.client.set_cluster_state(withdrawn).await.unwrap();
    assert!(task.get(OUTSIDE, 80).is_err());
    lab.client.set_cluster_state(internal(4, 2, true)).await.unwrap();
    // Without netd, which would put the address back.
    let mut hosts = hosts;
    hosts[1].kill_netd();
    task.run("ip link set eth1 address 02:00:00:00:00:66");
    assert!(task.get(OUTSIDE, 80).is_err());
    hosts[1].start_netd();
    hosts[1].client.set_cluster_state(state(5, 2, 2, &REMOTE)).await.unwrap();
    wait_for("a way out of a network that is not internal", || task.get(OUTSIDE, 80).is_ok());
}
