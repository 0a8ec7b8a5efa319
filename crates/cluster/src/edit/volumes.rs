//! Store writes for volumes: recording what nodes report, moving a volume between nodes, and letting a user choose
//! which node's copy of a volume services use.

use super::{invalid_argument_error, not_found_error, precondition_error};
use crate::id_source::IdSource;
use crate::plan::{move_refusal, reason_to_abandon_move};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use crate::version_compatibility;
use crate::volumes::disk_restore::{explain_doubt, reason_against_move};
use crate::volumes::{
    VolumeAvailability, find_volume_move, find_volume_record_on_node, has_incoming_volume_move, has_volume_affinity,
    identify_copies, is_used_by_service_with_affinity, is_volume_copy_stale, node_has_current_copy, node_has_volume,
    set_current_copy, set_moved_copy, slots_mounting_volume, task_volumes_on_node, update_record_from_node_report,
    volume_availability, volumes_that_must_move_together,
};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::{NodeId, VolumeId};
use skep_model::node::{Node, NodeState};
use skep_model::node_images_and_volumes::NodeImagesAndVolumes;
use skep_model::volume::{Volume, VolumeMove, VolumeMovePhase, VolumeState};
use skep_model::volume_mounts::SlotVolumeMounts;
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of volumes stored per node.
const VOLUMES_MAX: usize = 10_000;

fn find_node(store: &Store, id: &NodeId) -> Result<Node> {
    store.node(id.as_str()).map(|node| Node::clone(node)).ok_or_else(|| not_found_error("node", id.as_str()))
}

fn put_node(node: Node) -> Write {
    Write::put(Object::Node(Arc::new(node)))
}

fn put_volume_record(record: Volume) -> Write {
    Write::put(Object::Volume(Arc::new(record)))
}

fn remove_volume_record(record: &Volume) -> Write {
    Write::Remove { key: ObjectKey::new(ObjectKind::Volume, record.id.as_str()), expected: record.meta.version }
}

/// Stores a node's report of its volumes. If volumes were being moved off the node and the report lists none of them
/// any more, that move is complete and is deleted.
///
/// Also updates the swarm's volume records in two urgent cases. A volume that a task has just created is marked as
/// existing, because that must be known before the task starts. The record of an unused volume that a user has removed
/// is deleted, so that a new service does not wait for that volume.
///
/// # Errors
/// The node is not in the swarm.
pub fn record_node_volumes(store: &Store, id: &NodeId, report: &NodeImagesAndVolumes) -> Result<Vec<Write>> {
    let before = store.node(id.as_str()).ok_or_else(|| not_found_error("node", id.as_str()))?;
    let mut node = Node::clone(before);
    node.volumes = report.volumes.iter().take(VOLUMES_MAX).cloned().collect();
    node.copies =
        node.volumes.iter().filter_map(|name| Some((name.clone(), report.copies.get(name)?.clone()))).collect();
    node.volume_space_bytes = report.volume_space_bytes;
    node.mirrors = report.mirrors.iter().take(VOLUMES_MAX).cloned().collect();
    if node == **before {
        return Ok(Vec::new());
    }
    node.moves.retain(|moving| !moving.volumes.is_disjoint(&report.volumes));
    let mut writes = Vec::new();
    for record in store.volumes_of_node(id.as_str()) {
        let was_removed = node_has_current_copy(record, before) && !node_has_current_copy(record, &node);
        if was_removed && !is_volume_used_by_service(store, record) {
            writes.push(remove_volume_record(record));
        } else if record.state == VolumeState::Reserved && node_has_current_copy(record, &node) {
            let mut created = Volume::clone(record);
            update_record_from_node_report(&mut created, &node);
            writes.push(put_volume_record(created));
        }
    }
    writes.push(put_node(node));
    Ok(writes)
}

/// Whether any service uses the volume that `record` describes. This includes a service that would use the volume but
/// has not run yet, and so is not listed in the record.
fn is_volume_used_by_service(store: &Store, record: &Volume) -> bool {
    let is_only_one = store.volumes_by_name(&record.name).count() == 1;
    let mut services = store.services().filter(|service| !service.pending_delete && has_volume_affinity(service));
    slots_mounting_volume(store, record).next().is_some()
        || (is_only_one
            && services
                .any(|service| SlotVolumeMounts::for_service_slot(service, 1).volume_names().contains(&record.name)))
}

