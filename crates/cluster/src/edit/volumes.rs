//! Store writes for volumes: recording what nodes report, moving a volume between nodes, and letting a user choose
//! which node's copy of a volume services use.

use super::{invalid, not_found, precondition_error};
use crate::command::{Key, Kind, Object, Write};
use crate::ids::IdSource;
use crate::levels;
use crate::plan::move_refusal;
use crate::store::Store;
use crate::volumes::{
    CopyPresence, apply_node_report, choose_copy, copy_presence, find_record_on, find_volume_move, has_incoming_move,
    has_volume_affinity, is_current, is_stale, live_users, node_has_volume, task_volumes_on, volumes_used_together,
};
use skep_model::id::{NodeId, VolumeId};
use skep_model::inventory::Inventory;
use skep_model::level::Level;
use skep_model::node::{Node, NodeState};
use skep_model::volume::{MovePhase, Volume, VolumeMove, VolumeState};
use skep_model::volume_mounts::SlotMounts;
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of volumes stored per node.
const VOLUMES_MAX: usize = 10_000;

fn find_node(store: &Store, id: &NodeId) -> Result<Node> {
    store.node(id.as_str()).map(|node| Node::clone(node)).ok_or_else(|| not_found("node", id.as_str()))
}

fn put(node: Node) -> Write {
    Write::put(Object::Node(Arc::new(node)))
}

fn put_record(record: Volume) -> Write {
    Write::put(Object::Volume(Arc::new(record)))
}

fn remove_record(record: &Volume) -> Write {
    Write::Remove { key: Key::new(Kind::Volume, record.id.as_str()), expected: record.meta.version }
}

/// Stores a node's report of its volumes. A volume move away from the node is complete, and is deleted, once the report
/// lists none of its volumes.
///
/// The same command also updates the swarm's volume records in two cases that cannot wait for a planner. A volume that
/// a task has just created is recorded, because it must be known before the task starts. A volume that a user has
/// removed is forgotten, so that the next service created does not expect it.
///
/// # Errors
/// The node is not in the swarm.
pub fn node_volumes(store: &Store, id: &NodeId, report: &Inventory) -> Result<Vec<Write>> {
    let before = store.node(id.as_str()).ok_or_else(|| not_found("node", id.as_str()))?;
    let mut node = Node::clone(before);
    node.volumes = report.volumes.iter().take(VOLUMES_MAX).cloned().collect();
    node.copies =
        node.volumes.iter().filter_map(|name| Some((name.clone(), report.copies.get(name)?.clone()))).collect();
    node.volume_space_bytes = report.volume_space_bytes;
    if node == **before {
        return Ok(Vec::new());
    }
    node.moves.retain(|moving| !moving.volumes.is_disjoint(&report.volumes));
    let mut writes = Vec::new();
    for record in store.volumes_of_node(id.as_str()) {
        let was_removed = is_current(record, before) && !is_current(record, &node);
        if was_removed && !is_named_by_a_service(store, record) {
            writes.push(remove_record(record));
        } else if record.state == VolumeState::Reserved && is_current(record, &node) {
            let mut created = Volume::clone(record);
            apply_node_report(&mut created, &node);
            writes.push(put_record(created));
        }
    }
    writes.push(put(node));
    Ok(writes)
}

/// Whether any service uses the volume that `record` describes. A service that has not run yet counts if it would use
/// the volume, although the record does not list it.
fn is_named_by_a_service(store: &Store, record: &Volume) -> bool {
    let is_only_one = store.volumes_named(&record.name).count() == 1;
    let mut services = store.services().filter(|service| !service.pending_delete && has_volume_affinity(service));
    live_users(store, record).next().is_some()
        || (is_only_one && services.any(|service| SlotMounts::of_service(service, 1).names().contains(&record.name)))
}

