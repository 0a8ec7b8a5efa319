//! Queries on the swarm's volume records, and updates shared by edits and planners.

pub mod disk_restore;
mod reported_bind_mounts;

use super::{has_volume_affinity, node_has_volume, task_volumes_on_node};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::volume::{Volume, VolumeState};
use skep_model::volume_mirror::VolumeCopies;
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of outdated copies that the swarm's record of a volume lists. A small limit is enough, because each
/// node also flags its own outdated copy locally as soon as the node is up.
const SUPERSEDED_MAX: usize = 16;

/// Whether the copy of a volume that services use is available on its node, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeAvailability {
    /// The volume does not exist on its node yet; the next task creates it empty.
    NotCreated,
    Present,
    /// The volume's node is down, but had the volume at its last report.
    NodeDown,
    NodeRemoved,
    /// The node no longer has the volume, or has a different volume of that name.
    Missing,
    /// Services have been switched back to a copy of the volume that was once outdated. Its node still flags the copy
    /// as outdated, so it is unavailable until the node clears the flag.
    Unmarking,
    /// The node has flagged its copy of the volume as outdated, but the swarm's record predates that flag and still
    /// tells services to use the copy. This happens after the swarm is restored from an old backup.
    /// After a restore from a disk snapshot, a copy that may be outdated counts too.
    Superseded,
}

pub(crate) fn volume_availability(store: &Store, record: &Volume) -> VolumeAvailability {
    if record.state == VolumeState::Reserved {
        return VolumeAvailability::NotCreated;
    }
    let Some(node) = store.node(record.node.as_str()) else { return VolumeAvailability::NodeRemoved };
    if !node_has_current_copy(record, node) {
        return VolumeAvailability::Missing;
    }
    match volume_stale_since(node, &record.name) {
        marked if marked > record.chosen_at => VolumeAvailability::Superseded,
        _ if disk_restore::explain_doubt(store, record).is_some() => VolumeAvailability::Superseded,
        _ if node.status.state == NodeState::Down => VolumeAvailability::NodeDown,
        marked if marked.is_set() => VolumeAvailability::Unmarking,
        _ => VolumeAvailability::Present,
    }
}

/// Whether `node` has the very copy of the volume that `record` tells services to use. For nodes older than version
/// 0.4, only the volume's name is compared.
pub(crate) fn node_has_current_copy(record: &Volume, node: &Node) -> bool {
    let reported = node.copies.get(&record.name);
    record.node == node.id
        && node_has_volume(node, &record.name)
        && (!record.copy.is_set() || reported.is_none_or(|copy| copy.created == record.copy))
}

/// Whether the volume `name` on `node` is known to have been replaced by another copy.
pub(crate) fn is_volume_copy_stale(store: &Store, node: &Node, name: &str) -> bool {
    if !node.volumes.contains(name)
        || find_volume_record_on_node(store, node, name).is_some_and(|record| node_has_current_copy(record, node))
    {
        return false;
    }
    let Some(copy) = node.copies.get(name) else { return !node_has_volume(node, name) };
    copy.stale_since.is_set() || store.volumes_by_name(name).any(|record| record.superseded.contains(&copy.created))
}

/// Returns the creation times of those of the volumes `names` that `node` has reported.
pub(crate) fn identify_copies(node: &Node, names: &BTreeSet<String>) -> VolumeCopies {
    names.iter().filter_map(|name| Some((name.clone(), node.copies.get(name)?.created))).collect()
}

fn volume_stale_since(node: &Node, name: &str) -> Timestamp {
    node.copies.get(name).map_or(Timestamp::NEVER, |copy| copy.stale_since)
}

/// Finds the record of the volume `name` that services use on `node`, or that is about to be created there.
pub(crate) fn find_volume_record_on_node<'a>(store: &'a Store, node: &Node, name: &str) -> Option<&'a Arc<Volume>> {
    store.volumes_by_node_and_name(node.id.as_str(), name).min_by_key(|record| !node_has_current_copy(record, node))
}

/// Whether replica number `slot` of the service named `service` uses the volume, or has used it.
pub(crate) fn is_volume_used_by_slot(record: &Volume, service: &str, slot: u64) -> bool {
    record.users.get(service).is_some_and(|slots| slots.contains(&slot))
}

/// Lists the replicas (slots) of existing services whose next task would mount the volume, including replicas that
/// currently have no task.
pub(crate) fn slots_mounting_volume<'a>(
    store: &'a Store,
    record: &'a Volume,
) -> impl Iterator<Item = (&'a Arc<Service>, u64)> {
    let services = record.users.iter().filter_map(|(name, slots)| Some((store.service_by_name(name)?, slots)));
    let slots = services.flat_map(|(service, slots)| slots.iter().map(move |slot| (service, *slot)));
    slots.filter(|(service, slot)| {
        SlotVolumeMounts::for_service_slot(service, *slot).volume_names().contains(&record.name)
    })
}

