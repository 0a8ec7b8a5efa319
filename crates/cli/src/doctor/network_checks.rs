//! The network checks of `skep doctor`. They report the daemon's network failures, conflicts with the host's network
//! setup, and network cards that are known to break VXLAN. Does no I/O.

use super::finding::{Finding, Severity};
use super::host_facts::HostFacts;
use skep_api_types::network::HostFinding;
use skep_api_types::ports::PortConflict;

/// The prefix of those warnings in the `/info` response that come from skep's network daemon.
const NETD_WARNING_PREFIX: &str = "WARNING: network: ";
/// The prefix of the warning in the `/info` response that the network daemon itself has failed.
const NETD_SILENT_PREFIX: &str = "WARNING: the network service does not respond: ";
/// The substring of a network warning that separates the description of the failure from the suggested commands, as in
/// `FAILURE: type COMMANDS`.
const REMEDY_SEPARATOR: &str = ": type ";
/// Substrings that identify the daemon's warnings that a host firewall blocks container traffic and skep cannot
/// reconfigure that firewall.
const FIREWALL_REFUSES: [&str; 2] = [" refuses packets of containers", " refuses what comes for ports"];
/// In the daemon's warning that another program owns an nftables table, the suggested fix follows this phrase.
const OWNED_TABLE_SEPARATOR: &str = "only its program may change it: ";

pub(super) fn run_network_checks(facts: &HostFacts) -> Vec<Finding> {
    let warnings = facts.daemon.iter().filter_map(|info| info.warnings.as_ref()).flatten();
    let failures = warnings.filter_map(|warning| {
        let silent = warning.strip_prefix(NETD_SILENT_PREFIX).map(silent_netd_finding);
        silent.or_else(|| warning.strip_prefix(NETD_WARNING_PREFIX).map(network_error_line_to_finding))
    });
    let cards = facts.network_drivers.iter().filter(|(_, driver)| *driver == "vmxnet3");
    let conflicts = facts.network.host_findings.iter().map(conflict_to_finding);
    failures.chain(conflicts).chain(cards.map(|(card, _)| vmware_nic_finding(card))).collect()
}

pub(super) fn port_conflict_finding(conflict: &PortConflict) -> Finding {
    let cost = "clients of those nodes do not reach the service at this port";
    Finding::failed(Severity::Warning, "published port", conflict.describe(), cost, conflict.remedy())
}

fn silent_netd_finding(reason: &str) -> Finding {
    let cost = "containers on this node cannot resolve names, and new ones cannot start";
    Finding::failed(Severity::Problem, "network", reason, cost, "the daemon restarts it; if this lasts, see its log")
}

fn network_error_line_to_finding(line: &str) -> Finding {
    let (found, remedy) = match line.split_once(OWNED_TABLE_SEPARATOR) {
        Some((_, remedy)) => (line[..line.len() - remedy.len()].trim_end_matches([':', ' ']), remedy),
        None => line.split_once(REMEDY_SEPARATOR).unwrap_or((line, "skep network verify")),
    };
    if FIREWALL_REFUSES.iter().any(|words| found.contains(words)) {
        let cost = "containers cannot connect beyond this host, or their published ports are closed";
        return Finding::failed(Severity::Problem, "network", found, cost, remedy);
    }
    Finding::failed(Severity::Warning, "network", found, "connections to or from containers may fail", remedy)
}

pub(super) fn conflict_to_finding(finding: &HostFinding) -> Finding {
    let subject = &finding.subject;
    let found = &finding.found;
    let level = match finding.level.as_str() {
        "note" => return Finding::ok(subject, format!("{found}; {}", finding.remedy)),
        "problem" => Severity::Problem,
        _ => Severity::Warning,
    };
    Finding::failed(level, subject, found, &finding.cost, &finding.remedy)
}

fn vmware_nic_finding(card: &str) -> Finding {
    let cost = "the card may compute wrong VXLAN checksums: pings between nodes work, but services do not respond";
    let remedy = format!("if so: ethtool -K {card} tx-checksum-ip-generic off");
    Finding::failed(Severity::Warning, card, "a vmxnet3 card", cost, remedy)
}
