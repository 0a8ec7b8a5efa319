//! The WireGuard link between the nodes, judged by requests and by what the switch sees. The first machine is the manager.

mod lifecycle;
mod managers;
mod networks;

use crate::Scenario;
use crate::dead_nodes::backends::HTTPS_FLAGS;
use crate::everyday::common::{becomes, own, run};
use crate::everyday::https::own_certificate;
use crate::swarm::{all_ready, on_all};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{KillOnDrop, Lab, Options, wait};
use skep_lab::frontend::{ClientTask, Frontend};
use skep_lab::web_service::{CLIENT, WEB, create_overlay_and_clients};
use std::fs::{self, File};
use std::process::Command;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("link_joins_two_homes_through_two_ports", |lab| networks::two_homes(lab)),
    scenario("link_falls_back_and_names_its_port", |lab| networks::closed_ports(lab)),
    scenario("link_finds_the_mtu", |lab| networks::narrow_paths(lab)),
    scenario("link_over_ipv6", |lab| networks::ipv6_only(lab)),
    scenario("link_over_narrow_ipv6", |lab| networks::narrow_ipv6(lab)),
    scenario("link_prefers_a_private_network", |lab| networks::private_network(lab)),
    scenario("link_is_switched_on_after_0_4", |lab| lifecycle::upgrade_and_switch(lab)),
    scenario("link_keys_and_processes", |lab| lifecycle::keys_and_processes(lab)),
    scenario("link_key_is_covered_by_autolock", |lab| lifecycle::autolock(lab)),
    scenario("link_workers_reach_a_manager_behind_nat", |lab| managers::behind_nat(lab)),
    scenario("link_workers_without_ipv4_follow_the_leader", |lab| managers::without_ipv4(lab)),
];

const ALL: &[usize] = &[1, 2, 3];

const fn scenario(name: &'static str, run: fn(&mut Lab) -> Result<()>) -> Scenario {
    Scenario { name, options: || Options::for_test(ALL.len()), run, every_client: false }
}

/// Forms the swarm around the manager's `address`, with a task of [`WEB`] on every node.
fn form_at(lab: &Lab, address: &str) -> Result<Vec<Frontend>> {
    let manager = lab.node(1);
    run(manager, &format!("swarm init --advertise-addr {address}:2377"))?;
    let token = run(manager, "swarm join-token --quiet worker")?;
    for worker in &lab.nodes()[1..] {
        wait::until("the join", || run(worker, &format!("swarm join --token {token} {address}:2377")))?;
    }
    on_all(lab, |node| node.build_whoami().map(drop))?;
    all_ready(lab, 1)?;
    create_overlay_and_clients(manager, "")?;
    own_certificate(manager, "app.test")?;
    WEB.create(&own(manager), &format!("--mode global {HTTPS_FLAGS}"))?;
    wait_for_large_responses(lab)?;
    WEB.frontends(lab, ALL)
}

fn form(lab: &Lab) -> Result<Vec<Frontend>> {
    form_at(lab, &lab.node(1).address())
}

/// Waits until requests and responses of many packets pass between all nodes, through the VIP and the mesh.
fn wait_for_large_responses(lab: &Lab) -> Result<()> {
    let padding = format!("Padding: {}", "x".repeat(12_000));
    let seconds = (3 * wait::timeout_factor()).to_string();
    let curl =
        ["curl", "-fsS", "--fail-early", "--noproxy", "*", "-m", &seconds, "-H", &padding, "-H", "Connection: close"];
    on_all(lab, |node| {
        wait::until(&format!("large responses to {}", node.name()), || {
            let client = ClientTask::find(node, CLIENT)?;
            let vip = client.resolve(WEB.name)?.pop_first().context("no VIP")?;
            let through_vip = client.run(&[&curl[..], &[&format!("http://{vip}/?[1-6]")]].concat());
            let through_mesh = node.inside_ok(&[&curl[..], &["http://127.0.0.1:8080/?[1-6]"]].concat());
            for pages in [through_vip, through_mesh] {
                let pages = pages.map_err(|error| anyhow::anyhow!(format!("{error:#}").replace(&padding, "…")))?;
                let missing = lab.nodes().iter().find(|other| !pages.contains(&format!("Hostname: {}", other.name())));
                ensure!(pages.contains(&padding) && missing.is_none(), "{:?} is missing", missing.map(|it| it.name()));
            }
            Ok(())
        })
    })
}

/// Waits until a field of the path from one machine to another has a value.
fn wait_for_pair(lab: &Lab, (from, to): (usize, usize), field: &str, value: impl Into<Value>) -> Result<()> {
    let value = value.into();
    wait::until(&format!("{field} from machine {from} to {to} to be {value}"), || {
        let link = &lab.node(from).get("/skep/networks/verify")?["Link"];
        let mut peers = link["Peers"].as_array().into_iter().flatten();
        ensure!(peers.any(|peer| peer["Hostname"] == lab.node(to).name() && peer[field] == value), "{link}");
        Ok(())
    })
}

fn wait_for_all_paths(lab: &Lab, path: &str) -> Result<()> {
    [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)].into_iter().try_for_each(|it| wait_for_pair(lab, it, "Path", path))
}

/// Whether an observer on the switch can read a response while `work` runs.
fn is_readable(lab: &Lab, work: impl FnOnce() -> Result<()>) -> Result<bool> {
    let path = lab.node(1).scratch().join("capture");
    let mut tcpdump = Command::new("tcpdump");
    tcpdump.args(["-i", "br0", "-Z", "root", "-U", "-w", "-", "not tcp port 8080"]);
    tcpdump.stdout(File::create(&path)?).stderr(File::create(path.with_extension("log"))?);
    let _observer = KillOnDrop(lab.spawn_outside(tcpdump)?);
    let capture_up_to = |marker: &str| {
        wait::until("the capture", || {
            lab.outside_ok(&["bash", "-c", &format!("echo {marker} >/dev/udp/{}/9", lab.node(1).address_ipv6())])?;
            let seen = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
            ensure!(seen.contains(marker), "it lacks {marker}");
            Ok(seen)
        })
    };
    capture_up_to("first-marker")?;
    work()?;
    Ok(capture_up_to("last-marker")?.contains("Hostname: "))
}

/// Waits until a command on the manager prints `wanted`, whatever its exit code.
fn wait_until_printed(lab: &Lab, words: &[&str], wanted: &str) -> Result<()> {
    let print = || {
        let output = own(lab.node(1)).command(words).output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    };
    becomes(wanted, print).map(drop)
}