/// Extends `volumes` with all volumes on `node` that must move with them because one replica mounts them together. This
/// relies on the swarm's volume records, so it also covers stopped and removed services, and jobs between runs.
pub(crate) fn volumes_that_must_move_together(
    store: &Store,
    node: &Node,
    mut volumes: BTreeSet<String>,
) -> BTreeSet<String> {
    let mut uses = volume_names_per_slot_on_node(store, node);
    while let Some(at) = uses.iter().position(|used| !used.is_disjoint(&volumes)) {
        volumes.append(&mut uses.swap_remove(at));
    }
    volumes
}

/// Whether one replica used the volumes `replaced` and `kept` together, and a user has since switched only `replaced`
/// to another node's copy. The two then hold data from different times, such as restored database tables and a newer
/// write-ahead log.
pub(crate) fn is_volume_pair_out_of_sync(replaced: &Volume, kept: &Volume) -> bool {
    let also_used_kept = |(service, slots): (&String, &BTreeSet<u64>)| {
        slots.iter().any(|slot| *slot > 0 && is_volume_used_by_slot(kept, service, *slot))
    };
    [replaced, kept].iter().all(|record| record.state == VolumeState::Created)
        && replaced.node != kept.node
        && !replaced.superseded.is_empty()
        && replaced.chosen_at >= kept.chosen_at
        && replaced.users.iter().any(also_used_kept)
}

/// Returns the groups of volumes on `node` that are used together: one set of names for each replica in the swarm's
/// volume records, and one for each active task.
fn volume_names_per_slot_on_node(store: &Store, node: &Node) -> Vec<BTreeSet<String>> {
    let mut by_slot = BTreeMap::<(&str, u64), BTreeSet<String>>::new();
    for record in store.volumes_of_node(node.id.as_str()).filter(|record| node_has_current_copy(record, node)) {
        for (name, slots) in &record.users {
            let service = store.service_by_name(name);
            let counts = |slot: u64| match service {
                Some(service) => {
                    has_volume_affinity(service)
                        && SlotVolumeMounts::for_service_slot(service, slot).volume_names().contains(&record.name)
                }
                None => slot > 0,
            };
            for slot in slots.iter().copied().filter(|slot| counts(*slot)) {
                by_slot.entry((name, slot)).or_default().insert(record.name.clone());
            }
        }
    }
    let tasks = store.tasks_of_node(node.id.as_str()).filter(|task| task.is_active());
    by_slot.into_values().chain(tasks.map(|task| task_volumes_on_node(task, node))).collect()
}

/// Changes a volume record so that services use the copy on `node`, and remembers the previous copy as superseded.
pub(crate) fn set_current_copy(record: &mut Volume, node: &Node, now: Timestamp) {
    let created = node.copies.get(&record.name).map_or(Timestamp::NEVER, |copy| copy.created);
    if record.state == VolumeState::Created && record.copy.is_set() {
        record.superseded.push(record.copy);
    }
    record.superseded.retain(|copy| *copy != created);
    let excess = record.superseded.len().saturating_sub(SUPERSEDED_MAX);
    record.superseded.drain(..excess);
    // Choices must be ordered even if this leader's clock is behind that of the previous one.
    record.chosen_at = now.max(Timestamp(record.chosen_at.0 + 1)).max(volume_stale_since(node, &record.name));
    record.state = VolumeState::Created;
    record.node.clone_from(&node.id);
    record.copy = created;
    record.size_bytes = None;
    record.last_failover = None;
    record.moved.clear();
    update_record_from_node_report(record, node);
}

/// Like [`set_current_copy`], for a copy that a move has made, and that therefore has all the data of the previous one.
pub(crate) fn set_moved_copy(record: &mut Volume, node: &Node, now: Timestamp) {
    // A leader of version 0.4 changes the copy without updating the list.
    let mut moved = if record.moved.last() == Some(&record.copy) { record.moved.clone() } else { vec![record.copy] };
    let last_failover = record.last_failover.take();
    set_current_copy(record, node, now);
    moved.push(record.copy);
    moved.drain(..moved.len().saturating_sub(SUPERSEDED_MAX));
    record.moved = moved;
    record.last_failover = last_failover;
}

/// Updates a volume record from what its node last reported about the volume.
pub(crate) fn update_record_from_node_report(record: &mut Volume, node: &Node) {
    record.hostname.clone_from(&node.description.hostname);
    if !node_has_current_copy(record, node) {
        return;
    }
    let copy = node.copies.get(&record.name);
    // A reservation is for a new volume. The node may have had a stale one that the planner did not know of.
    if record.state == VolumeState::Reserved && copy.is_some_and(|copy| copy.stale_since.is_set()) {
        return;
    }
    record.state = VolumeState::Created;
    if let Some(copy) = copy {
        record.copy = copy.created;
        record.backups_since = record.backups_since.max(copy.restored_at);
        // A failover resets the copy's restore time, so this restore came later and has replaced its data.
        record.last_failover.take_if(|_| copy.restored_at.is_set());
        record.size_bytes = copy.size_bytes.or(record.size_bytes);
    }
}
