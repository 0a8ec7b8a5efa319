//! Runs `skep doctor` on a server that is about to become a node.

use super::server::Server;
use crate::{Client, CommandError};
use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use skep_api_types::ports::{CONFLICTS_PATH, OBSTACLES_PATH, PortConflicts};
use skep_api_types::wire;
use std::collections::BTreeSet;

wire! {
    /// One entry of `doctor --format json`.
    pub(super) Finding {
        subject: String,
        level: String,
        found: String,
        cost: String,
        remedy: String,
    }
}

/// Runs the doctor of the skep at `program`, and returns its warnings and problems.
///
/// # Errors
/// The doctor does not run.
pub(super) async fn examine(server: &Server, program: &str) -> Result<Vec<Finding>> {
    let output = server.output(&[program, "--context", "default", "doctor", "--format", "json"]).await?;
    let findings: Vec<Finding> = serde_json::from_slice(&output.stdout).ok().with_context(|| {
        format!("{server}: the doctor does not run: {}", String::from_utf8_lossy(&output.stderr).trim())
    })?;
    // The daemon is absent or outdated only until the installation, which has its own check.
    // Closed ports are reported for the whole swarm in the end.
    let is_checked_later = |finding: &Finding| ["daemon", "closed port"].contains(&finding.subject.as_str());
    Ok(findings.into_iter().filter(|finding| finding.level != "ok" && !is_checked_later(finding)).collect())
}

/// Names the rules and processes that keep clients or nodes from the proxy's ports and the published ones.
pub(super) async fn warn_of_closed_ports(manager: &Client) {
    for finding in fetch_port_report::<Vec<Finding>>(manager, OBSTACLES_PATH).await {
        eprintln!("WARNING: {finding}");
    }
    for conflict in fetch_port_report::<PortConflicts>(manager, CONFLICTS_PATH).await.conflicts {
        eprintln!("WARNING: {}: {}", conflict.describe(), conflict.remedy());
    }
}

/// Names the nodes on which the tasks of a drained one would get no requests through their routes.
pub(super) async fn warn_of_blocked_proxies(manager: &Client) {
    let found: PortConflicts = fetch_port_report(manager, &format!("{CONFLICTS_PATH}?routes=1")).await;
    let of_routes = found.conflicts.iter().filter(|conflict| conflict.is_for_routes);
    let places = of_routes.flat_map(|conflict| conflict.nodes.iter().map(|node| (node, &conflict.port)));
    for (node, port) in BTreeSet::from_iter(places) {
        eprintln!(
            "WARNING: port {port} is in use on {node}, so no route reaches a task there. If no other node fits, \
             start-first tasks with routes stay on the drained node, and stop-first ones lose their requests"
        );
    }
}

/// Returns an empty report if there is none, because the command's own work has succeeded.
async fn fetch_port_report<T: DeserializeOwned + Default>(manager: &Client, path: &str) -> T {
    match manager.get_decoded(path).await {
        Ok(report) => report,
        // Docker and managers before 0.5 lack the endpoint, and 0.4 forbids an identity what it does not know.
        Err(CommandError::Api(error)) if matches!(error.status, 403 | 404) => T::default(),
        Err(error) => {
            eprintln!("WARNING: cannot check the nodes' ports: {error}");
            T::default()
        }
    }
}

/// Fails if any of `findings` keeps containers from running.
///
/// # Errors
/// Lists the problems with their remedies.
pub(super) fn require_no_problem(server: &impl std::fmt::Display, findings: &[Finding]) -> Result<()> {
    let problems = findings.iter().filter(|finding| finding.level == "problem");
    let lines: String = problems.map(|finding| format!("\n  {finding}")).collect();
    if !lines.is_empty() {
        bail!("{server}: the doctor found problems:{lines}\nFix them and run this again, or use --ignore-doctor.");
    }
    Ok(())
}

impl std::fmt::Display for Finding {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: {}; {}", self.subject, self.found, self.cost)?;
        if self.remedy.is_empty() { Ok(()) } else { write!(formatter, " (fix: {})", self.remedy) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_stops_the_command_and_a_warning_does_not() {
        let finding = |level: &str| Finding { level: level.into(), remedy: "free space".into(), ..Finding::default() };
        assert!(require_no_problem(&"one", &[finding("warning")]).is_ok());
        let error = require_no_problem(&"one", &[finding("problem")]).unwrap_err().to_string();
        assert!(error.starts_with("one: ") && error.contains("fix: free space"), "{error}");
    }
}
