//! Tests of the embedded DNS resolver from a container's point of view.

use crate::common::{HOST, Lab, Namespace, OUTSIDE, bridge_network, connect_request, endpoint};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use skep_model::network_state::ConnectContainerRequest;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, Instant};

const RESOLVER: &str = "127.0.0.11:53";

fn query(name: &str, kind: TYPE) -> Vec<u8> {
    let mut packet = Packet::new_query(99);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(Name::new(name).unwrap(), kind.into(), CLASS::IN.into(), false));
    packet.build_bytes_vec().unwrap()
}

/// Formats the response code and records of a DNS response.
fn text(reply: &[u8]) -> String {
    let packet = Packet::parse(reply).unwrap();
    assert_eq!(packet.id(), 99);
    let mut records: Vec<String> = packet
        .answers
        .iter()
        .map(|record| match &record.rdata {
            RData::A(a) => std::net::Ipv4Addr::from(a.address).to_string(),
            RData::PTR(name) => name.0.to_string(),
            other => format!("{other:?}"),
        })
        .collect();
    records.sort();
    let code = if packet.rcode() == RCODE::NoError { String::new() } else { format!("{:?}", packet.rcode()) };
    let cut = if packet.has_flags(PacketFlag::TRUNCATION) { "cut" } else { "" };
    format!("{code}{cut}{}", records.join(" "))
}

fn ask_udp(namespace: &Namespace, name: &str, kind: TYPE) -> String {
    let query = query(name, kind);
    namespace.enter(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(8))).unwrap();
        socket.connect(RESOLVER).unwrap();
        socket.send(&query).unwrap();
        let mut buffer = [0; 4096];
        let length = socket.recv(&mut buffer).unwrap_or_else(|error| panic!("{name}: {error}"));
        text(&buffer[..length])
    })
}

fn ask_tcp(namespace: &Namespace, name: &str, kind: TYPE) -> String {
    let query = query(name, kind);
    namespace.enter(|| {
        let mut stream = TcpStream::connect(RESOLVER).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(8))).unwrap();
        stream.write_all(&u16::try_from(query.len()).unwrap().to_be_bytes()).unwrap();
        stream.write_all(&query).unwrap();
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut reply = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut reply).unwrap();
        text(&reply)
    })
}

/// Starts a DNS server that resolves every name to the client's address.
fn serve_names(namespace: &Namespace) {
    serve_names_after(namespace, "0.0.0.0", Duration::ZERO);
}

/// Starts a DNS server on `own` that resolves every name to the client's address after `delay`.
fn serve_names_after(namespace: &Namespace, own: &str, delay: Duration) {
    let socket = namespace.enter(|| UdpSocket::bind((own, 53)).unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let std::net::IpAddr::V4(address) = client.ip() else { continue };
            let packet = Packet::parse(&buffer[..length]).unwrap();
            let mut reply = Packet::new_reply(packet.id());
            reply.questions = packet.questions.clone();
            reply.answers.push(simple_dns::ResourceRecord::new(
                packet.questions[0].qname.clone(),
                CLASS::IN,
                60,
                RData::A(simple_dns::rdata::A { address: address.into() }),
            ));
            let socket = socket.try_clone().unwrap();
            let reply = reply.build_bytes_vec().unwrap();
            std::thread::spawn(move || {
                std::thread::sleep(delay);
                let _ = socket.send_to(&reply, client);
            });
        }
    });
}

#[tokio::test]
async fn a_slow_name_server_is_waited_for_and_the_next_one_asked_meanwhile() {
    const SLOW: Duration = Duration::from_secs(4);
    let lab = Lab::new();
    lab.outside.run("ip addr add 10.99.0.253/24 dev p1");
    serve_names_after(&lab.outside, OUTSIDE, SLOW);
    let one = Namespace::new();
    let two = Namespace::new();
    lab.client.put_network(bridge_network(1)).await.unwrap();
    for (last, namespace, upstream) in [(2, &one, &[OUTSIDE][..]), (3, &two, &[OUTSIDE, "10.99.0.253"])] {
        let resolver = skep_model::network_state::ResolverConfig {
            upstream: upstream.iter().map(|server| server.parse().unwrap()).collect(),
            ..Default::default()
        };
        let attachment = endpoint(1, last, &namespace.path());
        lab.client
            .connect_container(ConnectContainerRequest {
                resolver: Some(resolver),
                ..connect_request(vec![attachment])
            })
            .await
            .unwrap();
    }
    let begin = Instant::now();
    assert_eq!(ask_udp(&one, "example.com", TYPE::A), HOST);
    assert!(begin.elapsed() >= SLOW);
    // The response came late, and the client that gave up retries.
    let begin = Instant::now();
    assert_eq!(ask_udp(&one, "example.com", TYPE::A), HOST);
    assert!(begin.elapsed() < SLOW / 2, "{:?}", begin.elapsed());

    serve_names_after(&lab.outside, "10.99.0.253", Duration::ZERO);
    let begin = Instant::now();
    assert_eq!(ask_udp(&two, "example.com", TYPE::A), HOST);
    assert!(begin.elapsed() < SLOW, "{:?}", begin.elapsed());
}

