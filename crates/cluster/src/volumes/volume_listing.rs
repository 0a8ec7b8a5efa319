//! Volume listings for the API and for the leader's maintenance jobs.

use super::disk_restore::explain_doubt;
use super::{
    VolumeAvailability, find_volume_move, find_volume_record_on_node, has_incoming_volume_move, has_volume_affinity,
    is_volume_copy_stale, node_has_current_copy, node_has_volume, slots_mounting_volume, volume_availability,
};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::volume::{Volume, VolumeMove, VolumeMovePhase};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The status of one node's copy of a named volume, such as whether services use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeCopyStatus {
    /// This is the copy of the volume that services use.
    Current,
    /// This copy is outdated: services use another node's copy of the volume, or its data was abandoned.
    Stale,
    /// It is unknown whether this copy is older or newer than the copy that services used, which is missing.
    Unknown,
    /// No service has used this copy.
    Unused,
    /// A volume move is still transferring this copy to the node.
    Arriving,
    /// The copy that services use is gone from its node, or that node has left the swarm.
    Missing,
    /// The volume does not exist on this node yet, and the next task will create it.
    New,
}

impl VolumeCopyStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Stale => "stale",
            Self::Unknown => "unknown",
            Self::Unused => "unused",
            Self::Arriving => "arriving",
            Self::Missing => "missing",
            Self::New => "new",
        }
    }
}

/// One row of a volume listing: a volume that exists on a node, or one that the swarm's records expect there but that
/// is absent.
#[derive(Debug, Clone)]
pub struct VolumeListEntry {
    pub name: String,
    pub status: VolumeCopyStatus,
    pub node_id: NodeId,
    pub hostname: String,
    /// The node's state, or `None` if it is not in the swarm.
    pub node_state: Option<NodeState>,
    /// The swarm's volume record that refers to this copy, if any.
    pub record: Option<Arc<Volume>>,
    /// Names of the existing services that use this copy.
    pub services: BTreeSet<String>,
    pub size_bytes: Option<u64>,
    pub moving: Option<VolumeMove>,
}

/// Lists the volumes on all nodes, including nodes that are down, and also the volumes that the swarm has a record of
/// but that are absent from their node.
pub fn list_volume_copies(store: &Store) -> Vec<VolumeListEntry> {
    let mut listed = Vec::new();
    for node in store.nodes() {
        listed.extend(node.volumes.iter().map(|name| build_list_entry(store, node, name)));
    }
    for record in store.volumes() {
        let node = store.node(record.node.as_str());
        let status = match volume_availability(store, record) {
            VolumeAvailability::NotCreated if node.is_some_and(|node| node_has_current_copy(record, node)) => continue,
            VolumeAvailability::NotCreated if slots_mounting_volume(store, record).next().is_none() => continue,
            VolumeAvailability::NotCreated => VolumeCopyStatus::New,
            VolumeAvailability::Superseded if explain_doubt(store, record).is_some() => continue,
            VolumeAvailability::NodeRemoved | VolumeAvailability::Missing | VolumeAvailability::Superseded => {
                VolumeCopyStatus::Missing
            }
            VolumeAvailability::Present | VolumeAvailability::NodeDown | VolumeAvailability::Unmarking => continue,
        };
        listed.push(VolumeListEntry {
            name: record.name.clone(),
            status,
            node_id: record.node.clone(),
            hostname: record.hostname.clone(),
            node_state: node.map(|node| node.status.state),
            record: Some(Arc::clone(record)),
            services: services_using_volume(store, record),
            size_bytes: record.size_bytes,
            moving: None,
        });
    }
    listed
}

