//! This node's own knowledge of which backends work. It narrows the lists that the managers send and never adds to
//! them, so it needs no leader.

use crate::ipvs::table::IpvsServices;
use crate::kernel_state::{FlowDestinations, NamespaceId};
use serde::{Deserialize, Serialize};
use skep_model::id::{NetworkId, TaskId};
use skep_model::network_state::{ClusterNetState, DesiredEndpoint, DesiredService, IngressBackend, ServiceBackend};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The tunnel from this node to one other node on one network. Tunnels to the same node can fail independently, for
/// example when a firewall blocks only the ESP packets of encrypted networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TunnelPath {
    /// The other node's data path address.
    pub peer: IpAddr,
    pub network: NetworkId,
}

/// The tunnels and tasks that this node's load balancers must avoid, as learned from probing the other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeResults {
    /// Tunnels whose remote node does not answer probes. They get no new connections.
    pub silent_paths: BTreeSet<TunnelPath>,
    /// Tunnels whose remote node has not answered probes for so long that their open connections are reset.
    pub lost_paths: BTreeSet<TunnelPath>,
    /// The tasks on nodes that do not answer probes, by network.
    pub unreachable_tasks: BTreeMap<NetworkId, BTreeSet<TaskId>>,
    /// Tasks on other nodes that have ended, according to those nodes.
    pub ended_tasks: BTreeSet<TaskId>,
}

/// The load balancer backends that this node knows to be broken, although the managers still list them. This is saved
/// with the desired state, so that a restart of netd does not put those backends back into use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendHealth {
    pub probes: ProbeResults,
    /// This node's own tasks that have ended.
    pub ended_local_tasks: BTreeSet<TaskId>,
    /// Backend addresses that are briefly removed from IPVS, because removing a backend is the only way to make IPVS
    /// drop the connections to it.
    #[serde(skip)]
    pub suspended_ipvs_destinations: FlowDestinations,
}

/// A service with its backends adjusted for load balancing: ended tasks are removed, and unreachable ones are avoided.
pub struct HealthAdjustedService<'a> {
    pub service: Cow<'a, DesiredService>,
    /// Whether all backends are unreachable, so that new connections try them anyway.
    pub all_unreachable: bool,
}

impl BackendHealth {
    pub fn has_ended(&self, task: &TaskId) -> bool {
        self.ended_local_tasks.contains(task) || self.probes.ended_tasks.contains(task)
    }

    pub fn is_unreachable(&self, network: &NetworkId, task: &TaskId) -> bool {
        self.probes.unreachable_tasks.get(network).is_some_and(|tasks| tasks.contains(task))
    }

    /// Returns the `backends` that clients should use: the reachable ones or, if there are none, all whose task has not
    /// ended. The fallback exists because the reachability probes can be wrong, and trying an unresponsive backend is
    /// no worse than refusing the client.
    pub fn usable_backends<'a>(
        &self,
        network: &NetworkId,
        backends: impl Iterator<Item = &'a ServiceBackend>,
    ) -> Vec<&'a ServiceBackend> {
        let running = backends.filter(|backend| !self.has_ended(&backend.task));
        let (unreachable, reachable): (Vec<_>, Vec<_>) =
            running.partition(|backend| self.is_unreachable(network, &backend.task));
        if reachable.is_empty() { unreachable } else { reachable }
    }

    /// Removes a service's ended backends, and sets the weight of unreachable ones to 0, which keeps their open
    /// connections.
    pub fn adjust_service_backends_for_health<'a>(&self, service: &'a DesiredService) -> HealthAdjustedService<'a> {
        let is_unreachable = |backend: &ServiceBackend| self.is_unreachable(&service.network, &backend.task);
        if !service.backends.iter().any(|backend| is_unreachable(backend) || self.has_ended(&backend.task)) {
            return HealthAdjustedService { service: Cow::Borrowed(service), all_unreachable: false };
        }
        let mut narrowed = service.clone();
        narrowed.backends.retain(|backend| !self.has_ended(&backend.task));
        let all_unreachable = narrowed.backends.iter().filter(|backend| backend.weight > 0).all(is_unreachable);
        if !all_unreachable {
            for backend in narrowed.backends.iter_mut().filter(|backend| is_unreachable(backend)) {
                backend.weight = 0;
            }
        }
        HealthAdjustedService { service: Cow::Owned(narrowed), all_unreachable }
    }

    pub fn without_suspended_destinations(&self, netns: &NamespaceId, mut services: IpvsServices) -> IpvsServices {
        let suspended = self.suspended_ipvs_destinations.iter().filter(|(other, ..)| other == netns);
        let suspended: BTreeSet<IpAddr> = suspended.map(|(_, address, _)| *address).collect();
        for service in services.values_mut() {
            service.destinations.retain(|destination, _| !suspended.contains(&destination.address));
        }
        services
    }

    /// Removes from `ended_local_tasks` the tasks that `cluster` no longer lists as load balancer backends.
    pub fn prune_ended_local_tasks(&mut self, cluster: &ClusterNetState) {
        if self.ended_local_tasks.is_empty() {
            return;
        }
        let of_services = cluster.services.iter().flat_map(|service| &service.backends).map(|backend| &backend.task);
        let of_ports = cluster.ingress.iter().flat_map(|port| &port.backends).map(IngressBackend::task);
        let listed = of_services.chain(of_ports).filter(|task| self.ended_local_tasks.contains(*task));
        self.ended_local_tasks = listed.cloned().collect();
    }
}

