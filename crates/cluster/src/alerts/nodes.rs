//! Alerts about nodes, their certificates and tunnels, and the managers' quorum.

use super::reboots::{REBOOT_DURATION_MAX, is_rebooting};
use super::{Alert, AlertKind, Observation, format_time};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::node::{Availability, Node, NodeState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Long enough for a restart of the daemon, as in an upgrade.
const DOWN_DELAY: Duration = Duration::from_secs(30);
const RENEWAL_DELAY: Duration = Duration::from_secs(300);
/// Long enough for a lost node to be marked as down, which has its own alert.
const TUNNEL_DELAY: Duration = Duration::from_secs(60);
/// Certificates are renewed before 80 % of their lifetime, so one with less than this share left has failed to.
const CERTIFICATE_LEFT_MIN: f64 = 0.15;

pub(super) fn observe_nodes(store: &Store, now: Timestamp, found: &mut Observation) {
    for (subject, node) in node_subjects(store) {
        found.subjects.insert(subject.clone(), String::new());
        observe_tunnels(store, node, found);
        match node.status.state {
            NodeState::Ready => observe_certificate(store, node, subject, now, found),
            _ if node.spec.availability == Availability::Drain => {}
            NodeState::Unknown | NodeState::Disconnected => found.leave_undecided(AlertKind::NodeLost, &subject),
            NodeState::Down => {
                let (what, delay) = match node.description.shutting_down {
                    true => ("was shut down, and has not returned", REBOOT_DURATION_MAX),
                    false => ("sends no heartbeats", DOWN_DELAY),
                };
                let cause = format!("it {what}; its address is {}", node.status.address);
                let command = format!("skep node ps {}", node.id);
                found.add(Alert { delay, ..Alert::new(AlertKind::NodeLost, subject, "is down", cause, command) });
            }
        }
    }
    observe_quorum(store, now, found);
}

/// Names each node by its host name, and also by its ID if an older node has the same host name.
pub fn node_subjects(store: &Store) -> Vec<(String, &Arc<Node>)> {
    let mut nodes: Vec<_> = store.nodes().collect();
    nodes.sort_by_key(|node| node.meta.created_at);
    let mut taken = BTreeSet::from([""]);
    let mut subjects = Vec::new();
    for node in nodes {
        let host = node.description.hostname.as_str();
        let subject = if taken.insert(host) { format!("node {host}") } else { format!("node {host}/{}", node.id) };
        subjects.push((subject, node));
    }
    subjects
}

fn observe_certificate(store: &Store, node: &Node, subject: String, now: Timestamp, found: &mut Observation) {
    let Some(cluster) = store.cluster() else { return };
    let end = node.certificate.not_after;
    if end.is_set() && end.duration_since(now) < cluster.spec.node_cert_expiry.mul_f64(CERTIFICATE_LEFT_MIN) {
        let cause = format!("it has not been renewed, and expires at {}", format_time(end));
        let predicate = "has a certificate that expires soon";
        let alert = Alert::new(AlertKind::Certificate, subject, predicate, cause, "skep doctor".into());
        // The certificates from before a change to a longer lifetime get time to be renewed.
        found.add(Alert { delay: RENEWAL_DELAY, ..alert });
    }
}

/// Both ends of a tunnel report it, and share one alert.
fn observe_tunnels(store: &Store, node: &Node, found: &mut Observation) {
    for problem in &node.tunnel_problems {
        let (kind, predicate) = match (problem.is_unencrypted, problem.blocks_traffic) {
            (true, _) => (AlertKind::TunnelUnencrypted, "is not encrypted"),
            (false, true) => (AlertKind::TunnelBroken, "is broken"),
            (false, false) => (AlertKind::TunnelNarrow, "loses large packets"),
        };
        let at_address = store.nodes().filter(|peer| peer.has_tunnel_address(&problem.peer_address));
        let Some(peer) = at_address.min_by_key(|peer| (peer.status.state == NodeState::Down, peer.link_number)) else {
            continue;
        };
        let mut names = [node.description.hostname.as_str(), peer.description.hostname.as_str()];
        names.sort_unstable();
        let subject = format!("tunnel between {}", names.join(" and "));
        let is_up = |end: &Node| end.status.state == NodeState::Ready && !end.description.shutting_down;
        if is_up(node) && is_up(peer) && !node.current_tunnel_problems().is_empty() {
            let cause = format!("{}; {}", problem.description, problem.remedy);
            let alert = Alert::new(kind, subject, predicate, cause, "skep doctor".into());
            found.add(Alert { delay: TUNNEL_DELAY, ..alert });
        } else {
            found.leave_undecided(kind, &subject);
        }
    }
}

fn observe_quorum(store: &Store, now: Timestamp, found: &mut Observation) {
    let managers = store.managers().filter_map(|node| Some((node, node.manager_status.as_ref()?)));
    let (reachable, away): (Vec<_>, Vec<_>) =
        managers.filter(|(_, status)| !status.learner).partition(|(_, status)| status.reachable);
    let voters = reachable.len() + away.len();
    if away.is_empty() || reachable.len() > voters / 2 + 1 {
        return;
    }
    let names: Vec<&str> = away.iter().map(|(node, _)| node.description.hostname.as_str()).collect();
    let cause = format!(
        "only {} of {voters} managers are reachable (not {}), and the swarm stops working if another one fails",
        reachable.len(),
        names.join(", ")
    );
    let predicate = "is close to losing its quorum";
    let alert = Alert::new(AlertKind::QuorumAtRisk, "the swarm".into(), predicate, cause, "skep node ls".into());
    let is_expected = away.iter().all(|(node, _)| is_rebooting(node, now));
    found.add(Alert { delay: DOWN_DELAY, is_expected, ..alert });
}
