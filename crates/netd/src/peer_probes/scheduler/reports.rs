//! Summarises the state of all paths, for the load balancers and for the operator.

use super::{ProbeScheduler, ProbedPath, ProbedPeer};
use crate::backend_health::ProbeResults;
use crate::peer_probes::path_state::{Reachability, Ticks};
use skep_model::network_state::peer_health::{PeerHealth, PeerProblem, PeerProblemKind};
use std::collections::BTreeMap;

/// Maximum number of tunnel problems in netd's status report. An isolated node would otherwise list one for every other
/// node.
const PROBLEMS_MAX: usize = 256;

impl ProbeScheduler {
    /// Returns the results for the load balancers if they have changed since the last call.
    pub(crate) fn take_probe_results_if_changed(&mut self) -> Option<ProbeResults> {
        if !std::mem::take(&mut self.results_are_outdated) {
            return None;
        }
        let mut results = ProbeResults { ended_tasks: self.ended_remote_tasks.clone(), ..ProbeResults::default() };
        let paths = self.peers.values().flat_map(|peer| &peer.paths);
        for path in paths.filter(|path| path.state.reachability != Reachability::Reachable) {
            results.silent_paths.insert(path.id.clone());
            if path.state.reachability == Reachability::Lost {
                results.lost_paths.insert(path.id.clone());
            }
            let tasks = results.unreachable_tasks.entry(path.id.network.clone()).or_default();
            tasks.extend(path.target.tasks.iter().cloned());
        }
        if results == self.results {
            return None;
        }
        self.results = results.clone();
        Some(results)
    }

    pub(crate) fn peer_health(&self) -> PeerHealth {
        let problems = self.peers.values().flat_map(|peer| problems_with_peer(peer, self.now));
        PeerHealth {
            probed: self.peers.len() as u64,
            losses: self.losses,
            problems: problems.take(PROBLEMS_MAX).collect(),
        }
    }
}

fn problems_with_peer(peer: &ProbedPeer, now: Ticks) -> Vec<PeerProblem> {
    let problem_of = |path: &ProbedPath| {
        let problem = path.state.problem(path.target.network.mtu, now);
        problem.filter(|kind| *kind != PeerProblemKind::Mtu || !path.target.is_linked)
    };
    let works = |path: &ProbedPath| {
        path.state.expects_responses && path.state.reachability == Reachability::Reachable && problem_of(path).is_none()
    };
    let uses_esp = |path: &ProbedPath| path.target.network.encrypted && !path.target.is_linked;
    let mut problems: BTreeMap<PeerProblemKind, PeerProblem> = BTreeMap::new();
    // A node that the managers have marked as down needs no second report.
    for path in peer.paths.iter().filter(|path| path.target.must_respond || path.has_backends()) {
        let Some(kind) = problem_of(path) else { continue };
        let network = &path.target.network;
        let problem = problems.entry(kind).or_insert_with(|| PeerProblem {
            peer: path.id.peer,
            kind,
            networks: Vec::new(),
            only_encrypted: true,
            other_networks_work: false,
            port: network.vxlan_port,
            mtu: network.mtu,
            peer_mtu: path.state.peer_mtu,
            link_fault: None,
        });
        problem.networks.push(network.name.clone());
        problem.only_encrypted &= uses_esp(path);
    }
    for problem in problems.values_mut() {
        // ESP passes a firewall that blocks UDP, so it says nothing about the networks that do not use it.
        let mut comparable = peer.paths.iter().filter(|path| problem.only_encrypted || !uses_esp(path));
        problem.other_networks_work = comparable.any(works);
    }
    problems.into_values().collect()
}
