//! Tests of the diagnoses that a manager gives for an unhealthy swarm.

use crate::Scenario;
use crate::swarm::formed;
use anyhow::{Result, ensure};
use serde_json::Value;
use skep_conformance::{Client, Lab, Node, Options, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "a_manager_says_what_its_swarm_lacks",
    options: || Options::for_test(3),
    run: a_manager_says_what_its_swarm_lacks,
    every_client: false,
}];

/// Returns level and text of the doctor's finding on a subject.
fn found(node: &Node, subject: &str) -> Result<(String, String)> {
    let output = node.with(Client::skep()).command(&["system", "doctor", "--format", "json"]).output()?;
    let found: Value = serde_json::from_slice(&output.stdout)?;
    let one = found.as_array().into_iter().flatten().find(|one| one["Subject"] == subject);
    let text = |field: &str| one.and_then(|one| one[field].as_str()).unwrap_or_default().to_owned();
    Ok((text("Level"), text("Found")))
}

fn a_manager_says_what_its_swarm_lacks(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let first = lab.node(1);
    let skep = lab.node(1).with(Client::skep());
    skep.ok(&["service", "create", "--detach", "--name", "web", "busybox", "sleep", "10000"])?;
    wait::until("a calm doctor", || {
        let (level, text) = found(first, "managers")?;
        ensure!(level == "ok" && text == "3 managers, all answer", "{level} {text}");
        Ok(())
    })?;
    let health = first.get("/skep/nodes/health")?;
    for node in health["Nodes"].as_array().into_iter().flatten() {
        ensure!(node["ClockAheadSeconds"] == 0 && node["CertificateExpiry"].is_string(), "{health}");
    }
    lab.node(3).kill_daemon()?;
    wait::until("the manager that is away", || {
        let (level, text) = found(first, "managers")?;
        ensure!(
            level == "warning" && text.starts_with("h3 (") && text.ends_with("cannot be reached"),
            "{level} {text}"
        );
        ensure!(found(first, "node h3")?.0 == "warning");
        Ok(())
    })?;
    lab.node(2).kill_daemon()?;
    wait::until("no majority", || {
        let (level, text) = found(first, "managers")?;
        ensure!(level == "problem" && text.starts_with("no majority: 1 of 3 answers"), "{level} {text}");
        let told = skep.ok(&["service", "why", "web"])?;
        ensure!(told.contains("the swarm has no leader") && told.contains("h3"), "{told}");
        Ok(())
    })?;
    let refusal = skep.refused(&["service", "scale", "--detach", "web=2"])?;
    ensure!(refusal.contains("skep swarm init --force-new-cluster"), "{refusal}");
    Ok(())
}
