//! The CLI and the metrics name a pair of nodes whose plain tunnel is broken, and the likely cause. The fault is always at
//! the third machine.

use super::{ALL, add_firewall, form, form_with_web, keeps_holding, remove_firewall, request_timeout};
use crate::everyday::common::{own, set_encryption, shell};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{Lab, Node, wait};
use skep_lab::OUTSIDE_ADDRESS;
use skep_lab::web_service::{WEB, ensure_served_by};
use std::time::Duration;

const COMMANDS: [&[&str]; 3] = [&["node", "ls"], &["network", "verify", "--all-nodes"], &["doctor"]];
const UNREACHABLE: &str = "cannot reach";
const NO_FULL_SIZE: &str = "cannot send full-size packets to";
const REPORT_DEADLINE: Duration = Duration::from_secs(90);
/// The addresses of the third machine and of its router on their private network.
const PRIVATE_ADDRESS: &str = "192.168.77.2";
const ROUTER_ADDRESS: &str = "192.168.77.1";

pub(super) fn closed_port(lab: &Lab) -> Result<()> {
    form_with_web(lab)?;
    set_encryption(lab.node(1), "off")?;
    add_firewall(lab, 3, "udp dport 4789 drop")?;
    WEB.wait_until_served_by(lab, &[1, 2], &[1, 2])?;
    WEB.wait_until_served_by(lab, &[3], &[3])?;
    wait_for_report(lab, UNREACHABLE, "4789/udp", &[&lab.node(3).address()])?;
    let explanation = manager_output(lab, &["service", "why", WEB.name])?;
    ensure!(names_pair(&explanation, "h2", UNREACHABLE, "h3"), "{explanation}");
    remove_firewall(lab, 3)?;
    wait_for_recovery(lab)
}

pub(super) fn masquerading_router(lab: &Lab) -> Result<()> {
    let router = format!(
        "ip address add {ROUTER_ADDRESS}/24 dev br0
         cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/send_redirects
         nft 'table ip router {{
           chain outgoing {{ type nat hook postrouting priority 100; ip saddr {PRIVATE_ADDRESS} masquerade; }}
           chain incoming {{ type filter hook forward priority 0; ip daddr {PRIVATE_ADDRESS} ct state new drop; }}
         }}'"
    );
    lab.outside_ok(&["sh", "-ec", &router])?;
    let move_behind_router = format!(
        "ip address flush dev eth0 scope global; ip address add {PRIVATE_ADDRESS}/24 dev eth0
         ip route replace default via {ROUTER_ADDRESS}"
    );
    shell(lab.node(3), &move_behind_router)?;
    form(lab)?;
    // The command would refuse, because of the NAT.
    let swarm = lab.node(1).get("/swarm")?;
    let update = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let mut spec = swarm["Spec"].clone();
    spec["Labels"] = json!({"skep.encryption": "off"});
    ensure!(lab.node(1).request("POST", &update, Some(&spec), REPORT_DEADLINE)?.0 == 200);
    WEB.create(lab.node(1), "--mode global")?;
    wait_for_report(lab, UNREACHABLE, "NAT", &[PRIVATE_ADDRESS, OUTSIDE_ADDRESS])?;
    WEB.wait_until_served_by(lab, &[1, 2], &[1, 2])?;
    // The router now forwards without translation, which breaks the worker's session. The restart replaces the session
    // before the next of the slow heartbeats would.
    lab.outside_ok(&["nft", "delete table ip router"])?;
    lab.node(3).stop_daemon()?;
    lab.node(3).start_daemon()?;
    wait_for_recovery(lab)
}

pub(super) fn large_packets_dropped(lab: &Lab) -> Result<()> {
    form_with_web(lab)?;
    set_encryption(lab.node(1), "off")?;
    add_firewall(lab, 3, "udp dport 4789 meta length > 1400 drop")?;
    mtu_is_reported_and_removes_no_backend(lab)?;
    remove_firewall(lab, 3)?;
    wait_for_recovery(lab)
}

pub(super) fn small_mtu(lab: &Lab) -> Result<()> {
    form_with_web(lab)?;
    set_encryption(lab.node(1), "off")?;
    shell(lab.node(3), "ip link set eth0 mtu 1280")?;
    // A tunnel that fits into this link is too small for IPv6.
    wait::until("the kernel of h3 to have the desired state", || {
        let report = lab.node(3).get("/skep/networks/verify")?;
        ensure!(report["Failing"] == json!([]) && report["Differences"] == json!([]), "{report}");
        Ok(())
    })?;
    mtu_is_reported_and_removes_no_backend(lab)?;
    shell(lab.node(3), "ip link set eth0 mtu 1500")?;
    wait_for_recovery(lab)
}

fn mtu_is_reported_and_removes_no_backend(lab: &Lab) -> Result<()> {
    wait_for_report(lab, NO_FULL_SIZE, "MTU", &[&lab.node(3).address()])?;
    let frontends = WEB.frontends(lab, ALL)?;
    keeps_holding(|| ensure_served_by(lab, &frontends, ALL, request_timeout()))
}

/// Waits until every command reports the two workers and no healthy pair, and the second machine's metrics name the
/// third by one of `addresses`.
fn wait_for_report(lab: &Lab, symptom: &str, cause: &str, addresses: &[&str]) -> Result<()> {
    for command in COMMANDS {
        wait::within(REPORT_DEADLINE, &format!("{command:?} to name {cause}"), || {
            let output = manager_output(lab, command)?;
            let is_expected = |line: &str| names_pair(line, "h2", symptom, "h3") && line.contains(cause);
            ensure!(output.lines().any(is_expected) && !names_pair(&output, "h1", symptom, "h2"), "{output}");
            Ok(())
        })?;
    }
    wait::until("the metrics of h2 to name only h3", || {
        let problems = problem_series(lab.node(2))?;
        let names_peer = |series: &String| addresses.iter().any(|peer| series.contains(&format!("peer=\"{peer}\"")));
        ensure!(!problems.is_empty() && problems.iter().all(names_peer), "{problems:?}");
        Ok(())
    })
}

/// Waits until the third machine gets traffic, and neither a command nor a metric reports a problem.
fn wait_for_recovery(lab: &Lab) -> Result<()> {
    WEB.wait_until_served_by(lab, &[1, 2], ALL)?;
    wait::within(REPORT_DEADLINE, "the reports to end after the repair", || {
        for node in lab.nodes() {
            let problems = problem_series(node)?;
            ensure!(problems.is_empty(), "{}: {problems:?}", node.name());
        }
        for command in COMMANDS {
            let output = manager_output(lab, command)?;
            for (node, symptom) in lab.nodes().iter().flat_map(|node| [(node, UNREACHABLE), (node, NO_FULL_SIZE)]) {
                ensure!(!output.contains(&format!("{} {symptom}", node.name())), "{command:?}: {output}");
            }
        }
        Ok(())
    })
}

fn names_pair(text: &str, one: &str, symptom: &str, other: &str) -> bool {
    text.contains(&format!("{one} {symptom} {other}")) || text.contains(&format!("{other} {symptom} {one}"))
}

/// Returns both outputs of a `skep` command, whatever its exit code.
fn manager_output(lab: &Lab, command: &[&str]) -> Result<String> {
    let output = own(lab.node(1)).command(command).output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

fn problem_series(node: &Node) -> Result<Vec<String>> {
    let page = node.curl("http://127.0.0.1:9323/metrics")?;
    let is_problem = |line: &&str| line.starts_with("skep_tunnel_peer_problem{") && line.ends_with(" 1");
    Ok(page.lines().filter(is_problem).map(str::to_owned).collect())
}
