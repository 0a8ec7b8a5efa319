use super::*;
use crate::kernel_state::VxlanConfig;
use crate::kernel_state::{BridgePort, VethPeerConfig};
use std::path::PathBuf;

const NAMESPACE: &str = "/one";

fn link(kind: LinkKind, alias: &str) -> LinkConfig {
    LinkConfig { kind, mtu: 1500, alias: alias.into(), port: None }
}

/// A bridge, a container's port in it, and the container's side.
fn wanted() -> DesiredKernelState {
    let mut wanted = DesiredKernelState::default();
    let host = wanted.namespaces.entry(NamespaceId::Host).or_default();
    host.links.insert("a-port".into(), {
        let port = VethPeerConfig { namespace: NAMESPACE.into(), interface: "eth0".into(), mac: [2; 6] };
        let bridge = BridgePort { bridge: "br".into(), hairpin: true, isolated: false, learning: true };
        LinkConfig { port: Some(bridge), ..link(LinkKind::Port(port), "skep endpoint e") }
    });
    host.links.insert("br".into(), link(LinkKind::Bridge { mac: [2; 6] }, "skep network n"));
    host.addresses.insert(("br".into(), "10.0.0.1/24".parse().unwrap()));
    let container = wanted.namespaces.entry(NamespaceId::Container(NAMESPACE.into())).or_default();
    container.links.insert("eth0".into(), link(LinkKind::VethPeer { mac: [2; 6] }, ""));
    container.addresses.insert(("eth0".into(), "10.0.0.2/24".parse().unwrap()));
    wanted
}

fn seen_link(kind: &str, alias: &str, bridge: &str) -> ObservedLink {
    ObservedLink {
        index: 1,
        kind: kind.into(),
        up: true,
        mtu: 1500,
        mac: vec![2; 6],
        alias: alias.into(),
        bridge: bridge.into(),
        hairpin: !bridge.is_empty(),
        isolated: false,
        learning: true,
        tunnel: None,
    }
}

/// The observed state that matches `wanted`.
fn seen() -> ObservedKernelState {
    let mut seen = ObservedKernelState::default();
    let host = seen.namespaces.entry(NamespaceId::Host).or_default();
    host.links.insert("lo".into(), seen_link("", "", ""));
    host.links.insert("br".into(), seen_link("bridge", "skep network n", ""));
    host.links.insert("a-port".into(), seen_link("veth", "skep endpoint e", "br"));
    host.addresses.insert(("br".into(), "10.0.0.1/24".parse().unwrap()));
    let container = seen.namespaces.entry(NamespaceId::Container(NAMESPACE.into())).or_default();
    container.links.insert("eth0".into(), seen_link("veth", "", ""));
    container.addresses.insert(("eth0".into(), "10.0.0.2/24".parse().unwrap()));
    seen
}

fn check(change: impl FnOnce(&mut DesiredKernelState, &mut ObservedKernelState), expect: &[&str]) {
    let mut wanted = wanted();
    let mut seen = seen();
    change(&mut wanted, &mut seen);
    let lines: Vec<String> = diff_against_observed(&wanted, &seen).iter().map(ToString::to_string).collect();
    assert_eq!(lines, expect);
}

fn host(seen: &mut ObservedKernelState) -> &mut ObservedNamespace {
    seen.namespaces.get_mut(&NamespaceId::Host).unwrap()
}

#[test]
fn nothing_differs_nothing_is_done() {
    check(|_, _| {}, &[]);
}

#[test]
fn a_kernel_that_is_as_wanted_needs_no_change() {
    let mut before = wanted();
    before.namespaces.retain(|netns, _| *netns == NamespaceId::Host);
    let host = before.namespaces.get_mut(&NamespaceId::Host).unwrap();
    let tunnel = VxlanConfig { vni: 7, port: 4789, local: None, mac: Some([4; 6]), encrypted: true };
    host.links.insert("tunnel".into(), link(LinkKind::Vxlan(tunnel), "skep network t"));
    let entry = |last| ForwardingEntry::Bridge { link: "tunnel".into(), mac: [last; 6] };
    host.forwarding.insert(entry(1));
    host.sysctls.insert("net.ipv4.ip_forward".into(), "1".into());
    host.balanced = Some(ipvs::IpvsServices::new());
    host.table = Some(table::Table::default());
    assert_eq!(diff_desired_states(&before, &before), []);
    let mut after = before.clone();
    after.namespaces.get_mut(&NamespaceId::Host).unwrap().forwarding = [entry(2)].into();
    let lines: Vec<String> = diff_desired_states(&before, &after).iter().map(ToString::to_string).collect();
    assert_eq!(
        lines,
        [
            "host: forwarding of 01:01:01:01:01:01 by bridge port tunnel is not wanted",
            "host: forwarding of 02:02:02:02:02:02 by bridge port tunnel is missing"
        ]
    );
}

#[test]
fn bridges_are_created_before_ports_and_ports_before_container_interfaces() {
    check(
        |_, seen| {
            seen.namespaces.get_mut(&NamespaceId::Container(PathBuf::from(NAMESPACE))).unwrap().links.clear();
            *host(seen) = ObservedNamespace {
                links: [("lo".to_owned(), seen_link("", "", ""))].into(),
                ..ObservedNamespace::default()
            };
        },
        &[
            "host: link br is missing",
            "host: link a-port is missing",
            "host: address 10.0.0.1/24 of br is missing",
            "namespace /one: link eth0 differs",
        ],
    );
}

#[test]
fn a_dead_container_is_left_alone() {
    check(
        |_, seen| {
            seen.namespaces.remove(&NamespaceId::Container(NAMESPACE.into()));
            host(seen).links.remove("a-port");
        },
        &[],
    );
}

#[test]
fn a_port_whose_veth_peer_is_gone_is_recreated() {
    check(
        |_, seen| {
            let container = seen.namespaces.get_mut(&NamespaceId::Container(NAMESPACE.into())).unwrap();
            *container = ObservedNamespace {
                links: [("lo".to_owned(), seen_link("", "", ""))].into(),
                ..ObservedNamespace::default()
            };
        },
        &[
            "host: link a-port is not wanted",
            "host: link a-port is missing",
            "namespace /one: link eth0 differs",
            "namespace /one: address 10.0.0.2/24 of eth0 is missing",
        ],
    );
}

#[test]
fn only_our_own_links_and_addresses_are_removed() {
    check(
        |_, seen| {
            let host = host(seen);
            host.links.insert("docker0".into(), seen_link("bridge", "", ""));
            host.links.insert("eth9".into(), seen_link("", "uplink", ""));
            host.links.insert("old".into(), seen_link("veth", "skep endpoint gone", "br"));
            host.addresses.insert(("eth9".into(), "10.9.0.1/24".parse().unwrap()));
            host.addresses.insert(("br".into(), "10.0.0.77/24".parse().unwrap()));
        },
        &[
            "host: link old is not wanted",
            "host: address 10.0.0.77/24 of br is not wanted",
            "host: address 10.0.0.1/24 of br is missing",
        ],
    );
}

#[test]
fn overlay_namespaces_come_and_go() {
    check(
        |wanted, seen| {
            wanted.namespaces.insert(NamespaceId::Overlay(NetworkId("new".into())), DesiredNamespace::default());
            seen.namespaces.insert(NamespaceId::Overlay(NetworkId("old".into())), ObservedNamespace::default());
        },
        &["overlay old: namespace is not wanted", "overlay new: namespace is missing"],
    );
}
