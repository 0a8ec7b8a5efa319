//! Keeps a store that was restored from a disk snapshot or a backup from using volumes that have been replaced since.
//!
//! Only the workers can tell that the store is old, and where the volumes went. So no task starts on an existing volume
//! until they have reconnected, and afterwards none on a volume of which there may be a newer copy.

use super::reported_bind_mounts::record_bind_mount_uses;
use super::{
    VolumeAvailability, find_volume_record_on_node, is_volume_used_by_slot, node_has_current_copy, volume_availability,
};
use crate::cluster_object::edit_cluster;
use crate::node_status::node_display_name;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::Timestamp;
use skep_model::cluster::{DiskRestore, UnknownCopy};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::node_images_and_volumes::NodeImagesAndVolumes;
use skep_model::standby::Standby;
use skep_model::volume::Volume;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How far the generation jumps beyond the one that a node has reported. Other nodes may have seen later ones.
const GENERATION_MARGIN: u64 = 1 << 32;
const UNKNOWN_HOSTS_MAX: usize = 64;
const UNKNOWN_COPIES_PER_NODE_MAX: usize = 1000;

/// Returns the generation of the assignments that are derived from `store`.
pub fn generation(store: &Store) -> u64 {
    store.applied_index().saturating_add(generation_offset(store))
}

/// Returns the Raft index of a generation, or 0 for a generation from before the last restore.
pub fn index_of_generation(store: &Store, generation: u64) -> u64 {
    generation.saturating_sub(generation_offset(store))
}

fn generation_offset(store: &Store) -> u64 {
    last_restore(store).map_or(0, |restore| restore.generation_offset)
}

pub(crate) fn last_restore(store: &Store) -> Option<&DiskRestore> {
    store.cluster()?.disk_restore.as_ref()
}

/// Returns the writes for a store that is older than the generation `seen`, which a node has reported.
pub fn record_restore(store: &Store, seen: u64, now: Timestamp) -> Vec<Write> {
    let (managers, workers): (Vec<_>, Vec<_>) = store.nodes().partition(|node| node.manager_status.is_some());
    // Of the copies that an earlier restore found, those that were decided against are known to be older.
    let undecided: Vec<&UnknownCopy> =
        store.volumes().flat_map(|record| possible_successors(store, record)).map(|(_, copy)| copy).collect();
    let mut writes = edit_restore(store, |restore| {
        restore.at = now;
        restore.standby_hosts = undecided_standby_hosts(store);
        restore.unknown_copies.retain(|copy| undecided.contains(&copy));
        restore.generation_offset =
            seen.max(generation(store)).saturating_add(GENERATION_MARGIN) - store.applied_index();
        restore.managers = managers.iter().map(|node| node.id.clone()).collect();
        restore.is_collecting = true;
        restore.unheard = workers.iter().map(|node| node.id.clone()).collect();
    });
    writes.extend(drop_moves(store));
    writes
}

/// Returns the writes for a store with which one manager goes on alone, after `swarm restore` or
/// `--force-new-cluster`. The store may have missed changes, but its disk is not set back, so it reports like a
/// worker.
pub fn record_recovery(store: &Store, now: Timestamp) -> Vec<Write> {
    let mut writes = edit_restore(store, |restore| {
        *restore = DiskRestore {
            at: now,
            generation_offset: restore.generation_offset,
            unheard: store.nodes().map(|node| node.id.clone()).collect(),
            standby_hosts: undecided_standby_hosts(store),
            ..DiskRestore::default()
        };
    });
    writes.extend(drop_moves(store));
    writes
}

/// Returns the standby hosts of an earlier restore for which volumes still wait.
fn undecided_standby_hosts(store: &Store) -> BTreeMap<String, String> {
    let mut hosts = last_restore(store).map(|restore| restore.standby_hosts.clone()).unwrap_or_default();
    hosts.retain(|id, _| store.volume(id).is_some_and(|record| is_from_before_restore(store, record)));
    hosts
}

/// A move has probably ended since, and repeating its steps would replace or remove the copy that is in use.
fn drop_moves(store: &Store) -> Vec<Write> {
    let moving = store.nodes().filter(|node| !node.moves.is_empty());
    moving.map(|node| Write::put(Object::Node(Arc::new(Node { moves: Vec::new(), ..Node::clone(node) })))).collect()
}

/// Returns the writes that note a worker which the restored store does not know.
pub fn record_unknown_host(store: &Store, hostname: &str) -> Vec<Write> {
    if last_restore(store).is_none_or(|restore| restore.unknown_hosts.len() >= UNKNOWN_HOSTS_MAX) {
        return Vec::new();
    }
    edit_restore(store, |restore| _ = restore.unknown_hosts.insert(hostname.to_owned()))
}

