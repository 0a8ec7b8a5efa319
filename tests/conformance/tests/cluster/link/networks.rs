//! The networks that servers really have.

use super::{
    ALL, form, form_at, is_readable, wait_for_all_paths, wait_for_large_responses, wait_for_pair, wait_until_printed,
};
use crate::dead_nodes::backends::ensure_proxied_to;
use crate::everyday::common::{own, refused, run, set_encryption, shell};
use crate::swarm::on_all;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};
use skep_lab::frontend::{ClientTask, attempt_timeout};
use skep_lab::internet::Nat;
use skep_lab::web_service::{CLIENT, WEB, ensure_served_by};
use std::net::SocketAddr;

pub(super) fn two_homes(lab: &Lab) -> Result<()> {
    for number in [2, 3] {
        lab.put_behind_nat(number, Nat::Home, "192.168.1.20")?;
    }
    lab.set_provider_firewall("th sport 2377 accept; th dport 2377 accept; meta l4proto { tcp, udp } drop")?;
    shell(lab.node(1), "iptables -A INPUT -p udp --dport 4789 -j DROP; iptables -P FORWARD DROP")?;
    shell(lab.node(1), "iptables -A OUTPUT -p udp --dport 4789 -j DROP")?;
    ensure!(!is_readable(lab, || form(lab).map(drop))?, "a response was in clear");
    wait_for_pair(lab, (1, 2), "Path", "direct")?;
    wait_for_pair(lab, (2, 3), "Via", "h1")?;
    wait_until_printed(lab, &["network", "verify", "--all-nodes"], "relayed")?;
    wait::until("the HTTPS proxies", || ensure_proxied_to(lab, &[1], ALL, attempt_timeout()))?;
    let through_relay =
        "curl -fsk -m 3 --noproxy '*' --resolve app.test:443:127.0.0.1 'https://app.test/?[1-9]' | grep h3";
    wait::until("the proxy at home", || shell(lab.node(2), through_relay))?;
    let pages =
        lab.outside_ok(&["curl", "-fsH", "Connection: close", "--noproxy", "*", "http://10.99.0.1:8080/?[1-3]"])?;
    ensure!(pages.matches(skep_lab::OUTSIDE_ADDRESS).count() == 3, "a task did not see the client: {pages}");

    // The link is no way around a firewall, neither for hosts nor for containers.
    let connect = |port| format!("timeout {} bash -c ': </dev/tcp/198.19.0.1/{port}'", wait::timeout_factor());
    wait::until("port 443 inside the link", || shell(lab.node(2), &connect(443)))?;
    ensure!(shell(lab.node(2), &connect(80)).is_err(), "port 80 is open inside the link");
    ensure!(ClientTask::find(lab.node(2), CLIENT)?.run(&["sh", "-c", &connect(443)]).is_err(), "a task uses the link");

    lab.nodes()[1..].iter().try_for_each(|worker| worker.import_busybox())?;
    let database = "--name db --init --mount src=db,dst=/db --constraint node.role==worker --standby 1 --failover auto";
    run(&own(lab.node(1)), &format!("service create -d {database} busybox sleep 100000"))?;
    wait_until_printed(lab, &["service", "why", "db"], "it is the only manager, and relays between")?;
    run(lab.node(1), "service rm db")?;

    refused(&own(lab.node(1)), "swarm update --encryption off", "only through the link")?;
    lab.change_nat_address(3, "10.99.0.33")?;
    wait_for_large_responses(lab)?;

    // The other home's machine has the same address, and has not replaced this one.
    let frontends = WEB.frontends(lab, &[1])?;
    lab.node(2).stop_daemon()?;
    wait_until_printed(lab, &["node", "inspect", "--format", "{{.Status.State}}", "h2"], "down")?;
    wait::until("the task without its daemon", || ensure_served_by(lab, &frontends, ALL, attempt_timeout()))
}

