//! Tests that a fault in one container, one link or the managers does not affect the rest.

use crate::network_store::Store;
use crate::network_truth::{agrees, mac_of, task_path, verified};
use crate::swarm::{all_ready, create, formed, managers, on_all, settled};
use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{Lab, Node, Options, wait};
use std::net::IpAddr;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "a_hostile_container_hurts_nobody_else",
        options: || Options::for_test(2),
        run: a_hostile_container_hurts_nobody_else,
        every_client: false,
    },
    Scenario {
        name: "a_cut_link_and_dead_managers_hurt_nobody_else",
        options: || Options::for_test(5),
        run: a_cut_link_and_dead_managers_hurt_nobody_else,
        every_client: false,
    },
    Scenario {
        name: "a_restarted_netd_gets_its_damaged_state_again",
        options: || Options::for_test(1),
        run: a_restarted_netd_gets_its_damaged_state_again,
        every_client: false,
    },
];

/// Time allowed for recovery after a link is restored.
const HEALED_WITHIN: Duration = Duration::from_secs(2);
const REQUESTS: u32 = 30;
/// Maximum delay, in seconds, for a task that shares its machine with a flood.
const UNNOTICED: u32 = 2;
const FLOOD_MAX: u32 = 60;
/// Minimum number of datagrams in a flood of the resolver.
const FLOOD: u64 = 5000;
/// netd's rate limit for one container.
const DNS_QUERIES_PER_SECOND_MAX: u64 = 5000;

/// Runs a shell command, using the machine's programs, in the network namespace of a service's only task on that
/// machine.
fn in_task(node: &Node, service: &str, line: &str) -> Result<String> {
    node.inside_ok(&["nsenter", &format!("--net={}", task_path(node, service)?), "bash", "-c", line])
}

/// Counters of one machine's netd.
fn counters(node: &Node) -> Result<Value> {
    Ok(node.get("/skep/networks/verify")?["Counters"].clone())
}

/// The address of a service's task on a machine, on the only network.
fn address_on(store: &Store, service: &str, host: &str) -> Result<String> {
    let service = store.services.iter().find(|known| known.name == service).context("no such service")?;
    let task = store.tasks.iter().find(|task| task.service == service.id && task.host == host).context("no task")?;
    // Of two families IPv4 sorts first.
    task.addresses.values().flatten().next().map(IpAddr::to_string).context("no address")
}

fn a_hostile_container_hurts_nobody_else(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    manager.ok(&["network", "create", "-d", "overlay", "back"])?;
    let sleep = ["--mode", "global", "--network", "back", "busybox", "sleep", "100000"];
    create(manager, "client", &sleep)?;
    create(manager, "hostile", &[&["--cap-add", "NET_ADMIN"], sleep.as_slice()].concat())?;
    create(manager, "web", &["--mode", "global", "--network", "back", "-p", "8080:80", "whoami"])?;
    for service in ["client", "hostile", "web"] {
        settled(manager, service, 2)?;
    }
    let store = agrees(lab, "client")?;
    forges_addresses(lab, &store)?;
    sends_garbage(lab.node(2))?;
    floods(lab, &store)?;
    agrees(lab, "client").map(drop)
}

/// Spoofs the IP and MAC addresses of neighbouring tasks.
fn forges_addresses(lab: &Lab, store: &Store) -> Result<()> {
    let node = lab.node(2);
    let victims =
        [address_on(store, "web", "h2")?, address_on(store, "web", "h1")?, address_on(store, "client", "h2")?];
    let other = address_on(store, "client", "h1")?;
    let container = node.ok(&["ps", "-q", "--filter", "name=^hostile."])?;
    let before = forged(node)?;
    for victim in &victims {
        let victim_mac = mac_of(victim);
        let script = format!(
            "old=$(cat /sys/class/net/eth0/address); ip address add {victim}/24 dev eth0; \
             arping -U -c 3 -I eth0 -s {victim} {victim}; ping -c 3 -W 1 -I {victim} {other}; \
             ip link set eth0 address {victim_mac}; ping -c 3 -W 1 -I {victim} {other}; \
             ip link set eth0 address $old; ip address delete {victim}/24 dev eth0; true"
        );
        node.ok(&["exec", &container, "sh", "-c", &script])?;
    }
    let after = forged(node)?;
    ensure!(after >= before + 9, "{before} forged frames became {after}");
    ensure!(forged(lab.node(1))? == 0, "frames of the other machine passed the tunnel");
    // Traffic for the victims must not be diverted.
    for node in lab.nodes() {
        for victim in &victims {
            let line = format!("busybox ping -c 2 -W 1 -q {victim} > /dev/null && ip neighbour show {victim} dev eth0");
            let seen = in_task(node, "client", &line).with_context(|| format!("{} to {victim}", node.name()));
            let is_itself = address_on(store, "client", node.name())? == *victim;
            ensure!(is_itself || seen?.contains(&mac_of(victim)), "{victim} was taken away");
        }
    }
    Ok(())
}