/// Starts moving a volume from the node `from` to the node `to`, together with the other volumes that the same tasks
/// mount.
///
/// # Errors
/// The volume is not on `from`, is already moving, or cannot be used on `to`.
pub fn start_volume_move(
    store: &Store,
    volume: &str,
    from: &NodeId,
    to: &NodeId,
    ids: &mut dyn IdSource,
) -> Result<(VolumeMove, Vec<Write>)> {
    let mut node = find_node(store, from)?;
    let target = find_node(store, to)?;
    if !node_has_volume(&node, volume) {
        return Err(no_volume_copy_error(&node, volume));
    }
    if from == to {
        return Err(invalid_argument_error(format!(
            "volume {volume} is on node {} already",
            node.description.hostname
        )));
    }
    // On the new node the copy would lose its stale mark and could be mistaken for current data.
    if is_volume_copy_stale(store, &node, volume) {
        let host = &node.description.hostname;
        return Err(precondition_error(format!(
            "cannot move volume {volume}: the copy on node {host} is stale: back it up or remove it, or make it \
             current with skep volume use {volume} {host}"
        )));
    }
    let volumes = volumes_that_must_move_together(store, &node, BTreeSet::from([volume.to_owned()]));
    node.moves.retain(|moving| moving.phase != VolumeMovePhase::Failed || moving.volumes.is_disjoint(&volumes));
    let is_moving = find_volume_move(&node, &volumes).map(|_| "it is being moved already".to_owned());
    if let Some(reason) = is_moving.or_else(|| move_refusal(store, &node, &target, &volumes)) {
        return Err(precondition_error(format!("cannot move volume {volume}: {reason}")));
    }
    let moving = VolumeMove {
        id: ids.next_object_id(),
        source_copies: identify_copies(&node, &volumes),
        volumes,
        to: to.clone(),
        phase: VolumeMovePhase::Copying,
        ..VolumeMove::default()
    };
    node.moves.push(moving.clone());
    // The unchanged target makes two moves conflict that count on the same room.
    Ok((moving, vec![put_node(node), put_node(target)]))
}

fn no_volume_copy_error(node: &Node, volume: &str) -> Error {
    Error::not_found(format!("node {} has no volume {volume} on its disk", node.description.hostname))
}

/// Advances a volume move to the phase `next`, or deletes the move if `next` is `None`. `seen` is the move as the
/// caller last read it. Entering [`VolumeMovePhase::Removing`] also switches services to the copies on the target node,
/// in the same command.
///
/// # Errors
/// The move is gone or in another phase by now.
pub fn advance_volume_move(
    store: &Store,
    from: &NodeId,
    seen: &VolumeMove,
    (next, error): (Option<VolumeMovePhase>, &str),
    now: Timestamp,
) -> Result<Vec<Write>> {
    let mut node = find_node(store, from)?;
    let at = node.moves.iter().position(|moving| (&moving.id, moving.phase) == (&seen.id, seen.phase));
    let at = at.ok_or_else(|| Error::conflict("the move has advanced in the meantime"))?;
    let mut writes = Vec::new();
    let stops_or_switches = matches!(next, Some(VolumeMovePhase::Stopping | VolumeMovePhase::Removing));
    if let Some(reason) = stops_or_switches.then(|| reason_to_abandon_move(store, &node, seen)).flatten() {
        (node.moves[at].phase, node.moves[at].error) = (VolumeMovePhase::Failed, reason);
        return Ok(vec![put_node(node)]);
    }
    let outcome = match next {
        Some(VolumeMovePhase::Removing) => match make_moved_volume_copies_current(store, &node, seen, now) {
            Ok(switched) => {
                writes = switched;
                Some((VolumeMovePhase::Removing, String::new()))
            }
            Err(reason) => Some((VolumeMovePhase::Failed, reason)),
        },
        next => next.map(|phase| (phase, error.to_owned())),
    };
    match outcome {
        Some((phase, error)) => (node.moves[at].phase, node.moves[at].error) = (phase, error),
        None => _ = node.moves.remove(at),
    }
    writes.push(put_node(node));
    Ok(writes)
}

/// Returns the writes that switch services to the volume copies on a move's target node, or the reason why they must
/// keep using the old copies.
fn make_moved_volume_copies_current(
    store: &Store,
    from: &Node,
    moving: &VolumeMove,
    now: Timestamp,
) -> std::result::Result<Vec<Write>, String> {
    let target = store.node(moving.to.as_str()).filter(|target| moving.volumes.is_subset(&target.volumes));
    let target = target.ok_or("the new copy is gone")?;
    let mut tasks = store.tasks_of_node(from.id.as_str()).filter(|task| !task.status.state.is_terminal());
    if let Some(task) = tasks.find(|task| !task_volumes_on_node(task, from).is_disjoint(&moving.volumes)) {
        return Err(format!("task {} started while the rest was being copied", task.slot_name()));
    }
    let mut writes = Vec::new();
    let records = store.volumes_of_node(from.id.as_str()).filter(|record| node_has_current_copy(record, from));
    for record in records.filter(|record| moving.volumes.contains(&record.name)) {
        if let Some(reason) = reason_against_move(store, record) {
            return Err(reason);
        }
        let mut moved = Volume::clone(record);
        set_moved_copy(&mut moved, target, now);
        moved.size_bytes = moved.size_bytes.or(record.size_bytes);
        writes.push(put_volume_record(moved));
    }
    Ok(writes)
}