pub(super) fn closed_ports(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    lab.set_provider_firewall("udp dport 2377 drop")?;
    ensure!(is_readable(lab, || form(lab).map(drop))?, "the observer is blind");
    for words in [&["node", "ls"][..], &["doctor"], &["network", "verify", "--all-nodes"]] {
        wait_until_printed(lab, words, "nothing passes on 2377/udp, so they use plain VXLAN")?;
    }
    refused(&own(manager), "swarm update --encryption required", "2377/udp")?;

    run(manager, "network create --driver overlay --attachable --opt encrypted secret")?;
    run(manager, "run --detach --network secret whoami")?;
    for (name, node) in [("vault", "h2"), ("reader", "h3")] {
        run(
            manager,
            &format!("service create -d --name {name} --network secret --constraint node.hostname=={node} whoami"),
        )?;
    }
    let reader = wait::until("the reader", || ClientTask::find(lab.node(3), "reader"))?;
    let vault = wait::until("the vault", || reader.resolve("tasks.vault"))?;
    let read = || reader.run(&["curl", "-fs", "-m", "3", "--noproxy", "*", &vault.first().unwrap().to_string()]);
    let has_esp = run(manager, "node inspect self")?.contains("encrypted-overlay");
    let read_if_possible = || {
        ensure!(has_esp || read().is_err(), "an encrypted network works without ESP and without the link");
        wait::until("ESP", || if has_esp { read().map(drop) } else { Ok(()) })
    };
    ensure!(!is_readable(lab, read_if_possible)?, "an encrypted network was in clear");

    lab.set_provider_firewall("meta l4proto udp drop")?;
    wait_until_printed(lab, &["doctor"], "UDP is blocked")?;
    wait::until("the HTTPS proxies", || ensure_proxied_to(lab, ALL, ALL, attempt_timeout()))?;
    lab.set_provider_firewall("meta l4proto esp drop")?;
    wait_for_all_paths(lab, "direct")?;
    wait::until("the encrypted network", read)?;
    wait::until("no plain VXLAN to be accepted", || {
        shell(manager, "! nft list set inet skep tunnel_peers | grep elements")
    })?;
    wait::until("the setting", || set_encryption(manager, "required"))?;
    let blocked = || {
        lab.set_provider_firewall("udp dport 2377 drop")?;
        wait_until_printed(lab, &["node", "ls"], "encryption is required, and nothing passes on 2377/udp")?;
        WEB.wait_until_served_by(lab, &[2], &[2])?;
        lab.set_provider_firewall("")?;
        wait_for_large_responses(lab)
    };
    ensure!(!is_readable(lab, blocked)?, "a response was in clear");
    Ok(())
}

pub(super) fn narrow_paths(lab: &Lab) -> Result<()> {
    shell(lab.node(2), "ip link set eth0 mtu 1280")?;
    // The switch must see TCP's packets in their real size.
    on_all(lab, |node| shell(node, "ip link set eth0 gso_max_segs 1").map(drop))?;
    let narrow = "ip frag-off & 0x3fff != 0 drop; oifname p3 meta length > 1400 drop";
    lab.set_provider_firewall(narrow)?;
    form(lab)?;
    wait_for_pair(lab, (1, 3), "MTU", 1278)?;
    wait_for_pair(lab, (2, 1), "MTU", 1166)?;
    lab.part(&[2], &[3])?;
    wait_for_pair(lab, (3, 2), "Path", "relayed")?;
    wait_for_large_responses(lab)?;
    // An overlay with IPv6 cannot have so small an MTU.
    run(lab.node(1), "network create --driver overlay --ipv6 both")?;
    for (name, node) in [("near", "h1"), ("far", "h2")] {
        run(
            lab.node(1),
            &format!("service create -d --name {name} --network both --constraint node.hostname=={node} whoami"),
        )?;
    }
    let padding = format!("Padding: {}", "x".repeat(6000));
    let passes_large_packets = || {
        let client = ClientTask::find(lab.node(1), "near")?;
        for address in client.resolve("far")?.into_iter().chain(client.resolve("tasks.far")?) {
            let url = SocketAddr::new(address, 80).to_string();
            client.run(&["curl", "-fsS", "-m", "5", "--noproxy", "*", &url, "-H", &padding])?;
        }
        Ok(())
    };
    wait::until("large responses on that overlay", passes_large_packets)?;
    wait::until("no report", || run(&own(lab.node(1)), "network verify --all-nodes"))?;
    lab.set_provider_firewall("oifname p3 udp dport 2377 meta length > 600 drop")?;
    wait_until_printed(lab, &["network", "verify", "--all-nodes"], "only packets below 700 bytes pass")?;
    lab.set_provider_firewall("")?;
    wait_for_pair(lab, (1, 3), "MTU", 1370)?;
    lab.set_provider_firewall(narrow)?;
    wait_for_pair(lab, (1, 3), "MTU", 1278)?;
    refused(&own(lab.node(1)), "swarm update --encryption off", "as large as the MTU")?;

    lab.heal()?;
    on_all(lab, |node| shell(node, "ip link set eth0 mtu 1280").map(drop))?;
    lab.set_provider_firewall("ip frag-off & 0x3fff != 0 drop")?;
    refused(&own(lab.node(1)), "swarm update --encryption off", "and for fragments")?;
    lab.set_provider_firewall("")?;
    set_encryption(lab.node(1), "off")?;
    wait::until("the plain overlay's MTU", || {
        let mtu = ClientTask::find(lab.node(1), "near")?.run(&["ip", "-o", "link"])?;
        ensure!(mtu.contains("mtu 1280"), "{mtu}");
        Ok(())
    })?;
    wait::until("large responses on the plain overlay", passes_large_packets)?;
    on_all(lab, |node| shell(node, "ip link set eth0 mtu 1500").map(drop))?;
    wait::until("the earlier reports to end", || run(&own(lab.node(1)), "network verify --all-nodes"))?;
    lab.set_provider_firewall("oifname p3 udp dport 2377 meta length > 600 drop")?;
    refused(&own(lab.node(1)), "swarm update --encryption required", "also for large packets")?;
    wait_for_large_responses(lab)
}

