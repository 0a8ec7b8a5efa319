//! The network across machines: published ports, virtual addresses, and what stays when
//! services change and go.

use crate::load::Load;
use crate::network_truth::verified;
use crate::swarm::{create, formed, on_all, settled};
use crate::{Scenario, rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, Options, wait};
use skep_lab::OUTSIDE_ADDRESS;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "updates_fail_no_request_through_another_node",
        options: || Options::for_test(3),
        run: updates_fail_no_request_through_another_node,
        every_client: false,
    },
    Scenario {
        name: "a_lone_task_moves_and_fails_no_request",
        options: || Options::for_test(3),
        run: a_lone_task_moves_and_fails_no_request,
        every_client: false,
    },
    Scenario {
        name: "every_node_answers_for_every_task",
        options: || Options::for_test(3),
        run: every_node_answers_for_every_task,
        every_client: false,
    },
    Scenario {
        name: "open_connections_outlive_updates_and_a_drain",
        options: || Options::for_test(4),
        run: open_connections_outlive_updates_and_a_drain,
        every_client: false,
    },
];

const REQUESTS: u64 = 2000;
const MOVES: usize = 4;

/// The value of a line `name: value` of whoami's page.
pub(crate) fn line<'a>(page: &'a str, name: &str) -> Result<&'a str> {
    let found = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    found.with_context(|| format!("no {name} in {page:?}"))
}

fn by_host(pages: &[String]) -> Result<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    for page in pages {
        *counts.entry(line(page, "Hostname")?.to_owned()).or_default() += 1;
    }
    Ok(counts)
}

fn every_node_answers_for_every_task(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    manager.ok(&["network", "create", "-d", "overlay", "back"])?;
    // Two tasks on the second machine, one on the third, none on the first.
    let two = ["--network", "back", "-p", "8080:80", "--replicas", "3", "--constraint", "node.role==worker", "whoami"];
    create(manager, "web", &two)?;
    let tasks = settled(manager, "web", 3)?;
    ensure!(tasks.iter().map(|task| &task.node).collect::<BTreeSet<_>>().len() == 2, "{tasks:?}");
    for node in lab.nodes() {
        let url = format!("http://{}:8080/", node.address());
        wait::until(&format!("three tasks behind {}", node.name()), || {
            let pages = (0..12)
                .map(|_| lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url]))
                .collect::<Result<Vec<_>>>()?;
            let counts = by_host(&pages)?;
            ensure!(counts.len() == 3 && counts.values().all(|count| *count == 4), "{counts:?}");
            for page in &pages {
                let client = line(page, "RemoteAddr")?;
                ensure!(client.starts_with(&format!("{OUTSIDE_ADDRESS}:")), "the client became {client}");
            }
            Ok(())
        })?;
        let local = node.curl("http://127.0.0.1:8080/")?;
        ensure!(local.contains("Hostname"), "{local}");
    }
    verified(lab)?;
    inspected(lab.by_name(&tasks[0].node)?)?;
    manager.ok(&["service", "rm", "web"])?;
    wait::until("the network to be free", || manager.ok(&["network", "rm", "back"]))?;
    wait::until("nothing of the network to be left", || {
        for node in lab.nodes() {
            let names = node.inside_ok(&["ls", "/run/skep/netd/netns"])?;
            ensure!(!names.contains("lb_"), "{} has {names}", node.name());
        }
        Ok(())
    })?;
    verified(lab)
}

/// Checks `network inspect` on a machine, and entering the network's namespace.
fn inspected(node: &Node) -> Result<()> {
    let endpoint = node.ok(&["network", "inspect", "--format", "{{json (index .Containers \"lb-back\")}}", "back"])?;
    ensure!(
        endpoint.contains("\"Name\":\"back-endpoint\"") && endpoint.contains("\"IPv4Address\":\"10.0.1."),
        "{endpoint}"
    );
    let peers = node.ok(&["network", "inspect", "--format", "{{len .Peers}}", "back"])?;
    ensure!(peers == "2", "{peers} peers");
    let names = node.inside_ok(&["ls", "/run/skep/netd/netns"])?;
    let balancer = names.lines().find(|name| name.starts_with("lb_")).with_context(|| names.clone())?;
    ensure!(names.lines().any(|name| name == "ingress_sbox"), "{names}");
    let path = format!("--net=/run/skep/netd/netns/{balancer}");
    let inside = node.inside_ok(&["nsenter", &path, "ip", "address", "show", "br0"])?;
    ensure!(inside.contains("10.0.1."), "{inside}");
    Ok(())
}

