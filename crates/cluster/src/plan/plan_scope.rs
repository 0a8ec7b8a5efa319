//! Selects the services and nodes that the planners must examine, given the objects that changed in the store.

use super::nodes::eviction::has_reservations;
use super::tasks::slots::{can_node_keep_tasks, is_update_in_progress, is_waiting_for_room, placement_allows_node};
use crate::placement_constraint::node_satisfies_placement;
use crate::store::Store;
use crate::store_command::{ObjectKey, ObjectKind};
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::volume::Volume;
use skep_model::volume_mounts::has_named_volume;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct PlanScope {
    pub(super) services: BTreeSet<String>,
    /// Nodes that changed, and whose tasks may have to be evicted.
    pub(super) nodes: BTreeSet<String>,
    /// Nodes whose tasks changed, and whose load balancer addresses may have to be updated.
    pub(super) balancers: BTreeSet<String>,
    /// Services whose tasks need no further work in this planning round.
    pub(super) calm: BTreeSet<String>,
    /// Services that this plan has rolled back, and jobs for which it has started a run. Their tasks are not changed
    /// until the next plan.
    pub(super) postponed: BTreeSet<String>,
}

impl PlanScope {
    pub(super) fn from_changed_keys(store: &Store, dirty: &BTreeSet<ObjectKey>) -> Self {
        let mut scope = Self::default();
        if dirty.is_empty() || dirty.iter().any(|key| key.kind == ObjectKind::Cluster) {
            scope.include_all(store);
        } else {
            dirty.iter().for_each(|key| scope.include_changed_object(store, key));
        }
        if dirty.iter().any(|key| key.kind == ObjectKind::Node) {
            // The machine of a stranded task may have joined again as another node.
            let down = store.nodes().filter(|node| node.status.state == NodeState::Down);
            let stranded =
                down.flat_map(|node| store.tasks_of_node(node.id.as_str())).filter(|task| task.is_stranded());
            scope.services.extend(stranded.map(|task| task.service_id.0.clone()));
        }
        let cramped = store.updating_services().filter(|service| is_waiting_for_room(service));
        scope.services.extend(cramped.map(|service| service.id.0.clone()));
        // The volumes of a task on an excluded node may have found another one.
        let may_free_room = |key: &ObjectKey| match key.kind {
            ObjectKind::Task => store.task(&key.id).is_none_or(|task| task.status.state.is_terminal()),
            kind => matches!(kind, ObjectKind::Node | ObjectKind::Service),
        };
        if dirty.iter().any(may_free_room) {
            let excluded = store.volumes().filter(|volume| is_on_excluded_node(store, volume));
            scope.nodes.extend(excluded.map(|volume| volume.node.0.clone()));
        }
        scope.balancers.extend(scope.nodes.iter().cloned());
        scope
    }

    /// Adds all services and nodes to the set of objects to plan, even removed ones that tasks still refer to.
    fn include_all(&mut self, store: &Store) {
        self.services.extend(store.services().map(|service| service.id.0.clone()));
        self.nodes.extend(store.nodes().map(|node| node.id.0.clone()));
        self.balancers.extend(store.volumes().map(|volume| volume.node.0.clone()));
        for task in store.tasks() {
            if !self.services.contains(task.service_id.as_str()) {
                self.services.insert(task.service_id.0.clone());
            }
            if !task.node_id.is_empty() && !self.nodes.contains(task.node_id.as_str()) {
                self.nodes.insert(task.node_id.0.clone());
            }
        }
    }