/// Starts moving a volume, together with the volumes that are used with it.
///
/// # Errors
/// The volume is not on `from`, is already moving, or cannot be used on `to`.
pub fn move_volume(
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
        return Err(invalid(format!("volume {volume} is on node {} already", node.description.hostname)));
    }
    // On the new node the copy would lose its stale mark and could be mistaken for current data.
    if is_stale(store, &node, volume) {
        let host = &node.description.hostname;
        return Err(precondition_error(format!(
            "cannot move volume {volume}: the copy on node {host} is stale: back it up or remove it, or make it \
             current with skep volume use {volume} {host}"
        )));
    }
    let volumes = volumes_used_together(store, &node, BTreeSet::from([volume.to_owned()]));
    node.moves.retain(|moving| moving.phase != MovePhase::Failed || moving.volumes.is_disjoint(&volumes));
    let is_moving = find_volume_move(&node, &volumes).map(|_| "it is being moved already".to_owned());
    if let Some(reason) = is_moving.or_else(|| move_refusal(store, &node, &target, &volumes)) {
        return Err(precondition_error(format!("cannot move volume {volume}: {reason}")));
    }
    let moving =
        VolumeMove { id: ids.swarm_id(), volumes, to: to.clone(), phase: MovePhase::Copying, ..VolumeMove::default() };
    node.moves.push(moving.clone());
    Ok((moving, vec![put(node)]))
}

fn no_volume_copy_error(node: &Node, volume: &str) -> Error {
    Error::not_found(format!("node {} has no volume {volume} on its disk", node.description.hostname))
}

/// Advances a volume move to the phase `next`, or deletes the move if `next` is `None`. `seen` is the move as the
/// caller last read it. Entering [`MovePhase::Removing`] also switches services to the copies on the target node, in
/// the same command.
///
/// # Errors
/// The move is gone or in another phase by now.
pub fn advance_move(
    store: &Store,
    from: &NodeId,
    seen: &VolumeMove,
    (next, error): (Option<MovePhase>, &str),
    now: Timestamp,
) -> Result<Vec<Write>> {
    let mut node = find_node(store, from)?;
    let at = node.moves.iter().position(|moving| (&moving.id, moving.phase) == (&seen.id, seen.phase));
    let at = at.ok_or_else(|| Error::conflict("the move has advanced in the meantime"))?;
    let mut writes = Vec::new();
    let outcome = match next {
        Some(MovePhase::Removing) => match switch_to_target(store, &node, seen, now) {
            Ok(switched) => {
                writes = switched;
                Some((MovePhase::Removing, String::new()))
            }
            Err(reason) => Some((MovePhase::Failed, reason)),
        },
        next => next.map(|phase| (phase, error.to_owned())),
    };
    match outcome {
        Some((phase, error)) => (node.moves[at].phase, node.moves[at].error) = (phase, error),
        None => _ = node.moves.remove(at),
    }
    writes.push(put(node));
    Ok(writes)
}

/// Returns the writes that switch services to the volume copies on a move's target node, or the reason why they must
/// keep using the old copies.
fn switch_to_target(
    store: &Store,
    from: &Node,
    moving: &VolumeMove,
    now: Timestamp,
) -> std::result::Result<Vec<Write>, String> {
    let target = store.node(moving.to.as_str()).filter(|target| moving.volumes.is_subset(&target.volumes));
    let target = target.ok_or("the new copy is gone")?;
    let mut tasks = store.tasks_of_node(from.id.as_str()).filter(|task| !task.status.state.is_terminal());
    if let Some(task) = tasks.find(|task| !task_volumes_on(task, from).is_disjoint(&moving.volumes)) {
        return Err(format!("task {} started while the rest was being copied", task.slot_name()));
    }
    let mut writes = Vec::new();
    let records = store.volumes_of_node(from.id.as_str()).filter(|record| is_current(record, from));
    for record in records.filter(|record| moving.volumes.contains(&record.name)) {
        let mut moved = Volume::clone(record);
        choose_copy(&mut moved, target, now);
        moved.size_bytes = moved.size_bytes.or(record.size_bytes);
        writes.push(put_record(moved));
    }
    Ok(writes)
}