/// Makes services use the copy of `volume` that is on `node`. If several volumes have that name, `from` selects one by
/// the host name or id of the node whose copy is used now.
///
/// # Errors
/// The node has no such copy, a task is using the current copy, or the volume name is ambiguous.
pub fn set_current_volume_copy(
    store: &Store,
    (volume, from): (&str, Option<&str>),
    node: &NodeId,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> Result<Vec<Write>> {
    let node = find_node(store, node)?;
    let host = &node.description.hostname;
    if !node_has_volume(&node, volume) {
        return Err(no_volume_copy_error(&node, volume));
    }
    if has_incoming_volume_move(store, &node, &BTreeSet::from([volume.to_owned()])) {
        return Err(precondition_error(format!(
            "volume {volume} is being moved to node {host}: wait for the end of the move"
        )));
    }
    let here = find_volume_record_on_node(store, &node, volume).filter(|record| record.is_binding);
    // A copy that a removed service or replica left behind may replace the volume that services use now.
    let is_left_behind = |record: &Volume| {
        volume_availability(store, record) == VolumeAvailability::Present
            && !is_used_by_service_with_affinity(store, record)
    };
    let chosen = match here {
        Some(record) if from.is_none() && is_left_behind(record) => find_volume_record_in_use(store, volume)?.or(here),
        Some(record) if from.is_none() => Some(record),
        _ => find_volume_record(store, volume, from)?,
    };
    if let Some(other) = here.filter(|here| !is_left_behind(here) && chosen.is_some_and(|chosen| chosen.id != here.id))
    {
        let user = &other.last_user;
        return Err(precondition_error(format!("volume {volume} on node {host} belongs to {user}: use another node")));
    }
    let mut record = match chosen.or_else(|| find_volume_record_on_node(store, &node, volume)) {
        Some(record)
            if record.is_binding
                && node_has_current_copy(record, &node)
                && volume_availability(store, record) != VolumeAvailability::Superseded =>
        {
            if !is_left_behind(record) {
                return Ok(Vec::new());
            }
            // The next service takes over the copy that was used last, so the chosen copy must count as that one.
            let last_use = store.volumes_by_name(volume).map(|other| other.idle_since).max().unwrap_or_default();
            let idle_since = now.max(Timestamp(last_use.0 + 1));
            return Ok(vec![put_volume_record(Volume { idle_since, ..Volume::clone(record) })]);
        }
        // Confirming a copy that is in doubt changes nothing for the tasks that use it.
        Some(record) if node_has_current_copy(record, &node) && explain_doubt(store, record).is_some() => {
            Volume::clone(record)
        }
        Some(record) => {
            require_volume_unused(store, record)?;
            Volume::clone(record)
        }
        None if version_compatibility::swarm_feature_level(store) < FeatureLevel::INVENTORIES => {
            return Err(no_volume_copy_error(&node, volume));
        }
        None => {
            Volume { id: ids.next_object_id().into(), name: volume.to_owned(), idle_since: now, ..Volume::default() }
        }
    };
    set_current_copy(&mut record, &node, now);
    record.is_binding = true;
    record.backups_since = now;
    let unbound = find_volume_record_on_node(store, &node, volume).filter(|other| other.id != record.id);
    Ok(unbound.map(|other| remove_volume_record(other)).into_iter().chain([put_volume_record(record)]).collect())
}

/// Abandons a volume's data, so that its tasks start with an empty volume. No copy is removed.
///
/// # Errors
/// No service has used the volume, a task is using it, or the name is ambiguous.
pub fn abandon_volume(
    store: &Store,
    (volume, from): (&str, Option<&str>),
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> Result<Vec<Write>> {
    let record = find_volume_record(store, volume, from)?.ok_or_else(|| {
        Error::not_found(format!("no service has used a volume {volume}: skep volume ls --swarm lists the volumes"))
    })?;
    if record.state == VolumeState::Reserved {
        return Ok(Vec::new());
    }
    require_volume_unused(store, record)?;
    let mut superseded = record.superseded.clone();
    superseded.push(record.copy);
    let is_current_on = |node: &Node| {
        find_volume_record_on_node(store, node, volume).is_some_and(|other| node_has_current_copy(other, node))
    };
    let others = store.nodes().filter(|node| !is_current_on(node)).filter_map(|node| node.copies.get(volume));
    superseded.extend(others.map(|copy| copy.created));
    let has_copies = store.nodes().any(|node| node.volumes.contains(volume));
    // Without a record, the next service to use that name would adopt a leftover copy.
    let replacement = (has_copies || is_volume_used_by_service(store, record)).then(|| Volume {
        id: ids.next_object_id().into(),
        name: record.name.clone(),
        state: VolumeState::Reserved,
        chosen_at: now.max(Timestamp(record.chosen_at.0 + 1)),
        superseded,
        users: record.users.clone(),
        is_binding: true,
        last_user: record.last_user.clone(),
        idle_since: record.idle_since,
        backups_since: now,
        ..Volume::default()
    });
    Ok([remove_volume_record(record)].into_iter().chain(replacement.map(put_volume_record)).collect())
}

/// Finds the swarm's record of the volume with this name. If several records have the name, picks the one on the node
/// `from`, or else the only one whose data is lost.
fn find_volume_record<'a>(store: &'a Store, volume: &str, from: Option<&str>) -> Result<Option<&'a Arc<Volume>>> {
    let mut records: Vec<&Arc<Volume>> = store.volumes_by_name(volume).filter(|record| record.is_binding).collect();
    let hosts: Vec<&str> =
        records.iter().map(|record| record.hostname.as_str()).filter(|host| !host.is_empty()).collect();
    let hosts = hosts.join(", ");
    let is_lost = |record: &&Arc<Volume>| {
        !matches!(volume_availability(store, record), VolumeAvailability::Present | VolumeAvailability::NotCreated)
    };
    if let Some(from) = from {
        records.retain(|record| record.hostname == from || record.node.as_str() == from);
        if records.is_empty() {
            return Err(Error::not_found(format!("node {from} does not have the current copy of a volume {volume}")));
        }
    }
    if records.len() > 1 && records.iter().any(is_lost) {
        records.retain(is_lost);
    }
    match records[..] {
        [] => Ok(None),
        [record] => Ok(Some(record)),
        _ => Err(invalid_argument_error(format!(
            "the nodes {hosts} each have a volume {volume} of their own: name one with --from"
        ))),
    }
}

