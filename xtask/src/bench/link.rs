//! Compares the WireGuard link with VXLAN over a WireGuard made by hand, and measures its recovery and its memory.

use super::machines::until_every;
use super::network::{iperf, lab, lab_options, make_overlay_by_hand, measure_alternately};
use super::probes::{deploy_web, in_parallel};
use super::table::{Measured, number, plain};
use crate::setup;
use crate::sh::{cmd, run, say, target};
use anyhow::{Context, Result, ensure};
use skep_lab::internet::Nat;
use skep_lab::web_service::CLIENT;
use skep_lab::{KillOnDrop, Lab, Node, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const TOOLS: [(&str, &str); 3] =
    [("iperf3", "/usr/bin/iperf3"), ("wireguard-tools", "/usr/bin/wg"), ("iputils-ping", "/usr/bin/ping")];
/// The program around the library that skep uses.
const BORINGTUN: &str = "boringtun-cli@0.7.1";
const BY_HAND: &str = "--net=/run/netns/hand";
const PEERS: usize = 100;

pub(super) fn measure(skep: &Path) -> Result<String> {
    setup::install(&TOOLS)?;
    let mut rows = compare_speed(skep)?;
    let header = ["scenario", "skep", "made by hand", "ratio"].map(str::to_owned);
    // On an emulated machine, only this part ends in reasonable time.
    if wait::timeout_factor() > 1 {
        return Ok(plain(&header, &rows));
    }
    say("a worker's NAT changes its address");
    let resumed = Measured::median(nat_changes(skep)?, "s")?.show();
    rows.push(["traffic resumes after a NAT's address changes", &resumed, "-", "-"].map(str::to_owned).into());
    say(&format!("memory with {PEERS} peers"));
    let added = format!("{} MiB", number(added_memory_mib(skep)?));
    rows.push([&format!("memory added to a node with {PEERS} peers"), &added, "-", "-"].map(str::to_owned).into());
    Ok(plain(&header, &rows))
}

fn compare_speed(skep: &Path) -> Result<Vec<Vec<String>>> {
    let lab = lab(skep, 2)?;
    deploy_web(&lab, 1)?;
    let [client, server] = [1, 2].map(|number| lab.node(number));
    let _processes = make_wireguard_by_hand([client, server])?;
    make_overlay_by_hand([client, server], |node| format!("10.95.0.{}", node.number()), 1370)?;
    let (from, _) = client_task(client)?;
    let (to, address) = client_task(server)?;
    let throughput = measure_alternately(
        || iperf([server, client], [&[&to], &[&from]], &address),
        || iperf([server, client], [&[BY_HAND], &[BY_HAND]], "10.96.0.2"),
    )?;
    let round_trips =
        measure_alternately(|| round_trip_us(client, &from, &address), || round_trip_us(client, BY_HAND, "10.96.0.2"))?;
    let mut rows = Vec::new();
    for (title, (ours, other), unit) in [("TCP on an overlay", throughput, "Gbit/s"), ("round trip", round_trips, "µs")]
    {
        let ratio = Measured::median(ours.iter().zip(&other).map(|(ours, other)| ours / other).collect(), "")?;
        let [ours, other] = [ours, other].map(|values| Measured::median(values, unit));
        rows.push(vec![title.to_owned(), ours?.show(), other?.show(), number(ratio.value)]);
    }
    Ok(rows)
}

/// Uses the kernel's WireGuard if there is one, as skep does.
fn make_wireguard_by_hand(nodes: [&Node; 2]) -> Result<Vec<KillOnDrop>> {
    let mut processes = Vec::new();
    let mut keys = Vec::new();
    for node in nodes {
        if node.inside_ok(&["ip", "link", "add", "wg0", "type", "wireguard"]).is_err() {
            let directory = target().join("tools/boringtun");
            run(cmd("cargo", ["install", "--quiet", BORINGTUN, "--root"]).arg(&directory))?;
            let program = directory.join("bin/boringtun-cli").display().to_string();
            processes.push(KillOnDrop(node.spawn_inside(&[&program, "-f", "--disable-drop-privileges", "wg0"])?));
        }
        keys.push(node.inside_ok(&["sh", "-ec", "umask 077; wg genkey | tee /run/wg.key | wg pubkey"])?);
        let configure = ["wg", "set", "wg0", "listen-port", "51820", "private-key", "/run/wg.key"];
        wait::until("the device", || node.inside_ok(&configure))?;
    }
    for (node, (other, key)) in nodes.iter().zip(nodes.iter().zip(&keys).rev()) {
        let script = format!(
            "wg set wg0 peer {key} endpoint {}:51820 allowed-ips 10.95.0.0/24
             ip address add 10.95.0.{}/24 dev wg0; ip link set wg0 mtu 1420 up",
            other.address(),
            node.number()
        );
        node.inside_ok(&["sh", "-ec", &script])?;
    }
    Ok(processes)
}

/// Returns the argument of nsenter for a node's client task, and its address.
fn client_task(node: &Node) -> Result<(String, String)> {
    let task = node.inspect(&["inspect", &node.ok(&["ps", "-q", "--filter", &format!("name=^{CLIENT}")])?])?;
    let address = task["NetworkSettings"]["Networks"]["back"]["IPAddress"].as_str().context("no address")?;
    Ok((format!("--net=/proc/{}/ns/net", task["State"]["Pid"]), address.to_owned()))
}

fn round_trip_us(node: &Node, namespace: &str, address: &str) -> Result<f64> {
    let report = node.inside_ok(&["nsenter", namespace, "ping", "-qc", "1000", "-i", "0.002", address])?;
    let mean_ms = report.split_once(" = ").and_then(|(_, times)| times.split('/').nth(1));
    Ok(mean_ms.with_context(|| report.clone())?.parse::<f64>()? * 1000.0)
}

/// Returns the seconds until a task behind the NAT is reached again from the other node.
fn nat_changes(skep: &Path) -> Result<Vec<f64>> {
    let lab = lab(skep, 2)?;
    lab.put_behind_nat(2, Nat::Home, "192.168.1.20")?;
    // The clients of `deploy_web` must reach the worker.
    let forward_tcp = "insert rule router incoming iifname eth0 meta l4proto tcp dnat to 192.168.1.20";
    lab.node(2).inside_ok(&["nsenter", "--net=/run/netns/router", "nft", forward_tcp])?;
    deploy_web(&lab, 1)?;
    let (from, _) = client_task(lab.node(1))?;
    let (_, address) = client_task(lab.node(2))?;
    let is_reached = || Ok(lab.node(1).inside_ok(&["nsenter", &from, "ping", "-c1", "-W0.1", &address]).is_ok());
    let change = |last| {
        let started = Instant::now();
        lab.change_nat_address(2, &format!("10.99.0.{last}"))?;
        until_every(Duration::from_millis(10), Duration::from_secs(60), "no response", is_reached)?;
        Ok(started.elapsed().as_secs_f64())
    };
    (31..36).map(change).collect()
}

/// Measures the anonymous memory of a worker's processes with encryption off, and again with the link to all peers.
fn added_memory_mib(skep: &Path) -> Result<f64> {
    let lab = Lab::up(&lab_options(skep, 1 + PEERS))?;
    lab.form_swarm(1, &["--encryption", "off", "--dispatcher-heartbeat", "10m"])?;
    let worker = lab.node(2);
    let before = anonymous_memory_kib(worker)?;
    // Ten at a time get their link, so that this host need not carry the probes between all pairs.
    in_parallel(&lab.nodes()[2..], Node::suspend_daemon_and_netd)?;
    turn_link_on_unchecked(lab.node(1))?;
    for peers in lab.nodes()[2..].chunks(10) {
        in_parallel(peers, |peer| {
            peer.resume_daemon_and_netd()?;
            wait::until("the link", || {
                let report = worker.get("/skep/networks/verify")?;
                let mut pairs = report["Link"]["Peers"].as_array().into_iter().flatten();
                ensure!(pairs.any(|pair| pair["Hostname"] == peer.name() && pair["Path"] == "direct"), "it has none");
                Ok(())
            })?;
            peer.suspend_daemon_and_netd()
        })?;
    }
    Ok((anonymous_memory_kib(worker)? - before) / 1024.0)
}

/// `swarm update` would refuse while daemons are suspended.
fn turn_link_on_unchecked(manager: &Node) -> Result<()> {
    let mut swarm = manager.get("/swarm")?;
    swarm["Spec"]["Labels"]["skep.encryption"] = "preferred".into();
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let (status, body) = manager.request("POST", &path, Some(&swarm["Spec"]), Duration::from_secs(60))?;
    ensure!(status == 200, "{body}");
    Ok(())
}

fn anonymous_memory_kib(node: &Node) -> Result<f64> {
    let mut sum = 0.0;
    for role in ["daemon", "netd", "wireguard"] {
        for pid in node.role_pids(role)? {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
            sum += size.context("no RssAnon")?.parse::<f64>()?;
        }
    }
    Ok(sum)
}
