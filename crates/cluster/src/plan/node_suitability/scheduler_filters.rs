//! Scheduler filters: which nodes may run a task, and the messages that explain rejections.

use super::node_load::{NodeLoad, TaskReservation};
use crate::node_assignments::is_network_encrypted;
use crate::node_link;
use crate::placement_constraint::{self, Constraint};
use crate::plan::tasks::slots::node_accepts_new_tasks;
use crate::store::Store;
use skep_model::feature_level::FeatureLevel;
use skep_model::node::{Availability, ENCRYPTION_PLUGIN, Node, NodeState};
use skep_model::node_link::Encryption;
use skep_model::task::Task;
use std::collections::{BTreeMap, BTreeSet};

/// The filter that rejected a node. Filters run in this order, and the first failure is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailedFilter {
    Ready,
    Version,
    Grant,
    Resources,
    Plugin,
    Constraints,
    Platform,
    HostPort,
    MaxReplicas,
    Held,
}

/// A task's requirements, parsed once for all nodes.
pub(crate) struct SchedulerFilters {
    pub(crate) reservation: TaskReservation,
    /// Required plugins as (type, name) pairs.
    pub(crate) plugins: BTreeSet<(String, String)>,
    /// Whether the swarm has the link, whose members need no IPsec for encrypted networks.
    has_link: bool,
    /// Placement constraints. `None` if they are malformed, in which case no node matches.
    pub(crate) constraints: Option<Vec<Constraint>>,
    pub(crate) platforms: Vec<skep_model::node::Platform>,
    pub(crate) max_replicas: u32,
    pub(crate) level: FeatureLevel,
    pub(crate) grants: BTreeSet<String>,
}

impl SchedulerFilters {
    pub(crate) fn for_task(store: &Store, task: &Task) -> Self {
        let spec = &task.spec;
        let max_replicas = if task.slot == 0 { 0 } else { spec.placement.max_replicas_per_node };
        Self {
            reservation: TaskReservation::from_task(task),
            level: store.service(task.service_id.as_str()).map_or(FeatureLevel::FIRST, |service| service.level),
            grants: spec.container.host_access.required_node_permissions(),
            plugins: required_plugins(store, task),
            has_link: node_link::encryption(store) != Encryption::Off,
            constraints: placement_constraint::parse_constraints(&spec.placement.constraints).ok(),
            platforms: placement_constraint::required_platforms(spec),
            max_replicas: u32::try_from(max_replicas).unwrap_or(u32::MAX),
        }
    }

    /// Returns the first scheduler filter that rejects the node in `load`. `of_service` is the number of the service's
    /// tasks that the node already has.
    pub(crate) fn find_failed_filter(&self, load: &NodeLoad, of_service: u32) -> Option<FailedFilter> {
        self.first_filter_rejecting_node(load, of_service, node_accepts_new_tasks(&load.node))
    }

    /// Like [`Self::find_failed_filter`], but accepts a drained node. Used for the node that has the task's volumes,
    /// because they might be impossible to move elsewhere.
    pub(crate) fn failed_filter_ignoring_drain(&self, load: &NodeLoad, of_service: u32) -> Option<FailedFilter> {
        let node = &load.node;
        let is_up = node.status.state == NodeState::Ready && !node.description.shutting_down;
        self.first_filter_rejecting_node(load, of_service, is_up && node.spec.availability != Availability::Pause)
    }

    fn first_filter_rejecting_node(&self, load: &NodeLoad, of_service: u32, is_ready: bool) -> Option<FailedFilter> {
        let node: &Node = &load.node;
        let rules: [(bool, FailedFilter); 10] = [
            (is_ready, FailedFilter::Ready),
            (self.is_node_version_sufficient(node), FailedFilter::Version),
            (self.grants.is_subset(&node.description.grants), FailedFilter::Grant),
            (load.has_resources(&self.reservation), FailedFilter::Resources),
            (self.node_has_plugins(node), FailedFilter::Plugin),
            (self.node_matches_constraints(node), FailedFilter::Constraints),
            (placement_constraint::platform_matches(&self.platforms, node), FailedFilter::Platform),
            (self.are_host_ports_free(load), FailedFilter::HostPort),
            (self.is_below_max_replicas(of_service), FailedFilter::MaxReplicas),
            (self.is_room_available(load), FailedFilter::Held),
        ];
        rules.into_iter().find(|(passes, _)| !passes).map(|(_, failed)| failed)
    }

    /// Whether the node passes the filters that do not depend on its load.
    pub(crate) fn is_node_eligible(&self, node: &Node) -> bool {
        node_accepts_new_tasks(node)
            && self.is_node_version_sufficient(node)
            && self.grants.is_subset(&node.description.grants)
            && self.node_has_plugins(node)
            && self.node_matches_constraints(node)
            && placement_constraint::platform_matches(&self.platforms, node)
    }

    /// Whether an otherwise eligible node has capacity for the task.
    pub(crate) fn has_capacity_on_node(&self, load: &NodeLoad, of_service: u32) -> bool {
        load.has_room(&self.reservation) && self.is_below_max_replicas(of_service) && self.is_room_available(load)
    }