/// Finds the swarm's record of the volume named `volume`. Considers only volumes in use by a service whose tasks must
/// run on the node that has their volumes. Fails if several records match.
fn find_volume_record_in_use<'a>(store: &'a Store, volume: &str) -> Result<Option<&'a Arc<Volume>>> {
    let mut in_use = store.volumes_by_name(volume).filter(|record| is_used_by_service_with_affinity(store, record));
    let first = in_use.next();
    if in_use.next().is_some() {
        return Err(invalid_argument_error(format!(
            "services use a volume {volume} on several nodes: name the node whose copy to replace with --from"
        )));
    }
    Ok(first)
}

fn require_volume_unused(store: &Store, record: &Volume) -> Result<()> {
    let Some(node) = store.node(record.node.as_str()).filter(|node| node.status.state != NodeState::Down) else {
        return Ok(());
    };
    let volume = &record.name;
    let host = &node.description.hostname;
    if find_volume_move(node, &BTreeSet::from([volume.clone()]))
        .is_some_and(|moving| moving.phase != VolumeMovePhase::Failed)
    {
        return Err(precondition_error(format!("volume {volume} is being moved: wait for the end of the move")));
    }
    let mut tasks = store.tasks_of_node(node.id.as_str()).filter(|task| !task.status.state.is_terminal());
    match tasks.find(|task| node_has_current_copy(record, node) && task_volumes_on_node(task, node).contains(volume)) {
        None => Ok(()),
        Some(task) => Err(precondition_error(format!(
            "task {} uses the current copy of volume {volume} on node {host}: first run skep service stop {}",
            task.slot_name(),
            task.service_name
        ))),
    }
}

/// Records a backup of these volumes, skipping those that no longer exist. `node` is the one whose directory has it.
pub fn record_backup(store: &Store, volumes: &[VolumeId], at: Timestamp, node: Option<&NodeId>) -> Vec<Write> {
    let hostname = node.and_then(|node| store.node(node.as_str())).map(|node| &node.description.hostname);
    let backed_up = |record: &Arc<Volume>| Volume {
        backed_up_at: at,
        backup_node: node.cloned().unwrap_or_default(),
        backup_hostname: hostname.cloned().unwrap_or_default(),
        ..Volume::clone(record)
    };
    let records = volumes.iter().filter_map(|id| store.volume(id.as_str())).filter(|record| record.backed_up_at < at);
    records.map(backed_up).map(put_volume_record).collect()
}
