//! Tests of standalone containers on attachable swarm networks.

use crate::Scenario;
use crate::network_truth::verified;
use crate::swarm::{create, formed, on_all, settled};
use anyhow::{Context, Result, ensure};
use skep_conformance::host::http_get;
use skep_conformance::{Client, Lab, Node, Options, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "containers_join_a_network_of_the_swarm",
        options: || Options::for_test(3),
        run: containers_join_a_network_of_the_swarm,
        every_client: true,
    },
    Scenario {
        name: "a_worker_joins_an_unused_overlay_every_time",
        options: || Options::for_test(2),
        run: a_worker_joins_an_unused_overlay_every_time,
        every_client: false,
    },
];

fn a_worker_joins_an_unused_overlay_every_time(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "--ipam-opt", "team=blue", "open"])?;
    ensure!(manager.get("/networks/open")?["IPAM"]["Options"]["team"] == "blue");
    let file = worker.scratch().join("compose.yaml");
    let services = "services: {app: {image: busybox, command: sleep 1000, networks: [open]}}";
    std::fs::write(&file, format!("{services}\nnetworks: {{open: {{external: true}}}}\n"))?;
    let skep = worker.with(Client::skep());
    skep.ok(&["compose", "-p", "shop", "-f", &file.to_string_lossy(), "up", "-d"])?;
    ensure!(!address(worker, "shop-app-1")?.is_empty());
    worker.ok(&["rm", "-f", "shop-app-1"])?;
    // Each container asks for the network while the node is giving it up for the previous one.
    for _ in 0..20 {
        skep.ok(&["run", "--rm", "--network", "open", "busybox", "true"])?;
    }
    let placement = ["--network", "open", "--constraint", "node.hostname==h2"];
    let logging = ["-e", "COLOUR=blue", "--log-driver", "json-file", "--log-opt", "env=COLOUR"];
    create(manager, "talk", &[&placement[..], &logging, &["busybox", "sh", "-c", "echo hello; sleep 1000"]].concat())?;
    wait::until("the line of the worker's task, with its details", || {
        let lines = manager.ok(&["service", "logs", "--details", "talk"])?;
        ensure!(lines.contains("COLOUR=blue hello"), "{lines}");
        Ok(())
    })
}

fn containers_join_a_network_of_the_swarm(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    let second = lab.node(2);
    let third = lab.node(3);
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.60.0.0/24", "open"])?;
    // At once, and on machines that know nothing of the network yet.
    let options = ["--restart", "always", "--network", "open", "--network-alias", "deux", "--hostname", "zwei"];
    start(second, "two", &options)?;
    start(third, "three", &["--network", "open", "--ip", "10.60.0.33"])?;
    let template = "web-{{.Task.Slot}}";
    let options = ["--network", "open", "--hostname", template, "--constraint", "node.hostname==h1", "whoami"];
    create(manager, "web", &options)?;
    settled(manager, "web", 1)?;
    reaches(second, "two", "three", "10.60.0.33")?;
    let two = address(second, "two")?;
    for name in ["two", "deux", "zwei"] {
        reaches(third, "three", name, &two)?;
    }
    wait::until("a container to reach the service", || {
        for name in ["web", "web-1"] {
            let page = third.ok(&["exec", "three", "sh", "-c", &http_get(name, 80)])?;
            ensure!(page.contains("Hostname: web-1"), "{page}");
        }
        Ok(())
    })?;
    has_a_way_out(third)?;
    connected_while_it_runs(second, third)?;
    refused(manager, second)?;
    kept(lab)?;
    gone(lab)
}

fn start(node: &Node, name: &str, options: &[&str]) -> Result<()> {
    node.ok(&[["run", "-d", "--name", name].as_slice(), options, &["busybox", "sleep", "1000"]].concat()).map(drop)
}

fn address(node: &Node, container: &str) -> Result<String> {
    node.ok(&["inspect", "--format", "{{.NetworkSettings.Networks.open.IPAddress}}", container])
}

/// Waits until container `from` can ping `name` over the overlay at the expected address.
fn reaches(node: &Node, from: &str, name: &str, expect: &str) -> Result<()> {
    wait::until(&format!("{from} to reach {name}"), || {
        let said = node.ok(&["exec", from, "ping", "-c", "1", "-W", "2", name])?;
        ensure!(said.contains(&format!("PING {name} ({expect})")), "{said}");
        Ok(())
    })
}