    fn include_changed_object(&mut self, store: &Store, key: &ObjectKey) {
        match key.kind {
            ObjectKind::Service => {
                self.services.insert(key.id.clone());
            }
            ObjectKind::Task => {
                let Some(task) = store.task(&key.id) else { return };
                self.services.insert(task.service_id.0.clone());
                if task.node_id.is_empty() {
                    return;
                }
                self.balancers.insert(task.node_id.0.clone());
                // Tasks of other services may be held until this task releases a volume, or is no longer stranded.
                if (task.status.state.is_terminal() || task.is_active()) && has_named_volume(&task.spec) {
                    let others = store.tasks_of_node(task.node_id.as_str());
                    let held = others.filter(|other| other.desired_state < TaskState::Running);
                    self.services.extend(held.map(|other| other.service_id.0.clone()));
                }
                // The task that this one should replace may need another successor.
                if let Some(old) = task.beside.as_ref().and_then(|id| store.task(id.as_str())) {
                    self.nodes.insert(old.node_id.0.clone());
                }
                // The write that evicts the task may have lost a race with its status report.
                if !can_skip_eviction_check(store, task) {
                    self.nodes.insert(task.node_id.0.clone());
                }
            }
            ObjectKind::Node => {
                self.nodes.insert(key.id.clone());
                self.services.extend(store.tasks_of_node(&key.id).map(|task| task.service_id.0.clone()));
                // A stopped service, or a job between its runs, has no task on the node of its volumes.
                store.volumes_of_node(&key.id).for_each(|volume| self.include_services_using_volume(store, volume));
                // An update may wait for a node that can take its volumes.
                let updating =
                    store.services().filter(|service| is_update_in_progress(service) && !service.homes.is_empty());
                self.services.extend(updating.map(|service| service.id.0.clone()));
                let global = store.services().filter(|service| service.spec.mode.is_one_task_per_node());
                self.services.extend(global.map(|service| service.id.0.clone()));
            }
            ObjectKind::Network => {
                let uses = |service: &&std::sync::Arc<Service>| {
                    service.spec.task.networks.iter().any(|network| network.target == key.id)
                };
                self.services.extend(store.services().filter(uses).map(|service| service.id.0.clone()));
                // The network changes with every allocation; nodes that already have an address are unaffected.
                if let Some(mesh) = store.ingress_network().filter(|network| network.id.as_str() == key.id) {
                    let without = store.nodes().filter(|node| !node.attachments.contains_key(&mesh.id));
                    self.nodes.extend(without.map(|node| node.id.0.clone()));
                }
            }
            ObjectKind::Volume => {
                let Some(volume) = store.volume(&key.id) else { return };
                self.balancers.insert(volume.node.0.clone());
                self.include_services_using_volume(store, volume);
            }
            // Every plan examines all standbys, and all tasks that wait for a node.
            ObjectKind::Standby => {}
            ObjectKind::Release
            | ObjectKind::Operation
            | ObjectKind::Journal
            | ObjectKind::AlertSettings
            | ObjectKind::AlertLedger
            | ObjectKind::AlertStatus
            | ObjectKind::CertificateOrder
            | ObjectKind::CertificateLimits
            | ObjectKind::SwarmBackupOutcome
            | ObjectKind::Grant
            | ObjectKind::Claim
            | ObjectKind::Stack
            | ObjectKind::Audit => {}
            ObjectKind::Cluster | ObjectKind::Secret | ObjectKind::Config | ObjectKind::Unknown => {}
        }
    }

    fn include_services_using_volume(&mut self, store: &Store, volume: &Volume) {
        let users = volume.users.keys().filter_map(|name| store.service_by_name(name));
        self.services.extend(users.map(|service| service.id.0.clone()));
    }
}

fn is_on_excluded_node(store: &Store, volume: &Volume) -> bool {
    let Some(node) = store.node(volume.node.as_str()) else { return false };
    let mut users = volume.users.keys().filter_map(|name| store.service_by_name(name));
    users.any(|user| !node_satisfies_placement(&user.spec.task.placement, node))
}

/// Whether a quick check shows that a task need not be evicted from its node. Always false for a task with resource
/// reservations, because those must be checked together with all other tasks of the node.
fn can_skip_eviction_check(store: &Store, task: &Task) -> bool {
    let reserves = has_reservations(&task.spec.resources);
    let Some(node) = store.node(task.node_id.as_str()) else { return false };
    let is_granted = task.spec.container.host_access.required_node_permissions().is_subset(&node.description.grants);
    !reserves
        && is_granted
        && node.moves.is_empty()
        && can_node_keep_tasks(node)
        && placement_allows_node(store, task, node)
}