pub(super) fn ipv6_only(lab: &Lab) -> Result<()> {
    on_all(lab, |node| shell(node, "ip -4 address flush dev eth0").map(drop))?;
    let address = format!("[{}]", lab.node(1).address_ipv6());
    ensure!(!is_readable(lab, || form_at(lab, &address).map(drop))?, "a response was in clear");
    lab.part(&[2], &[3])?;
    wait_for_pair(lab, (2, 3), "Path", "relayed")?;
    wait_for_large_responses(lab)?;
    lab.heal()?;
    lab.set_provider_firewall("oifname p3 udp dport 2377 drop")?;
    wait_for_pair(lab, (2, 3), "Path", "plain")?;
    wait_for_large_responses(lab)?;
    wait::until("no difference", || run(&own(lab.node(1)), "network verify --all-nodes")).map(drop)
}

/// Paths on which an overlay has less than the 1280 bytes that IPv6 takes for granted.
pub(super) fn narrow_ipv6(lab: &Lab) -> Result<()> {
    let set_mtu =
        |mtu| on_all(lab, |node| shell(node, &format!("ip link set eth0 mtu {mtu} gso_max_segs 1")).map(drop));
    on_all(lab, |node| shell(node, "ip -4 address flush dev eth0").map(drop))?;
    set_mtu(1400)?;
    lab.set_provider_firewall("exthdr frag exists drop")?;
    form_at(lab, &format!("[{}]", lab.node(1).address_ipv6()))?;
    set_mtu(1280)?;
    wait_for_pair(lab, (2, 3), "MTU", 1130)?;
    wait_for_large_responses(lab)?;
    wait::until("no difference", || run(&own(lab.node(1)), "network verify --all-nodes"))?;
    lab.set_provider_firewall("")?;
    set_encryption(lab.node(1), "off")?;
    wait_for_large_responses(lab)
}

/// The public addresses are /32, as some providers have them.
pub(super) fn private_network(lab: &Lab) -> Result<()> {
    on_all(lab, |node| {
        let public = format!("203.0.113.{}", node.number());
        let script = format!("ip address add {public}/32 dev eth0; ip route add 203.0.113.0/24 dev eth0 src {public}");
        shell(node, &format!("{script}; ip -6 address flush dev eth0 scope global")).map(drop)
    })?;
    form_at(lab, "203.0.113.1")?;
    for (rules, endpoint) in [("", "10.99.0.3"), ("ip daddr 10.99.0.0/24 drop", "203.0.113.3"), ("", "10.99.0.3")] {
        lab.set_provider_firewall(rules)?;
        wait_for_pair(lab, (2, 3), "Via", format!("{endpoint}:2377"))?;
        wait_for_large_responses(lab)?;
    }
    lab.set_provider_firewall("iifname p3 oifname p2 tcp dport 443 drop")?;
    refused(&own(lab.node(1)), "swarm update --encryption off", "443/tcp on h2")?;
    lab.set_provider_firewall("")?;
    set_encryption(lab.node(1), "off")?;
    wait_until_printed(lab, &["doctor"], "has a public address")
}
