//! Scheduler filters: which nodes may run a task, and the messages that explain rejections.

use super::load::{NodeLoad, Reservation};
use crate::assign::is_encrypted;
use crate::plan::constraint::{self, Constraint};
use crate::plan::slots::takes_new_tasks;
use crate::store::Store;
use skep_model::level::Level;
use skep_model::node::{Availability, ENCRYPTION_PLUGIN, Node, NodeState};
use skep_model::task::Task;
use std::collections::{BTreeMap, BTreeSet};

/// The filter that rejected a node. Filters run in this order, and the first failure is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Failed {
    Ready,
    Version,
    Grant,
    Resources,
    Plugin,
    Constraints,
    Platform,
    HostPort,
    MaxReplicas,
}

/// A task's requirements, parsed once for all nodes.
pub(crate) struct Filters {
    pub(crate) reservation: Reservation,
    /// Required plugins as (type, name) pairs.
    pub(crate) plugins: BTreeSet<(String, String)>,
    /// Placement constraints. `None` if they are malformed, in which case no node matches.
    pub(crate) constraints: Option<Vec<Constraint>>,
    pub(crate) platforms: Vec<skep_model::node::Platform>,
    pub(crate) max_replicas: u32,
    pub(crate) level: Level,
    pub(crate) grants: BTreeSet<String>,
}

impl Filters {
    pub(crate) fn of(store: &Store, task: &Task) -> Self {
        let spec = &task.spec;
        let max_replicas = if task.slot == 0 { 0 } else { spec.placement.max_replicas_per_node };
        Self {
            reservation: Reservation::of(task),
            level: store.service(task.service_id.as_str()).map_or(Level::FIRST, |service| service.level),
            grants: spec.container.host_access.grants(),
            plugins: plugins(store, task),
            constraints: constraint::parse(&spec.placement.constraints).ok(),
            platforms: spec.placement.platforms.clone(),
            max_replicas: u32::try_from(max_replicas).unwrap_or(u32::MAX),
        }
    }

    /// Returns the first filter that rejects the node, which already runs `of_service` tasks of the service.
    pub(crate) fn failing(&self, load: &NodeLoad, of_service: u32) -> Option<Failed> {
        self.first_failing(load, of_service, takes_new_tasks(&load.node))
    }

    /// Like [`Self::failing`], for the node that has the task's volumes. A drain does not exclude that node, since the
    /// data may be unable to move.
    pub(crate) fn failing_on_volume_node(&self, load: &NodeLoad, of_service: u32) -> Option<Failed> {
        let node = &load.node;
        let is_up = node.status.state == NodeState::Ready && !node.description.shutting_down;
        self.first_failing(load, of_service, is_up && node.spec.availability != Availability::Pause)
    }

    fn first_failing(&self, load: &NodeLoad, of_service: u32, is_ready: bool) -> Option<Failed> {
        let node: &Node = &load.node;
        let rules: [(bool, Failed); 9] = [
            (is_ready, Failed::Ready),
            (self.has_level(node), Failed::Version),
            (self.grants.is_subset(&node.description.grants), Failed::Grant),
            (self.has_resources(load), Failed::Resources),
            (self.has_plugins(node), Failed::Plugin),
            (self.matches(node), Failed::Constraints),
            (constraint::platform_matches(&self.platforms, node), Failed::Platform),
            (self.ports_are_free(load), Failed::HostPort),
            (self.may_have_another(of_service), Failed::MaxReplicas),
        ];
        rules.into_iter().find(|(passes, _)| !passes).map(|(_, failed)| failed)
    }

    /// Whether the node passes the filters that do not depend on its load.
    pub(crate) fn suits(&self, node: &Node) -> bool {
        takes_new_tasks(node)
            && self.has_level(node)
            && self.grants.is_subset(&node.description.grants)
            && self.has_plugins(node)
            && self.matches(node)
            && constraint::platform_matches(&self.platforms, node)
    }

    /// Whether an otherwise eligible node has capacity for the task.
    pub(crate) fn fits(&self, load: &NodeLoad, of_service: u32) -> bool {
        self.has_resources(load) && self.ports_are_free(load) && self.may_have_another(of_service)
    }

    /// Whether the node has the reserved resources free. A zero reservation fits even an overcommitted node.
    fn has_resources(&self, load: &NodeLoad) -> bool {
        let wanted = &self.reservation;
        (wanted.nano_cpus == 0 || wanted.nano_cpus <= load.nano_cpus_left)
            && (wanted.memory_bytes == 0 || wanted.memory_bytes <= load.memory_bytes_left)
            && wanted.generic.iter().all(|(kind, count)| *count == 0 || *count <= load.generic_left(kind))
    }

