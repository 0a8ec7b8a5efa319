//! Applies the paths that the link's thread has chosen, and reports the pairs of nodes that have no link.

use super::{ReconcileCause, ReconcileScope, ReconcileWorker};
use crate::NetdConfig;
use crate::desired_kernel_state::tunnel_mtu;
use crate::link::LinkThread;
use crate::link_paths::LinkPaths;
use skep_model::network_state::peer_health::{LinkFault, PeerHealth, PeerProblem, PeerProblemKind};
use skep_model::network_state::{ConflictSeverity, HostNetworkConflict};
use skep_model::node_link::{Encryption, LINK_PORT, LinkPath, LinkState, LinkStatus, PairStatus, is_public_address};
use std::net::IpAddr;

impl ReconcileWorker {
    pub fn create_link_thread(&self, config: &NetdConfig) -> LinkThread {
        LinkThread {
            handle: self.link.clone(),
            desired: self.desired.clone(),
            swarm_directory: config.swarm_directory.clone(),
            process_socket: config.socket.with_file_name("link.sock"),
        }
    }

    pub(super) fn apply_link_paths(&mut self, paths: LinkPaths) {
        let has_changed = self.with_desired_state_mut(|desired| {
            let before = desired.link_paths.clone();
            // The peers may have changed since the paths were chosen.
            for peer in desired.cluster.link.iter().flat_map(|link| &link.peers) {
                desired.link_paths.by_number.extend(paths.by_number.get_key_value(&peer.number));
            }
            desired.link_paths.probe_port = paths.probe_port;
            desired.link_paths != before
        });
        if has_changed {
            self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
            self.save_link_paths();
        }
    }

    pub(super) fn save_link_paths(&self) {
        if let Err(error) = self.save_local_state() {
            tracing::warn!(%error, "cannot save the paths to other nodes; a restarted netd will search for them");
        }
    }

    /// Returns whether the MTU of an overlay has changed. Its running containers must then follow at once.
    pub(super) fn record_overlay_mtus(&mut self) -> bool {
        let mtus = self.with_desired_state(|desired| {
            let networks = desired.cluster.networks.iter();
            networks.map(|network| (network.id.clone(), tunnel_mtu(desired, network, self.underlay))).collect()
        });
        let before = std::mem::replace(&mut self.overlay_mtus, mtus);
        before.iter().any(|(id, mtu)| self.overlay_mtus.get(id).is_some_and(|now| now != mtu))
    }

    pub(super) fn link_status_and_peer_health(&self) -> (LinkStatus, PeerHealth) {
        let mut health = self.prober.peer_health();
        let Some(link) = self.with_desired_state(|desired| desired.cluster.link.clone()) else {
            return (LinkStatus::default(), health);
        };
        let mut status = self.link.status();
        status.encryption = if link.is_required { Encryption::Required } else { Encryption::Preferred };
        let can_be_plain = |address: &IpAddr| !link.is_required && address.is_ipv4() == link.own.tunnel.is_ipv4();
        status.pairs.extend(link.plain_nodes.iter().map(|(address, name)| PairStatus {
            name: name.clone(),
            tunnel: *address,
            path: if can_be_plain(address) { LinkPath::Plain } else { LinkPath::Connecting },
            via: address.to_string(),
            round_trip_us: None,
            mtu: None,
            has_failed: true,
            plain_responds: false,
            is_too_narrow: false,
        }));
        for pair in status.pairs.iter().filter(|pair| pair.has_failed || pair.round_trip_us.is_none()) {
            add_link_problem(&link, &status, pair, &mut health.problems);
        }
        let narrow = status.pairs.iter().filter(|pair| pair.is_too_narrow);
        health.problems.extend(narrow.map(|pair| problem_of_pair(&link, pair, PeerProblemKind::Mtu)));
        // The managers keep only the first few.
        health.problems.sort_by_key(|problem| (problem.kind == PeerProblemKind::Unencrypted, problem.peer));
        (status, health)
    }

    pub(super) fn find_plain_public_peer(&self) -> Option<HostNetworkConflict> {
        let peer = self.with_desired_state(|desired| {
            desired.tunnels.keys().copied().find(|peer| desired.cluster.link.is_none() && is_public_address(*peer))
        })?;
        Some(HostNetworkConflict {
            subject: "encryption".into(),
            severity: ConflictSeverity::Warning,
            found: format!("it is off, and node {peer} has a public address"),
            cost: "an attacker between the nodes can read and change the traffic of overlays and published ports"
                .into(),
            remedy: format!("open {LINK_PORT}/udp between the nodes, and run: skep swarm update --encryption required"),
        })
    }
}

fn add_link_problem(link: &LinkState, status: &LinkStatus, pair: &PairStatus, problems: &mut Vec<PeerProblem>) {
    let is_member = link.peer_at(pair.tunnel).is_some();
    let fault = match &status.failure {
        _ if !is_member => LinkFault::NoMember,
        Some(reason) => LinkFault::NoDevice(reason.clone()),
        None => LinkFault::Silent { is_required: link.is_required },
    };
    let is_plain = pair.path == LinkPath::Plain;
    let is_outage = |problem: &&mut PeerProblem| problem.peer == pair.tunnel && problem.kind != PeerProblemKind::Mtu;
    if let Some(outage) = problems.iter_mut().find(is_outage) {
        if is_member && (outage.only_encrypted || !outage.other_networks_work) {
            outage.link_fault = Some(fault.clone());
        }
        if !is_plain || !outage.other_networks_work {
            return;
        }
    }
    if !pair.has_failed {
        return;
    }
    let kind = if is_plain { PeerProblemKind::Unencrypted } else { PeerProblemKind::Unreachable };
    problems.push(PeerProblem { link_fault: Some(fault), ..problem_of_pair(link, pair, kind) });
}

fn problem_of_pair(link: &LinkState, pair: &PairStatus, kind: PeerProblemKind) -> PeerProblem {
    PeerProblem {
        peer: pair.tunnel,
        kind,
        networks: Vec::new(),
        only_encrypted: false,
        other_networks_work: false,
        port: link.vxlan_port,
        mtu: 0,
        peer_mtu: None,
        link_fault: None,
    }
}