fn forged(node: &Node) -> Result<u64> {
    let counters = counters(node)?;
    Ok(counters["ForgedFrames"].as_object().into_iter().flatten().filter_map(|(_, frames)| frames.as_u64()).sum())
}

/// Sends invalid DNS queries to the resolver.
fn sends_garbage(node: &Node) -> Result<()> {
    let before = counters(node)?;
    in_task(
        node,
        "hostile",
        "for i in $(seq 200); do head -c $((i * 5)) /dev/urandom > /dev/udp/127.0.0.11/53; done; \
         for i in $(seq 20); do head -c 3000 /dev/urandom > /dev/tcp/127.0.0.11/53; done 2> /dev/null; true",
    )?;
    check_responds(node, "client")?;
    let after = counters(node)?;
    let more = |field: &str| after[field].as_u64().unwrap_or(0) - before[field].as_u64().unwrap_or(0);
    ensure!(more("DNSQueries") > 100 && more("DNSMalformed") > 50, "{before} became {after}");
    Ok(())
}

/// Checks that a task promptly resolves names and reaches its service on every attempt.
fn check_responds(node: &Node, service: &str) -> Result<()> {
    let requests = REQUESTS.div_ceil(wait::timeout_factor());
    let unnoticed = UNNOTICED * wait::timeout_factor();
    let line = format!(
        "for i in $(seq {requests}); do timeout {unnoticed} busybox nslookup -type=a web.back 127.0.0.11 > /dev/null \
         || echo no name; curl -sSf --max-time {unnoticed} -o /dev/null \
         http://$(busybox nslookup -type=a web.back 127.0.0.11 | tail -2 | grep -o '10[.].*') || echo no answer; done 2>&1"
    );
    let said = in_task(node, service, &line)?;
    ensure!(said.is_empty(), "{service} on {} noticed: {said}", node.name());
    Ok(())
}

/// Floods the resolver, a virtual IP and a neighbour on the bridge as fast as possible.
fn floods(lab: &Lab, store: &Store) -> Result<()> {
    let node = lab.node(2);
    let web = store.services.iter().find(|service| service.name == "web").context("no web")?;
    let on_back = web.vips.iter().find(|(network, _)| store.networks.contains_key(*network));
    let vip = on_back.and_then(|(_, vips)| vips.first()).context("no address")?;
    let neighbour = address_on(store, "client", "h2")?;
    let begin = Instant::now();
    let before = counters(node)?;
    let path = format!("--net={}", task_path(node, "hostile")?);
    let limit = (FLOOD_MAX * wait::timeout_factor()).to_string();
    // Send in bursts on an emulated CPU, which a continuous flood would saturate.
    let is_emulated = wait::timeout_factor() > 1;
    let (burst, pause, least) = if is_emulated { ("count=20", "sleep 0.1;", 50) } else { ("", "", FLOOD) };
    for target in ["127.0.0.11/53", &format!("{vip}/80"), &format!("{neighbour}/9")] {
        // A refusal ends one `dd`, not the flood.
        let send = format!("dd if=/dev/urandom bs=48 {burst} 2> /dev/null > /dev/udp/{target}");
        let line = format!("while :; do {send}; {pause} done");
        let _flood = Flood(node.spawn_inside(&["nsenter", &path, "timeout", &limit, "bash", "-c", &line])?);
        let outcome = lab.nodes().iter().try_for_each(|node| check_responds(node, "client"));
        outcome.with_context(|| format!("while {target} is flooded"))?;
    }
    let after = counters(node)?;
    let more = |field: &str| after[field].as_u64().unwrap_or(0) - before[field].as_u64().unwrap_or(0);
    let share = DNS_QUERIES_PER_SECOND_MAX * (begin.elapsed().as_secs() + 2);
    ensure!(more("DNSMalformed") > least && more("DNSQueries") < share, "{before} became {after}");
    verified(lab)
}

