//! Adapts the state from a backup to the manager that restores it.

use crate::edit::blocklist_removed_node;
use crate::standbys::standby_records;
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::Timestamp;
use skep_model::cluster::Cluster;
use skep_model::node::{Node, Role};
use std::sync::Arc;

/// Returns the writes that add this node as a manager, and remove and blocklist the managers in the backup. Those must
/// not return, because their Raft logs differ from the restored one. The node that this machine was is removed too, and
/// passes its labels on. These writes must follow those of [`crate::volumes::disk_restore::record_recovery`].
pub fn replace_managers_with_this_node(store: &Store, own: &Node, now: Timestamp) -> Vec<Write> {
    let is_manager = |node: &Node| node.role == Role::Manager || node.spec.role == Role::Manager;
    let is_this_machine = |node: &Node| {
        node.description.hostname == own.description.hostname && node.status.address == own.status.address
    };
    let mut successor = own.clone();
    let mut removed: Option<Cluster> = None;
    let mut writes = Vec::new();
    let mut standby_hosts = Vec::new();
    for node in store.nodes().filter(|node| is_manager(node) || is_this_machine(node)) {
        if is_this_machine(node) {
            successor.spec.labels.extend(node.spec.labels.clone());
        }
        for write in blocklist_removed_node(store, &node.id, now) {
            if let Write::Put { object: Object::Cluster(cluster), .. } = write {
                let all = removed.get_or_insert_with(|| cluster.as_ref().clone());
                all.removed_nodes.extend(cluster.removed_nodes.clone());
            }
        }
        // A standby there may have taken over since the backup, without the volumes' own node knowing.
        let standbys = store.standbys().filter(|standby| standby.node == node.id);
        for record in standbys.flat_map(|standby| standby_records(store, standby)) {
            standby_hosts.push((record.id.0.clone(), node.description.hostname.clone()));
        }
        let key = ObjectKey::new(ObjectKind::Node, node.id.as_str());
        writes.push(Write::Remove { key, expected: node.meta.version });
    }
    if let Some(restore) = removed.as_mut().and_then(|cluster| cluster.disk_restore.as_mut()) {
        restore.unheard.insert(own.id.clone());
        restore.standby_hosts.extend(standby_hosts);
    }
    writes.extend(removed.map(|cluster| Write::put(Object::Cluster(cluster.into()))));
    writes.push(Write::put(Object::Node(Arc::new(successor))));
    writes
}
