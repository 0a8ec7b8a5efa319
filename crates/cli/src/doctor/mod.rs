//! `system doctor`: checks the host and its swarm for problems, and explains their consequences.
//!
//! [`host_facts`] collects the data, [`host_checks`] and [`swarm_checks`] evaluate it without I/O, and this module
//! prints the results.

mod alert_checks;
mod disk_checks;
mod finding;
mod host_checks;
mod host_facts;
mod kernel_features;
mod network_checks;
mod swarm_checks;
mod tunnel_checks;
mod volume_checks;

use crate::client::ssh::SshAddress;
use crate::flags::system::DoctorFlags;
use crate::response::decode;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use finding::{Finding, Severity};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_api_types::network::HostFinding;
use skep_api_types::ports::{CONFLICTS_PATH, OBSTACLES_PATH, PortConflicts};
use skep_api_types::system::Info;
use std::path::PathBuf;
use swarm_checks::SwarmFacts;

/// The daemon's default data root.
const DATA_ROOT: &str = "/var/lib/skep";

pub(crate) async fn run_doctor(client: &Client, flags: &DoctorFlags) -> CommandResult {
    if !matches!(flags.format.as_str(), "" | "text" | "json") {
        return Err(anyhow!("unknown format \"{}\": text or json", flags.format).into());
    }
    // An unreachable daemon is reported as a finding, not as an error.
    let info = client.get_decoded::<Info>("/info").await;
    if let Some(ssh) = client.endpoint().ssh_address() {
        return run_doctor_on_server(client.host(), ssh, flags).await;
    }
    let data_root = match (&flags.data_root, &info) {
        (Some(given), _) => PathBuf::from(given),
        (None, Ok(info)) if !info.docker_root_dir.is_empty() => PathBuf::from(&info.docker_root_dir),
        (None, _) => PathBuf::from(DATA_ROOT),
    };
    let daemon = info.as_ref().map_or_else(|failure| Err(failure.to_string()), |info| Ok(info.clone()));
    let swarm = match &info {
        Ok(info) if info.swarm.control_available => Some(fetch_swarm_facts(client).await?),
        _ => None,
    };
    let mut unread = Vec::new();
    // An unreachable daemon is a separate finding.
    let network = if info.is_ok() { fetch_report(client, "/skep/networks/verify", &mut unread).await } else { None };
    let facts = host_facts::collect_facts(&PathBuf::from("/"), &data_root, daemon, swarm, network.unwrap_or_default())?;
    let mut found = host_checks::run_all_checks(&facts);
    if let Ok(info) = info {
        if let Some(report) = fetch_report(client, skep_api_types::disk::DISK_PATH, &mut unread).await {
            disk_checks::add_disk_findings(&mut found, &report);
        }
        if let Some(obstacles) = fetch_report::<Vec<HostFinding>>(client, OBSTACLES_PATH, &mut unread).await {
            found.extend(obstacles.iter().map(network_checks::conflict_to_finding));
        }
        if info.swarm.control_available
            && let Some(ports) = fetch_report::<PortConflicts>(client, CONFLICTS_PATH, &mut unread).await
        {
            found.extend(ports.conflicts.iter().map(network_checks::port_conflict_finding));
        }
    }
    found.extend(unread);
    if flags.format == "json" {
        println!("{}", serde_json::to_string_pretty(&found.iter().map(finding_to_json).collect::<Vec<_>>())?);
    } else {
        print!("{}", format_findings(&found));
    }
    if found.iter().any(|finding| finding.level == Severity::Problem) { Err(CommandError::Code(1)) } else { Ok(()) }
}

/// Adds a finding to `unread` if the request fails, unless the daemon is Docker or too old to have that endpoint.
async fn fetch_report<T: DeserializeOwned + Default>(
    client: &Client,
    path: &str,
    unread: &mut Vec<Finding>,
) -> Option<T> {
    match client.get_decoded(path).await {
        Ok(report) => Some(report),
        Err(error) if error.is_not_found() => None,
        Err(error) => {
            let failure = format!("cannot read {path}: {error}");
            let cost = "this report may lack problems of the node";
            unread.push(Finding::failed(Severity::Warning, "checks", failure, cost, "run skep doctor again"));
            None
        }
    }
}

/// Runs the doctor on the daemon's host, because most checks read that host's files.
async fn run_doctor_on_server(host: &str, ssh: &SshAddress, flags: &DoctorFlags) -> CommandResult {
    let mut arguments = vec!["system", "doctor", "--format", &flags.format];
    arguments.extend(flags.data_root.iter().flat_map(|path| ["--data-root", path]));
    let output = ssh.run_skep(&arguments).await?;
    if output.stdout.is_empty() {
        let messages = String::from_utf8_lossy(&output.stderr);
        return Err(anyhow!("the doctor does not run on {host}: {}", messages.trim()).into());
    }
    if flags.format != "json" {
        eprintln!("Checks of {host}:");
    }
    crate::output::write_stdout_or_stderr(1, &output.stdout)?;
    if output.status.success() { Ok(()) } else { Err(CommandError::Code(1)) }
}

/// Fetches from a manager the API responses that the swarm checks need. A response is empty if the manager is too
/// old to have that endpoint.
async fn fetch_swarm_facts(client: &Client) -> CommandResult<SwarmFacts> {
    let mut failed_requests = Vec::new();
    let mut ask = async |path: &str| {
        client.get(path).await.unwrap_or_else(|error| {
            if !error.is_not_found() {
                failed_requests.push(format!("cannot read {path}: {error}"));
            }
            Value::Null
        })
    };
    Ok(SwarmFacts {
        health: decode(&ask("/skep/nodes/health").await)?,
        services: decode(&ask("/services").await)?,
        volumes: decode(&ask("/skep/volumes?all=1").await)?,
        alerts: decode(&ask("/skep/alerts").await)?,
        alert_settings: decode(&ask("/skep/alerts/settings").await)?,
        nodes: decode(&ask("/nodes").await)?,
        swarm: decode(&ask("/swarm").await)?,
        failed_requests,
    })
}

fn finding_to_json(finding: &Finding) -> Value {
    json!({
        "Subject": finding.subject, "Level": finding.level.as_str(), "Found": finding.found,
        "Cost": finding.cost, "Remedy": finding.remedy,
    })
}

/// Renders one line per finding. Warnings and problems are followed by their consequence and remedy.
fn format_findings(found: &[Finding]) -> String {
    let width = found.iter().map(|finding| finding.subject.chars().count()).max().unwrap_or(0);
    let mut page = String::new();
    for finding in found {
        page.push_str(&format!("{:<8} {:<width$}  {}\n", finding.level.as_str(), finding.subject, finding.found));
        for (word, text) in [("effect", &finding.cost), ("fix", &finding.remedy)] {
            if !text.is_empty() {
                page.push_str(&format!("{:<8} {:<width$}  {word}: {text}\n", "", ""));
            }
        }
    }
    let count = |level: Severity, noun: &str| match found.iter().filter(|finding| finding.level == level).count() {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    };
    page.push_str(&format!("\n{}, {}\n", count(Severity::Problem, "problem"), count(Severity::Warning, "warning")));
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
            "ok       kernel  6.1.0\nwarning  ip_vs   missing\n                 effect: slow\n\n0 problems, 1 warning\n"
        );
    }
}