/// Returns the ids of the tasks on this node that own these endpoints and that `cluster` lists as load balancer
/// backends. Standalone containers are left out, because unlike tasks they can start again under the same id.
pub fn backend_task_ids_for_endpoints<'a>(
    cluster: &ClusterNetState,
    endpoints: impl Iterator<Item = &'a DesiredEndpoint>,
) -> BTreeSet<TaskId> {
    let mut tasks = BTreeSet::new();
    for endpoint in endpoints {
        let Some(id) = &endpoint.service else { continue };
        let services =
            cluster.services.iter().filter(|service| service.id == *id && service.network == endpoint.network);
        for backend in services.flat_map(|service| &service.backends) {
            // The address alone is not enough: the managers may already have given it to another task.
            let names_container = backend.aliases.iter().any(|alias| alias == endpoint.container.short_id());
            if names_container && endpoint.addresses.iter().any(|net| net.addr() == backend.address) {
                tasks.insert(backend.task.clone());
            }
        }
        for backend in cluster.ingress.iter().filter(|port| port.service == *id).flat_map(|port| &port.backends) {
            if matches!(backend, IngressBackend::Local { container, .. } if *container == endpoint.container) {
                tasks.insert(backend.task().clone());
            }
        }
    }
    tasks
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tasks and weights that remain of a service with the active tasks `a` and `b` and the draining `c`.
    fn balanced(unreachable: &[&str], ended: &[&str]) -> String {
        let backend = |(task, weight): (&str, u16)| ServiceBackend {
            task: task.into(),
            address: [10, 0, 0, task.as_bytes()[0]].into(),
            name: String::new(),
            aliases: Vec::new(),
            weight,
        };
        let service = DesiredService {
            id: "web".into(),
            name: "web".into(),
            aliases: Vec::new(),
            network: "back".into(),
            vip: None,
            vip_ipv6: None,
            by_source: false,
            resolves_to_own_task: false,
            backends: [("a", 1), ("b", 1), ("c", 0)].map(backend).into(),
        };
        let ids = |tasks: &[&str]| tasks.iter().copied().map(TaskId::from).collect();
        let mut health = BackendHealth::default();
        health.probes.unreachable_tasks.insert("back".into(), ids(unreachable));
        health.probes.ended_tasks = ids(ended);
        let narrowed = health.adjust_service_backends_for_health(&service).service;
        let backends = narrowed.backends.iter().map(|backend| format!("{}{}", backend.task, backend.weight));
        backends.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn an_unreachable_backend_drains_and_an_ended_one_is_removed() {
        assert_eq!(balanced(&["a"], &[]), "a0 b1 c0");
        assert_eq!(balanced(&[], &["a"]), "b1 c0");
    }

    #[test]
    fn unreachable_backends_are_tried_if_no_other_is_left_but_ended_ones_never() {
        assert_eq!(balanced(&["a", "b"], &[]), "a1 b1 c0");
        assert_eq!(balanced(&["a"], &["b"]), "a1 c0");
        assert_eq!(balanced(&[], &["a", "b"]), "c0");
    }
}