#[tokio::test]
async fn containers_resolve_each_other_and_the_world() {
    let lab = Lab::new();
    serve_names(&lab.outside);
    let one = Namespace::new();
    let two = Namespace::new();
    let three = Namespace::new();
    lab.client.put_network(bridge_network(1)).await.unwrap();
    let with_upstream = |attachment, server: &str| ConnectContainerRequest {
        resolver: Some(skep_model::network_state::ResolverConfig {
            upstream: vec![server.parse().unwrap()],
            ..Default::default()
        }),
        ..connect_request(vec![attachment])
    };
    lab.client.connect_container(with_upstream(endpoint(1, 2, &one.path()), OUTSIDE)).await.unwrap();
    // A container may run its own DNS server, also for other containers.
    serve_names(&two);
    lab.client.connect_container(with_upstream(endpoint(1, 3, &two.path()), OUTSIDE)).await.unwrap();
    lab.client.connect_container(with_upstream(endpoint(1, 4, &three.path()), "172.30.1.3")).await.unwrap();
    assert_eq!(ask_udp(&three, "example.com", TYPE::A), "172.30.1.4", "asked from the container's own place");

    assert_eq!(ask_udp(&one, "c3", TYPE::A), "172.30.1.3");
    assert_eq!(ask_udp(&two, "C2.net1", TYPE::A), "172.30.1.2");
    assert_eq!(ask_tcp(&two, "c2", TYPE::A), "172.30.1.2");
    assert_eq!(ask_udp(&one, "c3", TYPE::AAAA), "");
    assert_eq!(ask_udp(&one, "3.1.30.172.in-addr.arpa", TYPE::PTR), "c3.net1");
    assert_eq!(ask_udp(&one, "example.com", TYPE::A), HOST);
    assert_eq!(ask_tcp(&one, "example.com", TYPE::A), "ServerFailure", "nobody answers by TCP there");
    lab.assert_converged().await;

    lab.client.disconnect_container(&endpoint(1, 3, &two.path()).container).await.unwrap();
    assert_eq!(ask_udp(&one, "c3", TYPE::A), HOST);
}

/// Returns the number of conntrack entries in a namespace.
fn tracked(namespace: &Namespace) -> String {
    namespace.run("cat /proc/sys/net/netfilter/nf_conntrack_count").trim().to_owned()
}

#[tokio::test]
async fn asking_for_names_has_no_price_for_other_packets_and_leaves_own_rules_alone() {
    let mut lab = Lab::new();
    let one = Namespace::new();
    let two = Namespace::new();
    lab.client.put_network(bridge_network(1)).await.unwrap();
    for (namespace, last) in [(&one, 2), (&two, 3)] {
        lab.client.connect_container(connect_request(vec![endpoint(1, last, &namespace.path())])).await.unwrap();
    }
    two.serve_tcp(80, "two");
    assert_eq!(ask_udp(&one, "c3", TYPE::A), "172.30.1.3");
    assert_eq!(one.get("172.30.1.3", 80).unwrap(), "two 172.30.1.2");
    assert_eq!([tracked(&one), tracked(&two)], ["0", "0"]);

    // Like a container that runs nested containers.
    one.run(
        "nft 'table ip own { chain out { type nat hook output priority -100; ip daddr 172.30.1.9 dnat to 172.30.1.3; }; \
         chain last { type nat hook postrouting priority 100; masquerade; }; }'",
    );
    assert_eq!(one.get("172.30.1.9", 80).unwrap(), "two 172.30.1.2");
    assert_eq!(ask_udp(&one, "c3", TYPE::A), "172.30.1.3");
    assert_eq!(ask_tcp(&one, "c3", TYPE::A), "172.30.1.3");
    assert_eq!(tracked(&one), "1");

    // A query sent while netd is down is refused immediately.
    lab.kill_netd();
    let refused = one.enter(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(8))).unwrap();
        socket.connect(RESOLVER).unwrap();
        socket.send(&query("c3", TYPE::A)).unwrap();
        socket.recv(&mut [0; 512]).unwrap_err()
    });
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    assert_eq!(one.enter(|| TcpStream::connect(RESOLVER)).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn resolvers_listen_again_on_the_same_port_after_a_crash() {
    let mut lab = Lab::new();
    let one = Namespace::new();
    lab.client.put_network(bridge_network(1)).await.unwrap();
    lab.client.connect_container(connect_request(vec![endpoint(1, 2, &one.path())])).await.unwrap();
    let before = one.run("nft -a list ruleset");
    lab.kill_netd();
    lab.start_netd();
    lab.assert_converged().await;
    assert_eq!(one.run("nft -a list ruleset"), before);
    assert_eq!(ask_udp(&one, "c2", TYPE::A), "172.30.1.2");
    assert_eq!(lab.client.status().await.unwrap().repairs, 0);
}