/// Checks that the container, like a task, has a second interface on the node's gateway bridge.
fn has_a_way_out(node: &Node) -> Result<()> {
    let links = node.ok(&["exec", "three", "ip", "-o", "addr"])?;
    let mtu = node.ok(&["exec", "three", "cat", "/sys/class/net/eth0/mtu"])?;
    ensure!(links.contains("10.60.0.33/24") && links.contains("eth1") && mtu == "1370", "{links} {mtu}");
    let route = node.ok(&["exec", "three", "ip", "route", "show", "default"])?;
    ensure!(route.contains("dev eth1"), "{route}");
    Ok(())
}

fn connected_while_it_runs(second: &Node, third: &Node) -> Result<()> {
    start(second, "plain", &[])?;
    second.ok(&["network", "connect", "open", "plain"])?;
    reaches(third, "three", "plain", &address(second, "plain")?)?;
    reaches(second, "plain", "three", "10.60.0.33")?;
    second.ok(&["stop", "-t", "0", "plain"])?;
    is_unknown(third, "plain")?;
    second.ok(&["start", "plain"])?;
    reaches(third, "three", "plain", &address(second, "plain")?)?;
    second.ok(&["network", "disconnect", "open", "plain"])?;
    is_unknown(third, "plain")
}

fn is_unknown(node: &Node, name: &str) -> Result<()> {
    wait::until("the name to be gone", || {
        let said = node.refused(&["exec", "three", "ping", "-c", "1", "-W", "2", name])?;
        ensure!(said.contains("bad address"), "{said}");
        Ok(())
    })
}

fn refused(manager: &Node, worker: &Node) -> Result<()> {
    manager.ok(&["network", "create", "-d", "overlay", "closed"])?;
    for (network, ip, text) in [
        ("closed", "", "network closed not manually attachable"),
        ("nowhere", "", "network nowhere not found"),
        ("open", "10.60.0.33", "Address already in use"),
        ("open", "10.61.0.1", "no configured subnet contains IP address 10.61.0.1"),
    ] {
        let ip = format!("--ip={ip}");
        let ip = if ip == "--ip=" { Vec::new() } else { vec![ip.as_str()] };
        let args = [["run", "--rm", "--network", network].as_slice(), &ip, &["busybox", "true"]].concat();
        let said = worker.refused(&args)?;
        ensure!(said.contains(text), "{network} {ip:?}: {said}");
    }
    let said = manager.refused(&["network", "rm", "open"])?;
    ensure!(said.contains("is in use by"), "{said}");
    Ok(())
}

/// Checks that attachments survive a restart of the container, of all daemons, and of a machine.
fn kept(lab: &Lab) -> Result<()> {
    let second = lab.node(2);
    let third = lab.node(3);
    let two = address(second, "two")?;
    second.ok(&["restart", "-t", "0", "two"])?;
    ensure!(address(second, "two")? == two, "another address after a restart");
    reaches(third, "three", "two", &two)?;
    for node in lab.nodes() {
        node.stop_daemon()?;
        node.start_daemon()?;
    }
    reaches(third, "three", "two", &two)?;
    reaches(second, "two", "three", "10.60.0.33")?;
    second.power_off()?;
    second.power_on()?;
    second.start_daemon()?;
    reaches(third, "three", "two", &two)?;
    verified(lab)
}

/// Checks that the network is removed from nodes that no longer use it, and that a container survives its node leaving
/// the swarm.
fn gone(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let second = lab.node(2);
    let third = lab.node(3);
    second.ok(&["rm", "-f", "two", "plain"])?;
    wait::until("the worker to forget the network", || {
        let networks = second.ok(&["network", "ls", "--format", "{{.Name}}"])?;
        ensure!(!networks.lines().any(|name| name == "open"), "{networks}");
        Ok(())
    })?;
    verified(lab)?;
    third.ok(&["swarm", "leave"])?;
    let shown = third.ok(&["inspect", "--format", "{{.State.Status}} {{json .NetworkSettings.Networks}}", "three"])?;
    ensure!(shown.starts_with("running ") && !shown.contains("open"), "{shown}");
    manager.ok(&["node", "rm", "--force", "h3"])?;
    manager.ok(&["service", "rm", "web"])?;
    wait::until("the network to go", || manager.ok(&["network", "rm", "open"]).map(drop).context("in use"))
}
