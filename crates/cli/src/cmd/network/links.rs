//! Shows the paths between the nodes, and waits until they are found.

use crate::format::render_table;
use crate::{Client, CommandResult};
use skep_api_types::network::{LinkPeer, NetworkVerifyResponse};
use skep_api_types::node::TunnelProblem;
use std::time::{Duration, Instant};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints one row for each direction of each pair. Scripts read one line per node from standard output, so the table
/// goes there only on request.
pub(super) fn print_pairs(verification: &NetworkVerifyResponse, uses_stdout: bool) {
    let nodes = verification.nodes.as_deref().unwrap_or_else(|| std::slice::from_ref(verification));
    let mut rows: Vec<_> = nodes.iter().flat_map(|node| node.link.peers.iter().map(|peer| row(node, peer))).collect();
    rows.sort();
    let setting = nodes.iter().map(|node| node.link.encryption.as_str()).max().unwrap_or_default();
    if setting.is_empty() {
        return;
    }
    let mut text = format!("\nEncryption: {setting}");
    if !rows.is_empty() {
        let headers = ["FROM", "TO", "ENCRYPTED", "PATH", "VIA", "ROUND TRIP", "MTU"].map(str::to_owned);
        text = format!("{text}\n{}", render_table(&headers, &rows).trim_end());
    }
    if uses_stdout {
        println!("{text}");
    } else if nodes.len() > 1 || !rows.is_empty() {
        eprintln!("{text}");
    }
    for problem in nodes.iter().flat_map(|node| &node.tunnel_problems).filter(|problem| problem.unencrypted) {
        eprintln!("WARNING: {}", describe_problem(problem));
    }
}

fn row(node: &NetworkVerifyResponse, peer: &LinkPeer) -> Vec<String> {
    let encrypted = match peer.encrypted {
        true if peer.path == "none" => "-".to_owned(),
        true => format!("yes ({})", node.link.implementation),
        false => "no".to_owned(),
    };
    let round_trip = peer.round_trip_microseconds.map(|time| format!("{:.1} ms", time as f64 / 1000.0));
    let measured = [round_trip, peer.mtu.map(|mtu| mtu.to_string())].map(|cell| cell.unwrap_or_else(|| "-".into()));
    let from = if node.hostname.is_empty() { "this node" } else { &node.hostname };
    [from, &peer.hostname, &encrypted, &peer.path, &peer.via].map(str::to_owned).into_iter().chain(measured).collect()
}

pub(crate) fn describe_problem(problem: &TunnelProblem) -> String {
    format!("{}\n  to fix it: {}", problem.description, problem.remedy)
}

/// The reports of the nodes that have responded.
pub(crate) struct SwarmLinks(Vec<NetworkVerifyResponse>);

impl SwarmLinks {
    /// Waits a limited time until each pair has its link, or has failed to get one. `was_just_turned_on` also waits for
    /// the nodes to learn of the setting.
    pub(crate) async fn wait_until_settled(manager: &Client, was_just_turned_on: bool) -> CommandResult<Self> {
        let started = Instant::now();
        loop {
            let links = Self::fetch(manager).await?;
            let is_on = was_just_turned_on || links.is_on();
            let is_behind =
                |node: &NetworkVerifyResponse| !node.link.encryption.is_empty() && node.link.peers.is_empty();
            let waits_for_setting = is_on && links.0.len() > 1 && links.0.iter().any(is_behind);
            let is_settled = !waits_for_setting && links.pairs().all(|peer| works(peer) || peer.failed);
            if is_settled || started.elapsed() >= SETTLE_TIMEOUT {
                return Ok(links);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn fetch(manager: &Client) -> CommandResult<Self> {
        let all: NetworkVerifyResponse = manager.get_decoded("/skep/networks/verify?all=1").await?;
        Ok(Self(all.nodes.into_iter().flatten().filter(|node| node.error.is_none()).collect()))
    }

    fn pairs(&self) -> impl Iterator<Item = &LinkPeer> {
        // A machine that has joined again is listed twice.
        self.0.iter().flat_map(|node| {
            let others = self.0.iter().filter(|other| !std::ptr::eq(*other, node));
            others.filter_map(|other| best_path(node, &other.hostname))
        })
    }

    pub(crate) fn is_on(&self) -> bool {
        self.0.iter().any(|node| node.link.encryption == "preferred") || self.is_required()
    }

    pub(crate) fn is_required(&self) -> bool {
        self.0.iter().any(|node| node.link.encryption == "required")
    }

    pub(crate) fn all_work(&self) -> bool {
        self.is_on() && self.pairs().all(works)
    }

    pub(crate) fn has_relayed_pair(&self) -> bool {
        self.pairs().any(|peer| peer.path == "relayed")
    }

    /// Returns the two nodes of a pair whose packets pass through the manager `relay`.
    pub(crate) fn pair_relayed_by(&self, relay: &str) -> Option<(&str, &str)> {
        self.0.iter().find_map(|node| {
            let peer = node.link.peers.iter().find(|peer| peer.path == "relayed" && peer.via == relay)?;
            Some((node.hostname.as_str(), peer.hostname.as_str()))
        })
    }

    pub(crate) fn links(&self, from: &str, to: &str) -> bool {
        self.0.iter().any(|node| node.hostname == from && best_path(node, to).is_some_and(works))
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = &TunnelProblem> {
        self.0.iter().flat_map(|node| &node.tunnel_problems)
    }
}

fn best_path<'a>(node: &'a NetworkVerifyResponse, to: &str) -> Option<&'a LinkPeer> {
    node.link.peers.iter().filter(|peer| peer.hostname == to).max_by_key(|peer| (works(peer), peer.failed))
}

fn works(peer: &LinkPeer) -> bool {
    peer.encrypted && peer.round_trip_microseconds.is_some()
}