fn build_list_entry(store: &Store, node: &Node, name: &str) -> VolumeListEntry {
    let names = BTreeSet::from([name.to_owned()]);
    let named = find_volume_record_on_node(store, node, name).filter(|record| node_has_current_copy(record, node));
    let is_superseded =
        named.is_some_and(|record| volume_availability(store, record) == VolumeAvailability::Superseded);
    let record = named.filter(|_| !is_superseded);
    let doubted = named.filter(|record| explain_doubt(store, record).is_some());
    let binding = || store.volumes_by_name(name).filter(|other| other.is_binding);
    let is_lost = |other: &Arc<Volume>| {
        matches!(
            volume_availability(store, other),
            VolumeAvailability::Missing | VolumeAvailability::NodeRemoved | VolumeAvailability::Superseded
        )
    };
    let status = match record {
        Some(_) => VolumeCopyStatus::Current,
        None if has_incoming_volume_move(store, node, &names) => VolumeCopyStatus::Arriving,
        None if doubted.is_some() => VolumeCopyStatus::Unknown,
        None if is_volume_copy_stale(store, node, name) || is_superseded => VolumeCopyStatus::Stale,
        // It may be the volume itself, moved after the backup from which the swarm was restored.
        None if binding().any(is_lost) => VolumeCopyStatus::Unknown,
        // A node before level 0.4 does not say which copy it has.
        None if binding().next().is_some() && !node.copies.contains_key(name) => VolumeCopyStatus::Stale,
        None => VolumeCopyStatus::Unused,
    };
    VolumeListEntry {
        name: name.to_owned(),
        status,
        node_id: node.id.clone(),
        hostname: node.description.hostname.clone(),
        node_state: Some(node.status.state),
        record: record.cloned(),
        services: record.or(doubted).map(|record| services_using_volume(store, record)).unwrap_or_default(),
        size_bytes: node.copies.get(name).and_then(|copy| copy.size_bytes).or_else(|| record?.size_bytes),
        // A failed move is not retried once its copy is stale.
        moving: find_volume_move(node, &names)
            .filter(|moving| status != VolumeCopyStatus::Stale || moving.phase != VolumeMovePhase::Failed)
            .cloned(),
    }
}

/// Whether the volume is used by a service whose tasks must run on the node of their volumes.
pub(crate) fn is_used_by_service_with_affinity(store: &Store, record: &Volume) -> bool {
    let names = services_using_volume(store, record);
    names.iter().filter_map(|name| store.service_by_name(name)).any(|service| has_volume_affinity(service))
}

/// Lists the names of the services that have a replica which uses the volume, including services that are scaled to
/// zero.
fn services_using_volume(store: &Store, record: &Volume) -> BTreeSet<String> {
    let users = slots_mounting_volume(store, record).filter(|(service, slot)| service_has_slot(store, service, *slot));
    users.map(|(service, _)| service.spec.name.clone()).collect()
}

/// Whether a service has the replica with number `slot`, or had it before it was scaled to zero. False for replicas
/// removed by any other scale-down.
pub(crate) fn service_has_slot(store: &Store, service: &Service, slot: u64) -> bool {
    let active_tasks = || store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active());
    !has_volume_affinity(service)
        || (service.homes.is_empty() && active_tasks().next().is_none())
        || service.homes.contains_key(&slot.to_string())
        || active_tasks().any(|task| task.slot == slot)
}

/// The volumes of one slot, which are backed up together at the same point in time.
#[derive(Debug, Clone)]
pub struct SlotVolumesToBackUp {
    /// The name of the replica that uses the volumes, such as `db.1`, or `agent.<node id>` if the replica has no
    /// number.
    pub slot_name: String,
    pub node: NodeId,
    pub volumes: Vec<Arc<Volume>>,
    /// Why the volumes cannot be backed up now, if there is a reason.
    pub problem: Option<String>,
}