/// A running `timeout` process, which stops its children when it is signalled on drop.
struct Flood(Child);

impl Drop for Flood {
    fn drop(&mut self) {
        // Errors are ignored, since the process may already have exited.
        let _ = Command::new("kill").arg(self.0.id().to_string()).output();
        let _ = self.0.wait();
    }
}

fn a_cut_link_and_dead_managers_hurt_nobody_else(lab: &mut Lab) -> Result<()> {
    formed(lab, managers())?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    manager.ok(&["network", "create", "-d", "overlay", "back"])?;
    create(manager, "client", &["--mode", "global", "--network", "back", "busybox", "sleep", "100000"])?;
    create(manager, "web", &["--mode", "global", "--network", "back", "-p", "8080:80", "whoami"])?;
    settled(manager, "client", 5)?;
    settled(manager, "web", 5)?;
    let store = agrees(lab, "client")?;
    cut_link(lab, &store)?;
    dead_managers(lab)?;
    agrees(lab, "client").map(drop)
}

/// Checks that the task on machine `from` gets responses from the web tasks on the machines `to`.
fn reaches(lab: &Lab, store: &Store, from: usize, to: &[usize]) -> Result<()> {
    let mut line = String::from("true");
    for number in to {
        let target = address_on(store, "web", lab.node(*number).name())?;
        line += &format!(" && curl -sSf --max-time {} -o /dev/null http://{target}/", wait::timeout_factor());
    }
    in_task(lab.node(from), "client", &line).map(drop).with_context(|| format!("{from} to {to:?}"))
}

fn cut_link(lab: &Lab, store: &Store) -> Result<()> {
    let all = [1, 2, 3, 4, 5];
    lab.part(&[4], &[5])?;
    let ping = ["busybox", "ping", "-c", "1", "-W", "1", &lab.node(5).address()];
    ensure!(lab.node(4).inside_ok(&ping).is_err(), "the link is not cut");
    for (from, to) in [(1, &all[..]), (2, &all), (3, &all), (4, &[1, 2, 3, 4]), (5, &[1, 2, 3, 5])] {
        reaches(lab, store, from, to).context("while 4 and 5 are apart")?;
    }
    wait::until("a manager to relay", || reaches(lab, store, 4, &[5]))?;
    lab.heal()?;
    let healed = Instant::now();
    wait::within(HEALED_WITHIN, "the link to work again", || reaches(lab, store, 4, &[5]))?;
    say(&format!("answered {:?} after the link was healed", healed.elapsed()));
    all.iter().try_for_each(|from| reaches(lab, store, *from, &all))
}

/// Checks that names, virtual IPs and published ports keep working on every machine without a manager.
fn dead_managers(lab: &Lab) -> Result<()> {
    for number in 1..=managers() {
        lab.node(number).kill_daemon()?;
    }
    let outcome = on_workers(lab);
    for number in 1..=managers() {
        lab.node(number).start_daemon()?;
    }
    outcome?;
    all_ready(lab, managers())
}

fn on_workers(lab: &Lab) -> Result<()> {
    for number in [4, 5] {
        check_responds(lab.node(number), "client").context("without managers")?;
    }
    for node in lab.nodes() {
        for _ in 0..5 {
            let url = format!("http://{}:8080/", node.address());
            let limit = (UNNOTICED * wait::timeout_factor()).to_string();
            lab.outside_ok(&["curl", "-sSf", "--max-time", &limit, "-o", "/dev/null", &url])
                .context("without managers")?;
        }
    }
    Ok(())
}

fn a_restarted_netd_gets_its_damaged_state_again(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let node = lab.node(1);
    create(node, "web", &["--publish", "8080:80", "busybox", "sleep", "100000"])?;
    settled(node, "web", 1)?;
    // A late change of the swarm's state would make the agent send it anyway.
    verified(lab)?;
    node.inside_ok(&[
        "sh",
        "-ec",
        "for file in /run/skep/netd/*.cluster; do test -s $file; echo damaged >$file; done",
    ])?;
    node.kill_netd()?;
    wait::until("netd to notice", || {
        node.inside_ok(&["grep", "a state file is malformed", "/run/skep/netd/netd.log"])
    })?;
    wait::until("the swarm's state", || {
        let failing = node.get("/skep/networks/verify")?["Failing"].to_string();
        ensure!(failing == "[]", "{failing}");
        Ok(())
    })
}
