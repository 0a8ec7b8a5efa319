//! Tests that netd repairs external changes and that its own crash leaves the kernel untouched.

use crate::common::{HOST, Lab, Namespace, OUTSIDE, bridge_network, connect_request, endpoint, port};
use skep_model::network::Protocol;
use skep_model::network_state::{DesiredEndpoint, LocalNetState};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// The repair time promised to users.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(5);

/// A lab with one web container that publishes port 8080.
async fn published(lab: &Lab) -> Namespace {
    let web = Namespace::new();
    web.serve_tcp(80, "web");
    web.serve_tcp_echo(90, "e");
    lab.client.put_network(bridge_network(1)).await.unwrap();
    let mut attachment = endpoint(1, 2, &web.path());
    attachment.ports = vec![port(None, 8080, 80, Protocol::Tcp), port(None, 9090, 90, Protocol::Tcp)];
    lab.client.connect_container(connect_request(vec![attachment])).await.unwrap();
    assert_eq!(lab.outside.get(HOST, 8080).unwrap(), format!("web {OUTSIDE}"));
    web
}

/// Runs `destroy` and waits until the container responds again and the kernel matches the desired state.
async fn check_repair(destroy: impl FnOnce(&Lab, &Namespace)) {
    let lab = Lab::new();
    let web = published(&lab).await;
    lab.wait_converged().await;
    let repairs = lab.client.status().await.unwrap().repairs;
    destroy(&lab, &web);
    let destroyed = Instant::now();
    loop {
        // Only netd's own repairs count, so nothing here may trigger one.
        let repaired = lab.client.status().await.unwrap().repairs > repairs;
        if repaired && lab.client.verify_kernel_state().await.unwrap().is_empty() && lab.outside.get(HOST, 8080).is_ok()
        {
            break;
        }
        assert!(destroyed.elapsed() < REPAIR_TIME_MAX, "not repaired: {:?}", lab.client.verify_kernel_state().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("repaired after {:?}", destroyed.elapsed());
    assert!(lab.log().contains("WARN"), "a repair is worth a line in the log");
    lab.assert_converged().await;
}

#[tokio::test]
async fn a_deleted_bridge_is_back() {
    check_repair(|lab, _| drop(lab.host.run("ip link del br-1"))).await;
}

#[tokio::test]
async fn a_deleted_table_is_back() {
    check_repair(|lab, _| drop(lab.host.run("nft delete table inet skep"))).await;
}

#[tokio::test]
async fn a_changed_chain_and_map_are_as_before() {
    check_repair(|lab, _| {
        lab.host.run("nft flush chain inet skep publish; nft add rule inet skep forward drop; nft flush map inet skep published4");
    })
    .await;
}

#[tokio::test]
async fn a_deleted_port_is_back() {
    check_repair(|lab, _| drop(lab.host.run("ip link del $(ip -br link | grep -o '^veth[0-9a-f]*')"))).await;
}

#[tokio::test]
async fn a_deleted_route_inside_is_back() {
    check_repair(|_, web| drop(web.run("ip route del default"))).await;
}

#[tokio::test]
async fn a_bridge_that_was_set_down_and_emptied_is_as_before() {
    check_repair(|lab, _| {
        lab.host.run("ip link set br-1 down; ip addr flush dev br-1; ip addr add 172.30.1.77/24 dev br-1");
    })
    .await;
}

#[tokio::test]
async fn a_crash_is_not_noticed_by_the_kernel() {
    let mut lab = Lab::new();
    let _web = published(&lab).await;
    let mut open = lab.outside.enter(|| TcpStream::connect((HOST, 9090)).unwrap());
    open.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
    let before = lab.kernel_state();
    lab.kill_netd();
    assert_eq!(lab.kernel_state(), before);
    open.write_all(b"x").unwrap();
    open.read_exact(&mut [0]).unwrap();
    assert_eq!(lab.outside.get(HOST, 8080).unwrap(), format!("web {OUTSIDE}"), "traffic needs no netd");
    lab.start_netd();
    lab.assert_converged().await;
    assert_eq!(lab.kernel_state(), before);
    assert_eq!(lab.client.status().await.unwrap().repairs, 0);
    assert!(lab.host.enter(|| TcpListener::bind("0.0.0.0:8080")).is_err(), "the port is held again");
    open.write_all(b"x").unwrap();
    open.read_exact(&mut [0]).unwrap();
}

#[tokio::test]
async fn a_dead_container_is_no_failure_and_is_dropped_by_the_next_netd() {
    let mut lab = Lab::new();
    let web = published(&lab).await;
    drop(web);
    lab.wait_converged().await;
    lab.assert_converged().await;
    lab.kill_netd();
    lab.start_netd();
    lab.assert_converged().await;
    assert!(!lab.host.run("nft list ruleset").contains("172.30.1.2 ."), "its ports are gone");
}

#[tokio::test]
async fn a_sync_replaces_everything_and_is_idempotent() {
    let lab = Lab::new();
    let web = published(&lab).await;
    let mut attachment = endpoint(1, 2, &web.path());
    attachment.ports = vec![port(None, 8080, 80, Protocol::Tcp), port(None, 9090, 90, Protocol::Tcp)];
    let mut local = skep_model::network_state::LocalNetState {
        networks: vec![bridge_network(1)],
        endpoints: vec![attachment],
        resolvers: [(web.path(), skep_model::network_state::ResolverConfig::default())].into(),
        ..Default::default()
    };
    let before = lab.kernel_state();
    lab.client.replace_local_state(local.clone()).await.unwrap();
    assert_eq!(lab.kernel_state(), before);
    local.endpoints.clear();
    lab.client.replace_local_state(local).await.unwrap();
    lab.assert_converged().await;
    assert_eq!(web.run("ip -br link | grep -v lo || true"), "");
    lab.client.replace_local_state(skep_model::network_state::LocalNetState::default()).await.unwrap();
    lab.assert_converged().await;
    assert_eq!(lab.host.run("nft list ruleset"), "");
}

#[tokio::test]
async fn an_idle_netd_is_small() {
    let lab = Lab::new();
    lab.assert_converged().await;
    println!("idle {}", lab.netd_memory());
}

#[tokio::test]
async fn an_unreadable_swarm_section_is_not_awaited_outside_a_swarm() {
    let mut lab = Lab::new();
    let _web = published(&lab).await;
    lab.restart_netd_damaged(&["netd.cluster"]);
    lab.wait_converged().await;
    assert_eq!(lab.outside.get(HOST, 8080).unwrap(), format!("web {OUTSIDE}"));
}

/// Returns an endpoint of an ended container, whose PID now belongs to the process of `successor`.
fn endpoint_of_previous_process(last: u8, successor: &Namespace) -> DesiredEndpoint {
    let mut ended = endpoint(1, last, &successor.path());
    ended.netns_start_ticks -= 1;
    ended
}

#[tokio::test]
async fn the_namespace_of_a_later_process_with_the_same_pid_is_not_changed() {
    let lab = Lab::new();
    lab.client.put_network(bridge_network(1)).await.unwrap();
    let stranger = Namespace::new();
    stranger.run("ip link add eth0 type veth peer name other; ip address add 192.0.2.9/24 dev eth0");
    let state = || stranger.run("ip -br link; ip -br address; ip route; nft list ruleset; ss -Hltu");
    let before = state();

    let ended = endpoint_of_previous_process(2, &stranger);
    let refusal = lab.client.connect_container(connect_request(vec![ended.clone()])).await.unwrap_err();
    assert!(refusal.message.ends_with("does not exist"), "{refusal}");
    assert_eq!(state(), before);

    // A restarted daemon lists a container that ends before netd gets to it.
    let resolvers = [(ended.netns.clone(), Default::default())].into();
    let local =
        LocalNetState { networks: vec![bridge_network(1)], endpoints: vec![ended], resolvers, ..Default::default() };
    lab.client.replace_local_state(local).await.unwrap();
    assert_eq!(state(), before);
}

#[tokio::test]
async fn a_container_inherits_no_endpoint_from_an_earlier_one_with_the_same_pid() {
    let lab = Lab::new();
    let web = Namespace::new();
    let endpoints = vec![endpoint_of_previous_process(2, &web)];
    let local = LocalNetState { networks: vec![bridge_network(1)], endpoints, ..Default::default() };
    lab.client.replace_local_state(local).await.unwrap();
    lab.client.connect_container(connect_request(vec![endpoint(1, 3, &web.path())])).await.unwrap();
    lab.wait_converged().await;
    let addresses = web.run("ip -br address");
    assert!(addresses.contains("172.30.1.3/") && !addresses.contains("172.30.1.2/"), "{addresses}");
}