/// Lists the volumes that a service uses, grouped by slot for backing up. Includes slots that have no task now.
pub fn backup_volumes_grouped_by_slot(store: &Store, service: &Service) -> Vec<SlotVolumesToBackUp> {
    let mut by_slot = BTreeMap::<(u64, Option<&NodeId>), Vec<Arc<Volume>>>::new();
    for record in store.volumes().filter(|record| record.users.contains_key(&service.spec.name)) {
        for (_, slot) in slots_mounting_volume(store, record).filter(|(user, _)| user.id == service.id) {
            let node = service.spec.mode.is_one_task_per_node().then_some(&record.node);
            by_slot.entry((slot, node)).or_default().push(Arc::clone(record));
        }
    }
    // A slot that was scaled away has not changed since its last backup, and its node may be gone for good.
    let slots = by_slot.into_iter().filter(|((slot, _), _)| service_has_slot(store, service, *slot));
    slots.filter_map(|((slot, _), records)| slot_volumes_to_back_up(store, service, slot, records)).collect()
}

/// Returns the name of the node that has the volume's last backup, if that node has left the swarm. A later node
/// of the same name does not count, because it may be a fresh server.
pub fn removed_backup_node<'a>(store: &Store, record: &'a Volume) -> Option<&'a str> {
    let is_removed = !record.backup_node.is_empty() && store.node(record.backup_node.as_str()).is_none();
    is_removed.then_some(&record.backup_hostname)
}

fn slot_volumes_to_back_up(
    store: &Store,
    service: &Service,
    slot: u64,
    mut volumes: Vec<Arc<Volume>>,
) -> Option<SlotVolumesToBackUp> {
    volumes.retain(|record| volume_availability(store, record) != VolumeAvailability::NotCreated);
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let node = volumes.first()?.node.clone();
    let problem_of = |record: &Arc<Volume>| {
        let name = &record.name;
        let host = &record.hostname;
        match volume_availability(store, record) {
            VolumeAvailability::Present | VolumeAvailability::Unmarking if record.node == node => None,
            VolumeAvailability::Present | VolumeAvailability::Unmarking => {
                Some(format!("volume {name} is not on the node of the other volumes"))
            }
            VolumeAvailability::NodeDown => Some(format!("volume {name} is on node {host}, which is down")),
            _ => Some(format!("the current copy of volume {name}, last seen on node {host}, is missing")),
        }
    };
    let problem = volumes.iter().find_map(problem_of);
    let slot_name = match slot.saturating_sub(u64::from(service.spec.mode.is_job())) {
        0 => format!("{}.{node}", service.spec.name),
        number => format!("{}.{number}", service.spec.name),
    };
    Some(SlotVolumesToBackUp { slot_name, node, volumes, problem })
}

/// A request to a node to set or clear the stale flag on one of its volumes. A volume is stale when services use
/// another node's copy of it instead.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MarkVolumeStaleRequest {
    pub node: NodeId,
    pub volume: String,
    /// The volume's creation time, which distinguishes it from other volumes of the same name.
    pub created: Timestamp,
    /// The time since which the volume is stale. An unset timestamp means that it is no longer stale.
    pub stale_since: Timestamp,
}

/// Lists the volumes that reachable nodes must mark or unmark as stale (replaced by another copy) to agree with the
/// swarm's volume records.
pub fn pending_volume_stale_flag_updates(store: &Store) -> Vec<MarkVolumeStaleRequest> {
    let mut marks = Vec::new();
    for node in store.nodes().filter(|node| node.status.state == NodeState::Ready) {
        for (name, copy) in node.copies.iter().filter(|(name, _)| node_has_volume(node, name)) {
            let wanted = match find_volume_record_on_node(store, node, name)
                .filter(|record| node_has_current_copy(record, node))
            {
                Some(record) => {
                    (volume_availability(store, record) == VolumeAvailability::Unmarking).then_some(Timestamp::NEVER)
                }
                None if copy.stale_since.is_set() => None,
                None => {
                    let replacement =
                        store.volumes_by_name(name).find(|record| record.superseded.contains(&copy.created));
                    replacement.map(|record| record.chosen_at)
                }
            };
            marks.extend(wanted.map(|stale_since| MarkVolumeStaleRequest {
                node: node.id.clone(),
                volume: name.clone(),
                created: copy.created,
                stale_since,
            }));
        }
    }
    marks
}
