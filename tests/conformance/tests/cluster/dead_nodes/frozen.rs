//! Tests of frozen processes: a leader that resumes keeps all tasks, and netd is replaced.

use super::keeps_holding;
use crate::everyday::common::own;
use crate::swarm::{all_ready, create, formed_with, leader, running, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::collections::BTreeSet;
use std::time::Duration;

/// Sessions expire after 6 s, which is less than the time for which the leader is frozen.
const HEARTBEAT: [&str; 2] = ["--dispatcher-heartbeat", "2s"];

/// Freezes the leader until all its heartbeat deadlines have passed. With other managers, it is deposed meanwhile.
pub(super) fn leader_outlives_its_deadlines(lab: &Lab, managers: usize) -> Result<()> {
    formed_with(lab, managers, &HEARTBEAT)?;
    let frozen = leader(lab, lab.node(1))?;
    let elsewhere = format!("node.hostname!={}", frozen.name());
    create(frozen, "web", &["--mode", "global", "--constraint", &elsewhere, "busybox", "sleep", "600"])?;
    settled(frozen, "web", lab.nodes().len() - 1)?;
    let before = task_ids(frozen)?;
    let others: Vec<&Node> = lab.nodes().iter().filter(|node| node.number() != frozen.number()).collect();
    let containers = || others.iter().map(|node| node.ok(&["ps", "--quiet"])).collect::<Result<Vec<_>>>();
    let containers_before = containers()?;
    let are_containers_kept = || {
        ensure!(containers()? == containers_before, "containers were replaced");
        Ok(())
    };
    frozen.suspend_daemon_and_netd()?;
    keeps_holding(are_containers_kept)?;
    frozen.resume_daemon_and_netd()?;
    keeps_holding(are_containers_kept)?;
    all_ready(lab, managers)?;
    ensure!(task_ids(frozen)? == before, "tasks were replaced");
    Ok(())
}

pub(super) fn netd_is_replaced(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let frozen = node.role_pids("netd")?;
    node.suspend_netd()?;
    let report = own(node).command(&["doctor"]).output()?;
    let report = String::from_utf8_lossy(&report.stdout);
    let is_finding = |line: &str| line.starts_with("problem") && line.contains("network daemon did not respond");
    ensure!(report.lines().any(is_finding), "{report}");
    wait::within(Duration::from_secs(60), "a new netd", || {
        let present = node.role_pids("netd")?;
        ensure!(!present.is_empty() && present != frozen, "{present:?}");
        node.get("/skep/networks/verify").map(drop)
    })
}

fn task_ids(manager: &Node) -> Result<BTreeSet<String>> {
    Ok(running(manager, "web")?.into_iter().map(|task| task.id).collect())
}