/// Returns the writes for a node's first report since the restore. They must be committed together with the report.
pub fn record_first_report(store: &Store, id: &NodeId, report: &NodeImagesAndVolumes) -> Vec<Write> {
    let (Some(restore), Some(node)) = (last_restore(store), store.node(id.as_str())) else { return Vec::new() };
    let hostname = &node.description.hostname;
    // The former managers, and workers that the backup does not know, come back as new nodes.
    let has_just_joined =
        node.meta.created_at >= restore.at && node.volumes.is_empty() && node.volume_space_bytes.is_none();
    if !has_just_joined && !restore.unheard.contains(id) && !restore.unknown_hosts.contains(hostname) {
        return Vec::new();
    }
    // A machine that has joined again also reports for the nodes that it was before.
    let is_this_machine = |other: &NodeId| {
        store.node(other.as_str()).is_some_and(|other| other.id == *id || is_earlier_node_of_machine(other, node))
    };
    let mut found = Vec::new();
    for (name, copy) in report.copies.iter().filter(|(_, copy)| !copy.stale_since.is_set()) {
        let used_by = report.volume_users.get(name).cloned();
        let was_used = used_by.as_ref().is_some_and(|user| !user.is_empty());
        // A replica's empty volume has gone along with its others. Any other empty copy was made by mistake.
        if !copy.has_content && !was_used {
            continue;
        }
        let was_known =
            node.copies.get(name).is_some_and(|old| old.created == copy.created && !old.stale_since.is_set());
        let may_have_changed = !was_known || was_used;
        let is_other_copy = |record: &Arc<Volume>| !is_this_machine(&record.node) || record.copy != copy.created;
        if may_have_changed
            && store.volumes_by_name(name).next().is_some()
            && store.volumes_by_name(name).all(is_other_copy)
        {
            let name = name.clone();
            found.push(UnknownCopy {
                node: id.clone(),
                name,
                created: copy.created,
                used_by,
                ..UnknownCopy::default()
            });
        }
    }
    found.truncate(UNKNOWN_COPIES_PER_NODE_MAX);
    edit_cluster(store, |cluster| {
        record_bind_mount_uses(store, cluster, node, &report.bind_mount_uses);
        let restore = cluster.disk_restore.get_or_insert_default();
        restore.unheard.retain(|other| !is_this_machine(other));
        restore.unknown_hosts.remove(hostname);
        if report.mirrors.iter().any(|standby| store.standby(standby).is_none()) {
            restore.with_unknown_standbys.insert(id.clone());
        }
        restore.standby_hosts.retain(|_, host| host != hostname);
        restore
            .unknown_copies
            .retain(|known| !is_this_machine(&known.node) || found.iter().all(|new| new.name != known.name));
        restore.unknown_copies.extend(found);
    })
}

fn is_earlier_node_of_machine(earlier: &Node, node: &Node) -> bool {
    earlier.meta.created_at < node.meta.created_at
        && earlier.description.hostname == node.description.hostname
        && earlier.status.address == node.status.address
}

fn edit_restore(store: &Store, change: impl FnOnce(&mut DiskRestore)) -> Vec<Write> {
    edit_cluster(store, |cluster| change(cluster.disk_restore.get_or_insert_default()))
}

/// Finds a worker that has not reconnected since the only manager started, and could know that its store is old.
/// After a restore, a node has reconnected only once it has reported its data, which follows the start of its session.
pub(crate) fn find_awaited_worker(store: &Store) -> Option<&Arc<Node>> {
    if let Some(node) = unheard_nodes(store).find(|node| node.status.state != NodeState::Down) {
        return Some(node);
    }
    if store.managers().count() != 1 {
        return None;
    }
    store.nodes().find(|node| {
        node.status.state == NodeState::Unknown && node.manager_status.is_none() && node.feature_level().is_some()
    })
}

/// Lists the nodes that can report their data, and have not since the last restore.
pub(crate) fn unheard_nodes(store: &Store) -> impl Iterator<Item = &Arc<Node>> {
    let ids = last_restore(store).into_iter().flat_map(|restore| &restore.unheard);
    ids.filter_map(|id| store.node(id.as_str())).filter(|node| node.feature_level() >= Some(FeatureLevel::INVENTORIES))
}

