//! Takes unreachable and ended backends out of the load balancers, and resets the connections to them.
//!
//! A connection is reset by deleting its NAT entry. The client's next segment then reaches a TCP stack that does not know
//! the connection, and gets a RST.
//!
//! Connections are reset only once, so that later ones work if the probes were wrong. With IPVS the destination is
//! removed for half a second, in which new connections without another backend are refused.

use super::{ReconcileCause, ReconcileScope, ReconcileWorker};
use crate::backend_health::{BackendHealth, ProbeResults, TunnelPath, backend_task_ids_for_endpoints};
use crate::desired_state::DesiredState;
use crate::kernel::conntrack::StaleFlowFilter;
use crate::kernel_state::{FlowDestinations, ForwardingEntry, NamespaceId};
use crate::kernel_state_diff::KernelOp;
use crate::routing_mesh::{FAMILIES, node_number_from_address, node_number_to_mesh_address};
use skep_model::id::{ContainerId, NetworkId, TaskId};
use skep_model::network_state::state_delta::{BalancerFrontend, ClusterNetDelta, ListDelta};
use skep_model::network_state::{DesiredEndpoint, NetworkKind};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long a backend on an unreachable node stays removed from IPVS in order to reset its connections. A delay is
/// needed because the kernel drops those connections in the background without any notification, and keeps them if the
/// backend is added back too soon.
const IPVS_SUSPENSION: Duration = Duration::from_millis(500);

impl ReconcileWorker {
    pub(super) fn apply_probe_results(&mut self, results: ProbeResults) {
        let before = self.with_desired_state(|desired| desired.health.clone());
        self.with_desired_state(|desired| log_reachability_changes(desired, &before.probes, &results));
        let silent = &results.silent_paths - &before.probes.silent_paths;
        let lost = &results.lost_paths - &before.probes.lost_paths;
        let ended = &results.ended_tasks - &before.probes.ended_tasks;
        self.set_backend_health(BackendHealth { probes: results, ..before });

        // The retransmitted SYN of a connection that is still being opened can go to another backend.
        let silent = self.with_desired_state(|desired| destinations_reached_via_tunnels(desired, &silent));
        self.delete_conntrack_flows(silent.iter(), |address, _| StaleFlowFilter::UnansweredTcpTo(address));
        let ended = self.with_desired_state(|desired| overlay_addresses_of_tasks(desired, &ended));
        self.reset_nat_connections(&ended);
        let lost = self.with_desired_state(|desired| destinations_reached_via_tunnels(desired, &lost));
        self.delete_conntrack_flows(lost.iter(), |address, _| StaleFlowFilter::AllTcpTo(address));
        self.suspend_ipvs_destinations(lost);
        self.save_backend_health();
    }

    /// Takes the swarm tasks of these exited `containers` out of the load balancers. Returns whether any of them was a
    /// backend.
    pub(super) fn remove_exited_containers_from_backends(&mut self, containers: &BTreeSet<ContainerId>) -> bool {
        let health = self.with_desired_state(|desired| {
            let endpoints = desired.local.endpoints.iter().filter(|endpoint| containers.contains(&endpoint.container));
            let ended =
                &backend_task_ids_for_endpoints(&desired.cluster, endpoints) | &desired.health.ended_local_tasks;
            (ended != desired.health.ended_local_tasks)
                .then(|| BackendHealth { ended_local_tasks: ended, ..desired.health.clone() })
        });
        let Some(health) = health else { return false };
        self.set_backend_health(health);
        true
    }

    pub(super) fn save_backend_health(&self) {
        if let Err(error) = self.save_local_state() {
            tracing::warn!(%error, "cannot save which backends are unusable; a restarted netd must find out again");
        }
    }

    fn set_backend_health(&mut self, health: BackendHealth) {
        let affected = self.with_desired_state(|desired| reconcile_scope_for_health_change(desired, &health));
        let edit = |worker: &mut Self| {
            worker.with_desired_state_mut(|desired| desired.health = health);
            Ok(())
        };
        if let Err(error) = self.edit_desired_state_and_reconcile(&affected, edit) {
            tracing::warn!(%error, "cannot update the load balancers' backends, trying again");
        }
    }

    /// Resets the connections to the endpoints of tasks that were removed from this node.
    pub(super) fn reset_connections_to_local_tasks(&mut self, removed: &[DesiredEndpoint]) {
        let mut addresses = FlowDestinations::new();
        for endpoint in removed.iter().filter(|endpoint| endpoint.service.is_some()) {
            let netns = self.with_desired_state(|desired| match desired.network(&endpoint.network)?.kind {
                NetworkKind::Overlay { .. } => Some(NamespaceId::Overlay(endpoint.network.clone())),
                _ => (!desired.cluster.ingress.is_empty()).then_some(NamespaceId::Host),
            });
            let Some(netns) = netns else { continue };
            addresses.extend(endpoint.addresses.iter().map(|net| (netns.clone(), net.addr(), None)));
        }
        self.reset_nat_connections(&addresses);
    }

