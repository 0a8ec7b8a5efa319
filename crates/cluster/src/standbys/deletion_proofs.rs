//! Decides whether skep may delete a copy of volumes that no service uses: a mirror, or what a move leaves behind.
//!
//! The store can be older than the nodes' disks, as after a restore of the swarm, and it learns of a lost node late. So
//! a copy is never deleted because the store does not mention it, but only at a user's request, or if a node confirms a
//! newer one.

use super::{failover_copy, is_copying, is_primary_lost, is_replaced};
use crate::store::Store;
use crate::volumes::disk_restore::possible_successors;
use crate::volumes::{node_has_current_copy, pending_volume_stale_flag_updates};
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::standby::Standby;
use skep_model::volume::{VolumeMove, VolumeMovePhase};
use skep_model::volume_mirror::{MirrorStatus, NewerCopy, VolumeCopies};

/// What happens to a mirror that [`unused_mirrors`] lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MirrorFate {
    /// It is deleted, for this reason.
    Delete(&'static str),
    /// It is deleted if the nodes confirm all these copies, and kept aside if one denies its copy.
    DeleteOnceConfirmed(Vec<NewerCopy>),
    /// It is the best copy of its standby: see [`Standby::adopt_copy`].
    Adopt,
    /// It becomes ordinary volumes, named `NAME-standby-TIME`.
    KeepAside,
    /// It stays as it is for now.
    Wait,
}

/// Lists the mirrors and leases that connected nodes keep although no standby or move needs them there. Their leases
/// are removed, and [`decide_mirror_fate`] says what happens to their files.
pub fn unused_mirrors(store: &Store) -> Vec<(NodeId, String)> {
    let mut unused = Vec::new();
    for node in store.nodes().filter(|node| node.status.state == NodeState::Ready) {
        let ids = node.mirrors.iter().filter(|id| !is_mirror_used(store, &node.id, id));
        unused.extend(ids.map(|id| (node.id.clone(), id.clone())));
    }
    if !unused.is_empty() {
        // Until a superseded copy is marked as stale, only its expired lease keeps a late task from starting on it.
        let marks = pending_volume_stale_flag_updates(store);
        unused.retain(|(node, _)| marks.iter().all(|mark| mark.node != *node));
    }
    unused
}

fn is_mirror_used(store: &Store, node: &NodeId, id: &str) -> bool {
    if let Some(standby) = store.standby(id).filter(|standby| !is_replaced(store, standby)) {
        let has_previous = standby.previous.as_ref().is_some_and(|previous| previous.node == *node);
        return standby.primary == *node || standby.node == *node || has_previous;
    }
    store.nodes().flat_map(|source| &source.moves).any(|moving| moving.id == id && is_copying(moving))
}

/// Decides what happens to the mirror `id`, which `node` has described with `status`.
pub fn decide_mirror_fate(store: &Store, node: &NodeId, id: &str, status: &MirrorStatus) -> MirrorFate {
    if is_mirror_used(store, node, id) {
        return MirrorFate::Wait;
    }
    let standby = store.standby(id);
    let volumes = match (&status.content, standby) {
        _ if !status.taken_at.is_set() => return MirrorFate::Delete("it has no complete copy"),
        (Some(content), _) if content.is_promoted => return MirrorFate::Delete("it has been made into volumes"),
        (Some(content), _) if !content.is_complete => return MirrorFate::Delete("it has no complete copy"),
        (Some(content), _) => &content.volumes,
        // A node of version 0.4 does not describe its mirrors.
        (None, _) if !status.promotion.is_empty() => return MirrorFate::Delete("it has been made into volumes"),
        (None, Some(standby)) => &standby.volumes,
        (None, None) => return MirrorFate::Wait,
    };
    match standby {
        Some(standby) if is_discarded(store, standby, volumes) => {
            return MirrorFate::Delete("its service and its volumes were removed");
        }
        Some(standby) if !is_replaced(store, standby) => {
            if let Some(fate) = decide_for_existing_standby(store, standby, volumes, status) {
                return fate;
            }
        }
        _ => {}
    }
    let newer = volumes.iter().map(|(name, created)| find_newer_copy(store, name, *created, status.taken_at));
    match newer.collect::<Option<Vec<_>>>() {
        None => MirrorFate::KeepAside,
        Some(copies) if copies.iter().any(|copy| awaits_choice(store, copy)) => MirrorFate::Wait,
        Some(copies) if copies.iter().any(|copy| awaits_first_standby(store, copy, node)) => MirrorFate::Wait,
        Some(copies) => MirrorFate::DeleteOnceConfirmed(copies),
    }
}

/// Whether a user has first given up the standby, and then removed its volumes.
fn is_discarded(store: &Store, standby: &Standby, volumes: &VolumeCopies) -> bool {
    let has_removed_all = |primary: &Node| {
        primary.status.state == NodeState::Ready && volumes.keys().all(|name| !primary.volumes.contains(name))
    };
    standby.unwanted_since.is_set()
        && is_replaced(store, standby)
        && standby.volumes == *volumes
        && store.node(standby.primary.as_str()).is_some_and(|primary| has_removed_all(primary))
}