/// Creates the service `web` on ingress port 8080, with four tasks and none on the manager.
fn four_tasks_on_workers(lab: &Lab) -> Result<&Node> {
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    let workers = ["-p", "8080:80", "--replicas", "4", "--constraint", "node.role==worker"];
    // Open connections get the time that they need.
    let slow_stop = ["--stop-grace-period", "60s", "whoami"];
    create(manager, "web", &[workers.as_slice(), &slow_stop].concat())?;
    settled(manager, "web", 4)?;
    Ok(manager)
}

fn updates_fail_no_request_through_another_node(lab: &mut Lab) -> Result<()> {
    let manager = four_tasks_on_workers(lab)?;
    for number in [1, 3] {
        // Other machines hear of a task a moment after it runs.
        let url = format!("http://{}:8080/", lab.node(number).address());
        wait::until(&format!("an answer by {url}"), || lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url]))?;
    }
    for order in ["stop-first", "start-first"] {
        // By a machine without a task, and by one with.
        let loads = [Load::start(lab, &lab.node(1).address(), 8080)?, Load::start(lab, &lab.node(3).address(), 8080)?];
        update(manager, order, order, 4)?;
        let mut done = 0;
        for load in loads {
            done += load.finish(rounds(1) as u64 * REQUESTS).with_context(|| format!("a {order} update"))?;
        }
        say(&format!("{order}: 0 of {done} requests through other nodes failed"));
    }
    verified(lab)
}

/// Each new task is the first of its service on its machine.
fn a_lone_task_moves_and_fails_no_request(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    create(manager, "web", &["-p", "8080:80", "--constraint", "node.role==worker", "whoami"])?;
    let mut hosts = vec![settled(manager, "web", 1)?[0].node.clone()];
    for node in lab.nodes() {
        let url = format!("http://{}:8080/", node.address());
        wait::until(&format!("an answer by {url}"), || lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url]))?;
    }
    let loads = lab.nodes().iter().map(|node| Load::start(lab, &node.address(), 8080));
    let loads = loads.collect::<Result<Vec<_>>>()?;
    for number in 1..=rounds(MOVES) {
        update(manager, "start-first", &number.to_string(), 1)?;
        hosts.push(settled(manager, "web", 1)?[0].node.clone());
    }
    ensure!(hosts.windows(2).all(|pair| pair[0] != pair[1]), "it did not move each time: {hosts:?}");
    let mut done = 0;
    for load in loads {
        done += load.finish(REQUESTS)?;
    }
    say(&format!("{} moves: 0 of {done} requests failed", hosts.len() - 1));
    verified(lab)
}

/// Replaces all `tasks` of `web` by updating the name that they report.
fn update(manager: &Node, order: &str, name: &str, tasks: usize) -> Result<()> {
    let variable = format!("WHOAMI_NAME={name}");
    let args = ["service", "update", "--detach", "--no-resolve-image", "--update-order", order, "--env-add"];
    manager.ok(&[args.as_slice(), &[&variable, "web"]].concat())?;
    wait::within(Duration::from_secs(120), "the update to end", || {
        let state = manager.ok(&["service", "inspect", "--format", "{{.UpdateStatus.State}}", "web"])?;
        ensure!(state == "completed", "{state}");
        Ok(())
    })?;
    settled(manager, "web", tasks).map(drop)
}

fn open_connections_outlive_updates_and_a_drain(lab: &mut Lab) -> Result<()> {
    let manager = four_tasks_on_workers(lab)?;
    let address = manager.address();
    let url = format!("http://{address}:8080/");
    wait::until("an answer", || lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url]))?;
    let started = Instant::now();
    let load = Load::start_kept(lab, &address, 8080)?;
    update(manager, "stop-first", "second", 4)?;
    update(manager, "start-first", "third", 4)?;
    manager.ok(&["node", "update", "--availability", "drain", "h3"])?;
    wait::until("the drained machine to be empty", || {
        let left = lab.node(3).ok(&["ps", "--quiet"])?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })?;
    settled(manager, "web", 4)?;
    let done = load.finish(rounds(1) as u64 * REQUESTS)?;
    let rate = done as f64 / started.elapsed().as_secs_f64();
    say(&format!("0 of {done} requests on open connections failed, {rate:.0} a second"));
    verified(lab)
}