    /// Whether the node has the required plugins. Plugin types for which the node reports nothing are not checked.
    fn has_plugins(&self, node: &Node) -> bool {
        let known = &node.description.plugins;
        let told = |kind: &str| known.iter().any(|(told, _)| told == kind);
        self.plugins.iter().all(|plugin| known.contains(plugin) || !told(&plugin.0))
    }

    fn has_level(&self, node: &Node) -> bool {
        self.level == Level::FIRST || node.level() >= Some(self.level)
    }

    fn matches(&self, node: &Node) -> bool {
        self.constraints.as_ref().is_some_and(|constraints| constraint::all_match(constraints, node))
    }

    fn ports_are_free(&self, load: &NodeLoad) -> bool {
        self.reservation.host_ports.iter().all(|port| !load.host_ports.contains(port))
    }

    fn may_have_another(&self, of_service: u32) -> bool {
        self.max_replicas == 0 || of_service < self.max_replicas
    }
}

/// Drivers of volumes, networks and logs that the task's node must have.
fn plugins(store: &Store, task: &Task) -> BTreeSet<(String, String)> {
    let drivers = task.spec.container.mounts.iter().map(|mount| mount.volume_driver.clone());
    let volumes =
        drivers.filter(|driver| !driver.is_empty() && driver != "local").map(|driver| ("Volume".into(), driver));
    let log = task.spec.log_driver.iter().map(|(driver, _)| driver.clone());
    let logs = log.filter(|driver| !driver.is_empty() && driver != "none").map(|driver| ("Log".into(), driver));
    let networks = task.spec.networks.iter().filter_map(|config| store.network(&config.target));
    let networks = networks.map(|network| ("Network".into(), network.spec.driver.clone()));
    let encrypted = task.spec.networks.iter().filter_map(|config| store.network(&config.target));
    let encrypted = encrypted.filter(|network| is_encrypted(&network.spec));
    let encryption = encrypted.map(|_| (ENCRYPTION_PLUGIN.0.into(), ENCRYPTION_PLUGIN.1.into()));
    volumes.chain(logs).chain(networks).chain(encryption).collect()
}

/// Builds the message `no suitable node (insufficient resources on 2 nodes; ...)`, most frequent reason first.
pub(crate) fn explain(failed: &[Failed]) -> String {
    let mut counts: BTreeMap<Failed, usize> = BTreeMap::new();
    for filter in failed {
        *counts.entry(*filter).or_default() += 1;
    }
    let mut sorted: Vec<(Failed, usize)> = counts.into_iter().collect();
    sorted.sort_by_key(|(filter, count)| (std::cmp::Reverse(*count), *filter));
    if sorted.is_empty() {
        return "no suitable node".into();
    }
    let parts: Vec<String> = sorted.into_iter().map(|(filter, count)| text(filter, count)).collect();
    format!("no suitable node ({})", parts.join("; "))
}

pub(crate) fn text(filter: Failed, count: usize) -> String {
    let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    match filter {
        Failed::Ready => format!("{nodes} not available for new tasks"),
        Failed::Version => format!("skep is too old on {nodes}"),
        Failed::Grant => format!("access to the host is not allowed on {nodes}"),
        Failed::Resources => format!("insufficient resources on {nodes}"),
        Failed::Plugin => format!("missing plugin on {nodes}"),
        Failed::Constraints => format!("scheduling constraints not satisfied on {nodes}"),
        Failed::Platform => format!("unsupported platform on {nodes}"),
        Failed::HostPort => format!("host-mode port already in use on {nodes}"),
        Failed::MaxReplicas => "max replicas per node limit exceed".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(failed: &[Failed], expect: &str) {
        assert_eq!(explain(failed), expect);
    }

    #[test]
    fn reasons_read_as_in_the_reference() {
        check(&[], "no suitable node");
        check(&[Failed::Ready], "no suitable node (1 node not available for new tasks)");
        check(
            &[Failed::Ready, Failed::Resources, Failed::Resources],
            "no suitable node (insufficient resources on 2 nodes; 1 node not available for new tasks)",
        );
        check(&[Failed::MaxReplicas, Failed::MaxReplicas], "no suitable node (max replicas per node limit exceed)");
    }
}