/// Decides about a copy that the standby has on a node which its record does not name. That node was away for long, or
/// has joined again under a new id. Returns `None` if the standby does not need the copy.
fn decide_for_existing_standby(
    store: &Store,
    standby: &Standby,
    volumes: &VolumeCopies,
    status: &MirrorStatus,
) -> Option<MirrorFate> {
    let usable = failover_copy(store, standby).filter(|(node, _)| node.status.state != NodeState::Down);
    let usable_at = usable.map_or(Timestamp::NEVER, |(_, snapshot)| snapshot.taken_at);
    let has_all = standby.volumes.iter().all(|(name, created)| volumes.get(name) == Some(created));
    let can_take_over = has_all && status.promotion.is_empty();
    if can_take_over && status.taken_at > usable_at {
        return Some(MirrorFate::Adopt);
    }
    (can_take_over && (status.taken_at == usable_at || is_primary_lost(store, standby))).then_some(MirrorFate::Wait)
}

/// Finds the volume that has all that a mirror's round of the copy `created` has: that copy itself, or the one that
/// moves have made of it.
fn find_newer_copy(store: &Store, name: &str, created: Timestamp, taken_at: Timestamp) -> Option<NewerCopy> {
    let mut records = store.volumes_by_name(name);
    let moved = records.find(|record| record.moved.last() == Some(&record.copy) && record.moved.contains(&created));
    let newest = moved.map_or(created, |record| record.copy);
    let mut nodes = store.nodes().filter(|node| node.status.state != NodeState::Down);
    let node = nodes.find(|node| node.copies.get(name).is_some_and(|copy| copy.created == newest))?;
    let sent_since = if newest == created { taken_at } else { Timestamp::NEVER };
    Some(NewerCopy { node: node.id.clone(), name: name.to_owned(), created: newest, sent_since })
}

/// Whether services may yet switch to `copy`, which the restored store does not know. It has no standby until then.
fn awaits_choice(store: &Store, copy: &NewerCopy) -> bool {
    store.volumes_by_name(&copy.name).any(|record| {
        let mut successors = possible_successors(store, record).into_iter();
        successors.any(|(node, successor)| node.id == copy.node && successor.created == copy.created)
    })
}

/// Whether the first copy of a standby of `copy` is under way. If that fails on `node`, it may need the space.
fn awaits_first_standby(store: &Store, copy: &NewerCopy, node: &NodeId) -> bool {
    let mut standbys = store.standbys().filter(|standby| standby.primary == copy.node);
    let standby = standbys.find(|standby| standby.volumes.get(&copy.name) == Some(&copy.created));
    standby.is_some_and(|standby| {
        let is_stuck_here = standby.node == *node && !standby.errors.is_empty();
        standby.snapshot.is_none() && !standby.node.is_empty() && !standby.unwanted_since.is_set() && !is_stuck_here
    })
}

/// Finds the copy of `volume` that stays after a move from the node `from` has ended: the new one after a success, and
/// the old one after a failure. The other copy may be deleted once this one is confirmed, and stays otherwise.
pub fn find_copy_kept_by_move(store: &Store, from: &NodeId, moving: &VolumeMove, volume: &str) -> Option<NewerCopy> {
    let (kept_on, other) = match moving.phase {
        VolumeMovePhase::Removing => (&moving.to, from),
        VolumeMovePhase::Failed => (from, &moving.to),
        VolumeMovePhase::Copying | VolumeMovePhase::Stopping => return None,
    };
    let node = store.node(kept_on.as_str()).filter(|node| node.status.state != NodeState::Down)?;
    let reported = node.copies.get(volume);
    // A user may have made the other copy the current one meanwhile.
    let other = store.node(other.as_str())?;
    let is_other_current =
        store.volumes_by_node_and_name(other.id.as_str(), volume).any(|record| node_has_current_copy(record, other));
    let is_recreated = is_recreated_since_move(store, moving, (node, other), volume);
    let is_stale = reported.is_some_and(|copy| copy.stale_since.is_set());
    (node.volumes.contains(volume) && !is_other_current && !is_recreated && !is_stale).then(|| NewerCopy {
        node: kept_on.clone(),
        name: volume.to_owned(),
        created: reported.map_or(Timestamp::NEVER, |copy| copy.created),
        sent_since: Timestamp::NEVER,
    })
}

/// Whether the copy of `volume` on `kept_on` was removed and made again, so that it has the name but not the data.
fn is_recreated_since_move(store: &Store, moving: &VolumeMove, (kept_on, other): (&Node, &Node), volume: &str) -> bool {
    let created_on = |node: &Node| node.copies.get(volume).map(|copy| copy.created);
    let records = || store.volumes_by_node_and_name(kept_on.id.as_str(), volume);
    let has_other_data = match moving.phase {
        VolumeMovePhase::Failed => {
            moving.source_copies.get(volume).is_some_and(|moved| created_on(kept_on) != Some(*moved))
        }
        _ => created_on(other).is_some_and(|old| records().any(|record| record.superseded.last() != Some(&old))),
    };
    has_other_data || records().any(|record| !node_has_current_copy(record, kept_on))
}