    fn is_room_available(&self, load: &NodeLoad) -> bool {
        !load.is_kept && (load.held.is_empty() || load.spares_held_room(&self.reservation))
    }

    /// Whether the node has the required plugins. Plugin types for which the node reports nothing are not checked.
    fn node_has_plugins(&self, node: &Node) -> bool {
        let known = &node.description.plugins;
        let reported = |kind: &str| known.iter().any(|(reported, _)| reported == kind);
        let link_stands_in = |(kind, name): &(String, String)| {
            (kind.as_str(), name.as_str()) == ENCRYPTION_PLUGIN
                && self.has_link
                && node_link::usable_key(node).is_some()
        };
        self.plugins.iter().all(|plugin| known.contains(plugin) || !reported(&plugin.0) || link_stands_in(plugin))
    }

    fn is_node_version_sufficient(&self, node: &Node) -> bool {
        self.level == FeatureLevel::FIRST || node.feature_level() >= Some(self.level)
    }

    fn node_matches_constraints(&self, node: &Node) -> bool {
        self.constraints
            .as_ref()
            .is_some_and(|constraints| placement_constraint::node_satisfies_constraints(constraints, node))
    }

    fn are_host_ports_free(&self, load: &NodeLoad) -> bool {
        self.reservation.host_ports.iter().all(|port| !load.host_ports.contains(port))
    }

    fn is_below_max_replicas(&self, of_service: u32) -> bool {
        self.max_replicas == 0 || of_service < self.max_replicas
    }
}

/// Drivers of volumes, networks and logs that the task's node must have.
fn required_plugins(store: &Store, task: &Task) -> BTreeSet<(String, String)> {
    let drivers = task.spec.container.mounts.iter().map(|mount| mount.volume_driver.clone());
    let volumes =
        drivers.filter(|driver| !driver.is_empty() && driver != "local").map(|driver| ("Volume".into(), driver));
    let log = task.spec.log_driver.iter().map(|(driver, _)| driver.clone());
    let logs = log.filter(|driver| !driver.is_empty() && driver != "none").map(|driver| ("Log".into(), driver));
    let networks = task.spec.networks.iter().filter_map(|config| store.network(&config.target));
    let networks = networks.map(|network| ("Network".into(), network.spec.driver.clone()));
    let encrypted = task.spec.networks.iter().filter_map(|config| store.network(&config.target));
    let encrypted = encrypted.filter(|network| is_network_encrypted(&network.spec));
    let encryption = encrypted.map(|_| (ENCRYPTION_PLUGIN.0.into(), ENCRYPTION_PLUGIN.1.into()));
    volumes.chain(logs).chain(networks).chain(encryption).collect()
}

/// Builds the message `no suitable node (insufficient resources on 2 nodes; ...)`, most frequent reason first.
pub(crate) fn no_suitable_node_message(failed: &[FailedFilter]) -> String {
    let mut counts: BTreeMap<FailedFilter, usize> = BTreeMap::new();
    for filter in failed {
        *counts.entry(*filter).or_default() += 1;
    }
    let mut sorted: Vec<(FailedFilter, usize)> = counts.into_iter().collect();
    sorted.sort_by_key(|(filter, count)| (std::cmp::Reverse(*count), *filter));
    if sorted.is_empty() {
        return "no suitable node".into();
    }
    let parts: Vec<String> = sorted.into_iter().map(|(filter, count)| format_failed_filter(filter, count)).collect();
    format!("no suitable node ({})", parts.join("; "))
}

pub(crate) fn format_failed_filter(filter: FailedFilter, count: usize) -> String {
    let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    match filter {
        FailedFilter::Ready => format!("{nodes} not available for new tasks"),
        FailedFilter::Version => format!("skep is too old on {nodes}"),
        FailedFilter::Grant => format!("access to the host is not allowed on {nodes}"),
        FailedFilter::Resources => format!("insufficient resources on {nodes}"),
        FailedFilter::Plugin => format!("missing plugin on {nodes}"),
        FailedFilter::Constraints => format!("scheduling constraints not satisfied on {nodes}"),
        FailedFilter::Platform => format!("unsupported platform on {nodes}"),
        FailedFilter::HostPort => format!("host-mode port already in use on {nodes}"),
        FailedFilter::MaxReplicas => "max replicas per node limit exceed".into(),
        FailedFilter::Held => format!("the free room on {nodes} is kept for an update, a move or a restore"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(failed: &[FailedFilter], expect: &str) {
        assert_eq!(no_suitable_node_message(failed), expect);
    }

    #[test]
    fn reasons_read_as_in_the_reference() {
        check(&[], "no suitable node");
        check(&[FailedFilter::Ready], "no suitable node (1 node not available for new tasks)");
        check(
            &[FailedFilter::Ready, FailedFilter::Resources, FailedFilter::Resources],
            "no suitable node (insufficient resources on 2 nodes; 1 node not available for new tasks)",
        );
        check(
            &[FailedFilter::MaxReplicas, FailedFilter::MaxReplicas],
            "no suitable node (max replicas per node limit exceed)",
        );
    }
}