    /// Resets the connections to the remote endpoints that `ops` have removed, since their packets now lead nowhere.
    pub(super) fn reset_connections_to_removed_endpoints(&mut self, ops: &[KernelOp]) {
        let mut removed = FlowDestinations::new();
        let mut added = FlowDestinations::new();
        for op in ops {
            match op {
                KernelOp::RemoveForwarding { netns, entry: ForwardingEntry::Neighbour { address, .. } } => {
                    removed.insert((netns.clone(), *address, None));
                }
                KernelOp::AddForwarding { netns, entry: ForwardingEntry::Neighbour { address, .. } } => {
                    added.insert((netns.clone(), *address, None));
                }
                _ => {}
            }
        }
        self.reset_nat_connections(&(&removed - &added));
    }

    fn reset_nat_connections(&mut self, backends: &FlowDestinations) {
        self.delete_conntrack_flows(backends.iter(), |address, _| StaleFlowFilter::OpenTcpTo(address));
    }

    fn suspend_ipvs_destinations(&mut self, addresses: FlowDestinations) {
        let uses_ipvs = self.balancer.vip_ipvs_services(&[]).is_some();
        if uses_ipvs && !addresses.is_empty() {
            self.with_desired_state_mut(|desired| desired.health.suspended_ipvs_destinations.extend(addresses.clone()));
            self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
            self.ipvs_suspensions.push((Instant::now() + IPVS_SUSPENSION, addresses));
        }
    }

    /// Adds back the IPVS destinations that were removed to reset their connections, once [`IPVS_SUSPENSION`] has
    /// passed.
    pub(super) fn end_ipvs_suspension_if_due(&mut self) {
        let now = Instant::now();
        if self.ipvs_suspensions.first().is_some_and(|(end, _)| *end <= now) {
            self.ipvs_suspensions.retain(|(end, _)| *end > now);
            let remaining = self.ipvs_suspensions.iter().flat_map(|(_, addresses)| addresses).cloned().collect();
            self.with_desired_state_mut(|desired| desired.health.suspended_ipvs_destinations = remaining);
            self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
        }
    }
}

/// Finds the services and published ports that have a backend whose health in `health` differs from that recorded in
/// `desired`. They are returned in the form of a network state delta that changes nothing, and only tells
/// reconciliation which services and ports to update.
fn reconcile_scope_for_health_change(desired: &DesiredState, health: &BackendHealth) -> ClusterNetDelta {
    let differs = |network: Option<&NetworkId>, task: &TaskId| {
        let is_unreachable = |health: &BackendHealth| network.is_some_and(|id| health.is_unreachable(id, task));
        health.has_ended(task) != desired.health.has_ended(task)
            || is_unreachable(health) != is_unreachable(&desired.health)
    };
    let mut delta = ClusterNetDelta::default();
    for service in &desired.cluster.services {
        if service.backends.iter().any(|backend| differs(Some(&service.network), &backend.task)) {
            delta.services.changed.push((service.without_backends(), ListDelta::default()));
        }
    }
    let mesh = desired.cluster.networks.iter().find(|network| matches!(network.kind, NetworkKind::Mesh { .. }));
    for port in &desired.cluster.ingress {
        if port.backends.iter().any(|backend| differs(mesh.map(|mesh| &mesh.id), backend.task())) {
            delta.ingress.changed.push((port.without_backends(), ListDelta::default()));
        }
    }
    delta
}

/// Returns the backend addresses that the load balancers reach through the tunnels in `paths`.
fn destinations_reached_via_tunnels(desired: &DesiredState, paths: &BTreeSet<TunnelPath>) -> FlowDestinations {
    let mut addresses = FlowDestinations::new();
    for path in paths {
        let Some(network) = desired.network(&path.network) else { continue };
        let remotes = desired.cluster.remote_endpoints_on_network(&path.network).iter();
        for address in remotes.filter(|remote| remote.tunnel == path.peer).flat_map(|remote| &remote.addresses) {
            if !matches!(network.kind, NetworkKind::Mesh { .. }) {
                addresses.insert((NamespaceId::Overlay(network.id.clone()), *address, None));
            } else if let Some(number) = node_number_from_address(network, *address) {
                addresses.extend(
                    FAMILIES.map(|family| (NamespaceId::Host, node_number_to_mesh_address(family, number), None)),
                );
            }
        }
    }
    addresses
}

fn overlay_addresses_of_tasks(desired: &DesiredState, tasks: &BTreeSet<TaskId>) -> FlowDestinations {
    let mut addresses = FlowDestinations::new();
    for service in &desired.cluster.services {
        for backend in service.backends.iter().filter(|backend| tasks.contains(&backend.task)) {
            addresses.insert((NamespaceId::Overlay(service.network.clone()), backend.address, None));
        }
    }
    addresses
}

fn log_reachability_changes(desired: &DesiredState, before: &ProbeResults, after: &ProbeResults) {
    let name = |path: &TunnelPath| desired.network(&path.network).map(|network| network.name.as_str());
    for path in after.silent_paths.difference(&before.silent_paths) {
        tracing::info!(peer = %path.peer, network = name(path), "another node does not respond; new connections avoid it");
    }
    for path in after.lost_paths.difference(&before.lost_paths) {
        tracing::warn!(peer = %path.peer, network = name(path), "another node has not responded for 5 s; its connections are reset");
    }
    for path in before.silent_paths.difference(&after.silent_paths) {
        tracing::info!(peer = %path.peer, network = name(path), "another node responds again, or has left the network");
    }
}
