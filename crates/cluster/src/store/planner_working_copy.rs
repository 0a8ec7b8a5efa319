//! Methods with which a planner changes its private copy of the store. They check no invariants, and set no versions or
//! timestamps.

use super::secondary_indices::{
    assigned_node_id_or_empty, network_vni, node_addresses, service_ingress_ports, service_vips, task_addresses,
};
use super::table_key::TableKey;
use super::{AddressOwner, Store};
use crate::store_command::{Object, Write};
use skep_model::task::Task;
use std::net::IpAddr;
use std::sync::Arc;

impl Store {
    /// Adds a task to a planner's working copy of the store. The task's id must be new.
    pub(crate) fn insert_task_in_working_copy(&mut self, task: Task) {
        self.indices.reindex_task(None, Some(&task));
        self.tables.tasks.insert(TableKey::new(task.id.as_str()), Arc::new(task));
    }

    /// Applies the closure `change` to a task in a planner's working copy of the store. The task is cloned only if
    /// another copy of the store shares it. The closure must not change the task's id or service.
    pub(crate) fn edit_task_in_working_copy(&mut self, id: &str, change: impl FnOnce(&mut Task)) -> Option<&Task> {
        let task = Arc::make_mut(self.tables.tasks.get_mut(id)?);
        let unassigned = assigned_node_id_or_empty(task).is_empty();
        let addresses = task_addresses(task);
        change(task);
        // A task never changes its node once assigned.
        if unassigned && !assigned_node_id_or_empty(task).is_empty() {
            self.indices.index_task_assignment(task);
        }
        if addresses != task_addresses(task) {
            self.indices.update_task_addresses(task, &addresses);
        }
        Some(task)
    }

    /// Removes a task from a planner's working copy of the store without updating the indices. The working copy must
    /// not be used afterwards, because its indices are then wrong.
    pub(crate) fn take_task_without_reindexing(&mut self, id: &str) -> Option<Arc<Task>> {
        self.tables.tasks.take(id)
    }

    /// Whether any write claims an address, port or VNI that another object holds, so that the order of writes matters.
    pub(crate) fn any_write_has_allocation_conflict(&self, writes: &[Write]) -> bool {
        writes.iter().any(|write| match write {
            Write::Put { object, .. } => self.object_has_allocation_conflict(object),
            Write::Remove { .. } => false,
        })
    }

    fn object_has_allocation_conflict(&self, object: &Object) -> bool {
        match object {
            Object::Task(task) => {
                let addresses = task_addresses(task);
                !addresses.is_empty() && self.is_address_taken(&addresses, &AddressOwner::Task(task.id.as_str().into()))
            }
            Object::Node(node) => node_addresses(node).any(|(holder, held)| self.is_address_taken(&held, &holder)),
            Object::Service(service) => {
                let id = service.id.as_str();
                let taken =
                    |(protocol, port)| self.service_publishing_port(protocol, port).is_some_and(|holder| holder != id);
                service_ingress_ports(service).into_iter().any(taken)
                    || self.is_address_taken(&service_vips(service), &AddressOwner::Service(id.into()))
            }
            Object::Network(network) => network_vni(network)
                .is_some_and(|vni| self.network_id_by_vni(vni).is_some_and(|id| id != network.id.as_str())),
            Object::Cluster(_)
            | Object::Secret(_)
            | Object::Config(_)
            | Object::Volume(_)
            | Object::AlertSettings(_)
            | Object::AlertLedger(_)
            | Object::AlertStatus(_)
            | Object::CertificateOrder(_)
            | Object::CertificateLimits(_)
            | Object::SwarmBackupOutcome(_)
            | Object::Standby(_)
            | Object::Release(_)
            | Object::Operation(_)
            | Object::Journal(_)
            | Object::Grant(_)
            | Object::Claim(_)
            | Object::Audit(_)
            | Object::Stack(_)
            | Object::Unknown(_) => false,
        }
    }

    fn is_address_taken(&self, addresses: &[(String, IpAddr)], own: &AddressOwner) -> bool {
        addresses.iter().any(|(network, address)| {
            self.allocated_addresses(network).and_then(|used| used.get(address)).is_some_and(|holder| holder != own)
        })
    }
}
