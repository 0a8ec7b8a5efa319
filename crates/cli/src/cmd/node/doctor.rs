//! Runs `skep doctor` on a server that is about to become a node.

use super::server::Server;
use crate::Client;
use crate::cmd::port_reports::{fetch_port_report, warn_on_failure};
use anyhow::{Context, Result, bail};
use skep_api_types::ports::{CONFLICTS_PATH, OBSTACLES_PATH, PortConflicts};
use skep_api_types::wire;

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
    for finding in warn_on_failure(fetch_port_report::<Vec<Finding>>(manager, OBSTACLES_PATH).await) {
        eprintln!("WARNING: {finding}");
    }
    for conflict in warn_on_failure(fetch_port_report::<PortConflicts>(manager, CONFLICTS_PATH).await).conflicts {
        eprintln!("WARNING: {}: {}", conflict.describe(), conflict.remedy());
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