/// Explains why the copy that `record` names may have been replaced after the snapshot. The doubt ends when its cause
/// does, or when a user chooses a copy.
pub(crate) fn explain_doubt(store: &Store, record: &Volume) -> Option<String> {
    let restore = last_restore(store).filter(|restore| is_from_before(restore, record))?;
    if restore.is_collecting {
        return Some("the workers are reconnecting".into());
    }
    if let Some((node, _)) = possible_successors(store, record).first() {
        return Some(format!("node {} has a copy that may be newer", node.description.hostname));
    }
    if let Some(host) = restore.standby_hosts.get(record.id.as_str()) {
        return Some(format!(
            "its standby on the former node {host} may have taken over: let that machine join, or choose a copy"
        ));
    }
    let is_on_restored_disk = restore.managers.contains(&record.node);
    let standby = store.standbys().find(|standby| is_standby_of(standby, record));
    // The mark on a worker's copy is up to date, unless that worker has missed a failover.
    // A standby that was made after the backup may have been on any node.
    let may_be_anywhere = is_on_restored_disk || restore.with_unknown_standbys.contains(&record.node);
    let may_know = |id: &&NodeId| may_be_anywhere || keeps_standby(store, id, record);
    if let Some(node) = restore.unheard.iter().filter(may_know).find_map(|id| store.node(id.as_str())) {
        let host = node_display_name(node);
        return Some(format!(
            "node {host}, which may have a newer copy, has not reported since: start it, or use skep node rm"
        ));
    }
    if !is_on_restored_disk {
        return None;
    }
    if let Some(host) = restore.unknown_hosts.first() {
        return Some(format!("node {host}, which may have a newer copy, must leave the swarm and join again"));
    }
    let standby = standby.filter(|standby| standby.snapshot.is_some() && !restore.managers.contains(&standby.node))?;
    let node = store.node(standby.node.as_str()).filter(|node| node.mirrors.contains(standby.id.as_str()))?;
    Some(format!("its standby on node {} is newer", node.description.hostname))
}

/// Refuses to move a copy that may be outdated. The moved copy would count as chosen, although no user has chosen it.
pub(crate) fn reason_against_move(store: &Store, record: &Volume) -> Option<String> {
    (volume_availability(store, record) == VolumeAvailability::Superseded).then(|| {
        format!(
            "volume {} may be stale after a restore of the swarm: first choose a copy with skep volume use",
            record.name
        )
    })
}

/// Compares copies and not nodes, because the volume's machine may have got a new id since the standby was made.
fn keeps_standby(store: &Store, node: &NodeId, record: &Volume) -> bool {
    store.standbys().any(|standby| standby.node == *node && standby.volumes.get(&record.name) == Some(&record.copy))
}

/// Whether `record` comes from a restored store, and nobody has chosen a copy since.
pub(crate) fn is_from_before_restore(store: &Store, record: &Volume) -> bool {
    last_restore(store).is_some_and(|restore| is_from_before(restore, record))
}

fn is_from_before(restore: &DiskRestore, record: &Volume) -> bool {
    record.is_binding && record.chosen_at.max(record.meta.created_at) < restore.at
}

fn is_standby_of(standby: &Standby, record: &Volume) -> bool {
    standby.primary == record.node && standby.volumes.get(&record.name) == Some(&record.copy)
}

/// Lists the copies that services may have switched to from that of `record`, with their nodes.
pub(crate) fn possible_successors<'a>(store: &'a Store, record: &Volume) -> Vec<(&'a Arc<Node>, &'a UnknownCopy)> {
    let mut found = Vec::new();
    let Some(restore) = last_restore(store).filter(|restore| is_from_before(restore, record)) else { return found };
    for copy in restore.unknown_copies.iter().filter(|copy| copy.name == record.name) {
        let Some(node) = store.node(copy.node.as_str()) else { continue };
        let exists = node.copies.get(&copy.name).is_some_and(|present| present.created == copy.created);
        // A replica that has mounted the copy since the restore says nothing about whose data it has.
        let is_taken = find_volume_record_on_node(store, node, &copy.name).is_some_and(|other| {
            other.meta.created_at.is_set() && other.meta.created_at < restore.at && node_has_current_copy(other, node)
        });
        let may_be_newer = match copy.used_by.as_deref() {
            // No task has written to it, so it is newer only than a copy that was set back.
            Some("") => restore.managers.contains(&record.node),
            _ => last_user(copy).is_none_or(|(service, slot)| {
                !record.users.contains_key(service) || is_volume_used_by_slot(record, service, slot)
            }),
        };
        // The record may have followed this very copy to its machine's new id.
        let is_itself = copy.created == record.copy && node.description.hostname == record.hostname;
        if exists && !is_taken && !is_itself && may_be_newer {
            found.push((node, copy));
        }
    }
    found
}

/// Returns the service and the slot that used a copy last.
pub(crate) fn last_user(copy: &UnknownCopy) -> Option<(&str, u64)> {
    let (service, slot) = copy.used_by.as_ref()?.rsplit_once('.')?;
    Some((service, slot.parse().ok()?))
}

/// Whether a standby's volumes are known to be the current ones, so that their lease may begin again after it expired.
pub fn are_volumes_confirmed(store: &Store, standby: &Standby) -> bool {
    let is_marked = |record: &Volume| {
        let copy = store.node(record.node.as_str()).and_then(|node| node.copies.get(&record.name));
        copy.is_some_and(|copy| copy.stale_since > record.chosen_at)
    };
    let records = store.volumes_of_node(standby.primary.as_str());
    let records: Vec<_> = records.filter(|record| is_standby_of(standby, record)).collect();
    !records.is_empty() && records.iter().all(|record| !is_marked(record) && explain_doubt(store, record).is_none())
}

#[cfg(test)]
#[path = "disk_restore_tests.rs"]
mod tests;