/// Makes services use the copy of `volume` that is on `node`. If several volumes have that name, `from` selects one by
/// the host name or id of the node whose copy is used now.
///
/// # Errors
/// The node has no such copy, a task is using the current copy, or the volume name is ambiguous.
pub fn use_copy(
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
    if has_incoming_move(store, &node, &BTreeSet::from([volume.to_owned()])) {
        return Err(precondition_error(format!(
            "volume {volume} is being moved to node {host}: wait for the end of the move"
        )));
    }
    let here = find_record_on(store, &node, volume).filter(|record| record.is_binding);
    let chosen = match here {
        Some(record) if from.is_none() => Some(record),
        _ => find_record(store, volume, from)?,
    };
    if let Some(other) = here.filter(|here| chosen.is_some_and(|chosen| chosen.id != here.id)) {
        let user = &other.last_user;
        return Err(precondition_error(format!("volume {volume} on node {host} belongs to {user}: use another node")));
    }
    let mut record = match chosen.or_else(|| find_record_on(store, &node, volume)) {
        Some(record)
            if record.is_binding
                && is_current(record, &node)
                && copy_presence(store, record) != CopyPresence::Superseded =>
        {
            return Ok(Vec::new());
        }
        Some(record) => {
            check_not_in_use(store, record)?;
            Volume::clone(record)
        }
        None if levels::of_swarm(store) < Level::INVENTORIES => return Err(no_volume_copy_error(&node, volume)),
        None => Volume { id: ids.swarm_id().into(), name: volume.to_owned(), idle_since: now, ..Volume::default() },
    };
    choose_copy(&mut record, &node, now);
    record.is_binding = true;
    record.backups_since = now;
    let unbound = find_record_on(store, &node, volume).filter(|other| other.id != record.id);
    Ok(unbound.map(|other| remove_record(other)).into_iter().chain([put_record(record)]).collect())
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
    let record = find_record(store, volume, from)?.ok_or_else(|| {
        Error::not_found(format!("no service has used a volume {volume}: skep volume ls --swarm lists the volumes"))
    })?;
    if record.state == VolumeState::Reserved {
        return Ok(Vec::new());
    }
    check_not_in_use(store, record)?;
    let mut superseded = record.superseded.clone();
    superseded.push(record.copy);
    let is_current_on = |node: &Node| find_record_on(store, node, volume).is_some_and(|other| is_current(other, node));
    let others = store.nodes().filter(|node| !is_current_on(node)).filter_map(|node| node.copies.get(volume));
    superseded.extend(others.map(|copy| copy.created));
    let has_copies = store.nodes().any(|node| node.volumes.contains(volume));
    // Without a record, the next service to use that name would adopt a leftover copy.
    let replacement = (has_copies || is_named_by_a_service(store, record)).then(|| Volume {
        id: ids.swarm_id().into(),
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
    Ok([remove_record(record)].into_iter().chain(replacement.map(put_record)).collect())
}

/// Finds the swarm's record of the volume with this name. If several records have the name, picks the one on the node
/// `from`, or else the only one whose data is lost.
fn find_record<'a>(store: &'a Store, volume: &str, from: Option<&str>) -> Result<Option<&'a Arc<Volume>>> {
    let mut records: Vec<&Arc<Volume>> = store.volumes_named(volume).filter(|record| record.is_binding).collect();
    let hosts: Vec<&str> =
        records.iter().map(|record| record.hostname.as_str()).filter(|host| !host.is_empty()).collect();
    let hosts = hosts.join(", ");
    let is_lost = |record: &&Arc<Volume>| {
        !matches!(copy_presence(store, record), CopyPresence::Present | CopyPresence::NotCreated)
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
        _ => Err(invalid(format!("the nodes {hosts} each have a volume {volume} of their own: name one with --from"))),
    }
}

fn check_not_in_use(store: &Store, record: &Volume) -> Result<()> {
    let Some(node) = store.node(record.node.as_str()).filter(|node| node.status.state != NodeState::Down) else {
        return Ok(());
    };
    let volume = &record.name;
    let host = &node.description.hostname;
    if find_volume_move(node, &BTreeSet::from([volume.clone()])).is_some_and(|moving| moving.phase != MovePhase::Failed)
    {
        return Err(precondition_error(format!("volume {volume} is being moved: wait for the end of the move")));
    }
    let mut tasks = store.tasks_of_node(node.id.as_str()).filter(|task| !task.status.state.is_terminal());
    match tasks.find(|task| is_current(record, node) && task_volumes_on(task, node).contains(volume)) {
        None => Ok(()),
        Some(task) => Err(precondition_error(format!(
            "task {} uses the current copy of volume {volume} on node {host}: first run skep service stop {}",
            task.slot_name(),
            task.service_name
        ))),
    }
}

/// Records the time of a backup of these volumes, skipping those that no longer exist.
pub fn note_backup(store: &Store, volumes: &[VolumeId], at: Timestamp) -> Vec<Write> {
    let records = volumes.iter().filter_map(|id| store.volume(id.as_str())).filter(|record| record.backed_up_at < at);
    records.map(|record| put_record(Volume { backed_up_at: at, ..Volume::clone(record) })).collect()
}
