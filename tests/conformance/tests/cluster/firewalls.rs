//! Tests of nodes whose own firewall rejects incoming and forwarded traffic.

use crate::Scenario;
use crate::network::line;
use crate::network_truth::verified;
use crate::swarm::{create, formed, on_all, settled};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, Options, wait};
use skep_lab::OUTSIDE_ADDRESS;
use std::collections::BTreeSet;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "a_firewall_that_refuses_the_rest_lets_containers_through",
        options: || Options::for_test(2),
        run: a_firewall_that_refuses_the_rest_lets_containers_through,
        every_client: false,
    },
    Scenario {
        name: "an_old_packet_filter_is_named_with_a_remedy",
        options: || Options::for_test(1),
        run: an_old_packet_filter_is_named_with_a_remedy,
        every_client: false,
    },
];

/// As `ufw default deny`, with the ports of a swarm open.
pub(crate) const FIREWALL: &str = "iptables-restore <<END
*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p tcp --dport 2377 -j ACCEPT
-A INPUT -p udp --dport 4789 -j ACCEPT
-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
END";

fn a_firewall_that_refuses_the_rest_lets_containers_through(lab: &mut Lab) -> Result<()> {
    // One before there are containers' networks, the other later.
    lab.node(1).inside_ok(&["sh", "-c", FIREWALL])?;
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    lab.node(2).inside_ok(&["sh", "-c", FIREWALL])?;
    let manager = lab.node(1);
    create(manager, "web", &["-p", "8081:80", "--mode", "global", "whoami"])?;
    settled(manager, "web", 2)?;
    for node in lab.nodes() {
        node.ok(&["network", "create", "own"])?;
        node.ok(&["run", "-d", "--name", "local", "--network", "own", "-p", "8080:80", "whoami"])?;
        passes(lab, node).with_context(|| node.name().to_owned())?;
    }
    // Simulate a firewall reload.
    for node in lab.nodes() {
        node.inside_ok(&["sh", "-c", FIREWALL])?;
        passes(lab, node).with_context(|| format!("{}, reloaded", node.name()))?;
        let warnings = node.ok(&["info", "--format", "{{json .Warnings}}"])?;
        ensure!(!warnings.contains("FORWARD"), "{warnings}");
    }
    verified(lab)
}

/// Checks published ports, the routing mesh and outbound connectivity.
fn passes(lab: &Lab, node: &Node) -> Result<()> {
    let page =
        |port: u16| lab.outside_ok(&["curl", "-sS", "--max-time", "2", &format!("http://{}:{port}/", node.address())]);
    wait::until("the container's port", || page(8080))?;
    wait::until("both tasks", || {
        let pages = (0..4).map(|_| page(8081)).collect::<Result<Vec<_>>>()?;
        let hosts = pages.iter().map(|page| line(page, "Hostname")).collect::<Result<BTreeSet<_>>>()?;
        ensure!(hosts.len() == 2, "{hosts:?}");
        let clients = pages.iter().map(|page| line(page, "RemoteAddr")).collect::<Result<Vec<_>>>()?;
        ensure!(clients.iter().all(|client| client.starts_with(OUTSIDE_ADDRESS)), "{clients:?}");
        Ok(())
    })?;
    let ping = ["run", "--rm", "--network", "own", "busybox", "ping", "-c", "1", "-W", "2", OUTSIDE_ADDRESS];
    wait::until("the way out", || node.ok(&ping).map(drop))
}

fn an_old_packet_filter_is_named_with_a_remedy(lab: &mut Lab) -> Result<()> {
    const NAMED: &str = "chain FORWARD of iptables-legacy refuses packets of containers: type ";
    let node = lab.node(1);
    node.import_busybox()?;
    node.stop_daemon()?;
    node.inside_ok(&["iptables-legacy", "-P", "FORWARD", "DROP"])?;
    node.start_daemon()?;
    let warnings = node.ok(&["info", "--format", "{{range .Warnings}}{{println .}}{{end}}"])?;
    let remedy = warnings.lines().find_map(|line| Some(line.split_once(NAMED)?.1)).with_context(|| warnings.clone())?;
    let log = std::fs::read_to_string(node.log_path())?;
    ensure!(log.contains(NAMED), "the daemon's log does not say so");
    let ping = ["run", "--rm", "busybox", "ping", "-c", "1", "-W", "2", OUTSIDE_ADDRESS];
    ensure!(node.ok(&ping).is_err(), "nothing was refused");
    node.inside_ok(&["sh", "-c", remedy])?;
    node.ok(&ping).map(drop)
}
