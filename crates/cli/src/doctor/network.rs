//! Findings about the network: what the daemon reports as failing, and cards known to break tunnels. Pure.

use super::facts::Facts;
use super::verdict::{Finding, Level};

/// Beginning of the warnings in `/info` that come from netd.
const FAILING: &str = "WARNING: network: ";
/// Stands between a failure and the commands that mend it.
const COMMANDS: &str = ": type ";

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let warnings = facts.daemon.iter().filter_map(|info| info["Warnings"].as_array()).flatten();
    let failures = warnings.filter_map(|warning| warning.as_str()?.strip_prefix(FAILING)).map(failure);
    let cards = facts.network_drivers.iter().filter(|(_, driver)| *driver == "vmxnet3");
    failures.chain(cards.map(|(card, _)| vmware_card(card))).collect()
}

fn failure(line: &str) -> Finding {
    let (found, remedy) = line.split_once(COMMANDS).unwrap_or((line, "skep network verify"));
    Finding::bad(Level::Warning, "network", found, "containers may not reach others, or not be reached", remedy)
}

fn vmware_card(card: &str) -> Finding {
    let cost = "it may get checksums of VXLAN wrong: pings pass between nodes, and services do not answer";
    let remedy = format!("if so: ethtool -K {card} tx-checksum-ip-generic off");
    Finding::bad(Level::Warning, card, "a vmxnet3 card", cost, remedy)
}
