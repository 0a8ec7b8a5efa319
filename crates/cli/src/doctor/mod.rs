//! `system doctor`: checks the host and its swarm for problems, and explains their consequences.
//!
//! [`facts`] collects the data, [`findings`] and [`swarm`] evaluate it without I/O, and this module prints the results.

mod facts;
mod findings;
mod kernel;
mod network;
mod swarm;
mod verdict;
mod volumes;

use crate::cell::text;
use crate::flags::system::Doctor;
use crate::{Client, Failure, Outcome};
use anyhow::anyhow;
use serde_json::{Value, json};
use std::path::PathBuf;
use swarm::SwarmFacts;
use verdict::{Finding, Severity};

/// The daemon's default data root.
const DATA_ROOT: &str = "/var/lib/skep";

pub(crate) async fn run(client: &Client, flags: &Doctor) -> Outcome {
    if !matches!(flags.format.as_str(), "" | "text" | "json") {
        return Err(anyhow!("unknown format \"{}\": text or json", flags.format).into());
    }
    // An unreachable daemon is reported as a finding, not as an error.
    let info = client.get("/info").await;
    let data_root = match (&flags.data_root, &info) {
        (Some(given), _) => PathBuf::from(given),
        (None, Ok(info)) if info["DockerRootDir"].is_string() => PathBuf::from(text(&info["DockerRootDir"])),
        (None, _) => PathBuf::from(DATA_ROOT),
    };
    let daemon = info.as_ref().map_or_else(|failure| Err(failure.to_string()), |info| Ok(info.clone()));
    let swarm = match &info {
        Ok(info) if info["Swarm"]["ControlAvailable"] == true => Some(swarm_facts(client).await),
        _ => None,
    };
    // Ignore errors: an unreachable daemon is a separate finding, and Docker has no such endpoint.
    let network =
        if info.is_ok() { client.get("/skep/networks/verify").await.unwrap_or_default() } else { Value::Null };
    let facts = facts::collect_facts(&PathBuf::from("/"), &data_root, daemon, swarm, network)?;
    let found = findings::evaluate(&facts);
    if flags.format == "json" {
        println!("{}", serde_json::to_string_pretty(&found.iter().map(finding_json).collect::<Vec<_>>())?);
    } else {
        print!("{}", format_findings(&found));
    }
    if found.iter().any(|finding| finding.level == Severity::Problem) { Err(Failure::Code(1)) } else { Ok(()) }
}

/// Fetches from a manager the API responses that the swarm checks need. A response is JSON `null` if the manager is too
/// old to have that endpoint.
async fn swarm_facts(client: &Client) -> SwarmFacts {
    let ask = async |path: &str| client.get(path).await.unwrap_or_default();
    let health = ask("/skep/nodes/health").await;
    let services = ask("/services").await;
    let volumes = ask("/skep/volumes?all=1").await;
    SwarmFacts { nodes: ask("/nodes").await, health, swarm: ask("/swarm").await, services, volumes }
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "Subject": finding.subject, "Level": finding.level.word(), "Found": finding.found,
        "Cost": finding.cost, "Remedy": finding.remedy,
    })
}

/// Renders one line per finding. Warnings and problems are followed by their consequence and remedy.
fn format_findings(found: &[Finding]) -> String {
    let width = found.iter().map(|finding| finding.subject.chars().count()).max().unwrap_or(0);
    let mut page = String::new();
    for finding in found {
        page.push_str(&format!("{:<8} {:<width$}  {}\n", finding.level.word(), finding.subject, finding.found));
        for (word, text) in [("costs", &finding.cost), ("do", &finding.remedy)] {
            if !text.is_empty() {
                page.push_str(&format!("{:<8} {:<width$}  {word}: {text}\n", "", ""));
            }
        }
    }
    let count = |level: Severity| found.iter().filter(|finding| finding.level == level).count();
    page.push_str(&format!("\n{} problems, {} warnings\n", count(Severity::Problem), count(Severity::Warning)));
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_well_says_what_it_costs() {
        let found = [
            Finding::ok("kernel", "6.1.0"),
            Finding {
                level: Severity::Warning,
                subject: "ip_vs".into(),
                found: "missing".into(),
                cost: "slow".into(),
                remedy: String::new(),
            },
        ];
        assert_eq!(
            format_findings(&found),
            "ok       kernel  6.1.0\nwarning  ip_vs   missing\n                 costs: slow\n\n0 problems, 1 warnings\n"
        );
    }
}
