//! Creates and removes standbys, and chooses their nodes.

use super::volume_moves::MoveTargetRequirements;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::node_suitability::{NodeLoads, node_display_name};
use crate::standbys::{
    find_active_move, find_standby_of_record, is_primary_lost, must_be_kept_aside, service_policy, standby_policy,
    standby_records, wants_standby,
};
use crate::store::Store;
use crate::store_command::{ObjectKey, ObjectKind};
use crate::volumes::{VolumeAvailability, volume_availability, volumes_that_must_move_together};
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::standby::{LeaseState, Standby};
use skep_model::volume::Volume;
use skep_model::volume_mirror::VolumeCopies;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a standby's node may be down before another node takes over. A reboot should not cause a full copy.
const NODE_DOWN_MAX: Duration = Duration::from_secs(120);
/// How long a standby is kept after its service has gone, for the case that the stack is deployed again.
const UNWANTED_KEPT: Duration = Duration::from_secs(60);
/// Maximum number of nodes whose rejection reasons are listed in one message.
const REFUSALS_NAMED_MAX: usize = 3;

/// Examines all standbys, because a change to any node can give one a place.
pub(crate) fn reconcile_standbys(draft: &mut DraftPlan<'_>) {
    if draft.store.volumes().next().is_some() {
        create_missing_standbys(draft);
    }
    for standby in draft.store.standbys().cloned().collect::<Vec<_>>() {
        match reconciled(draft, Standby::clone(&standby)) {
            Some(standby) => draft.put_standby(standby),
            None => draft.remove_object(ObjectKey::new(ObjectKind::Standby, standby.id.as_str())),
        }
    }
}

fn create_missing_standbys(draft: &mut DraftPlan<'_>) {
    let asking = draft.store.services().filter(|service| service_policy(service).is_some());
    let names: BTreeSet<&String> = asking.map(|service| &service.spec.name).collect();
    if names.is_empty() {
        return;
    }
    let records = draft.store.volumes().filter(|record| record.users.keys().any(|user| names.contains(user)));
    for record in records.cloned().collect::<Vec<_>>() {
        let store = &draft.store;
        if find_standby_of_record(store, &record).is_some() {
            continue;
        }
        let Some(volumes) = wanted_group(store, &record) else { continue };
        // That standby grows to include this volume.
        let overlaps = |other: &Arc<Standby>| {
            other.primary == record.node && volumes.iter().any(|(name, copy)| other.volumes.get(name) == Some(copy))
        };
        if !store.standbys().any(overlaps) {
            let id = draft.generate_id().into();
            draft.put_standby(Standby { id, primary: record.node.clone(), volumes, epoch: 1, ..Standby::default() });
        }
    }
}

/// If a service asks for a standby of this volume, returns all volumes that must be in the same snapshot.
fn wanted_group(store: &Store, record: &Volume) -> Option<VolumeCopies> {
    let is_present =
        |record: &Volume| record.copy.is_set() && volume_availability(store, record) == VolumeAvailability::Present;
    if !is_present(record) || !wants_standby(store, record) {
        return None;
    }
    let node = store.node(record.node.as_str())?;
    let names = volumes_that_must_move_together(store, node, BTreeSet::from([record.name.clone()]));
    let records = store.volumes_of_node(node.id.as_str()).filter(|other| names.contains(&other.name));
    Some(records.filter(|other| is_present(other)).map(|other| (other.name.clone(), other.copy)).collect())
}

/// Returns the standby as it should be, or `None` if it should be removed.
fn reconciled(draft: &mut DraftPlan<'_>, mut standby: Standby) -> Option<Standby> {
    let store = &draft.store;
    let records = standby_records(store, &standby);
    if records.is_empty() {
        return must_be_kept_aside(store, &standby).then_some(standby);
    }
    relink_rejoined_node(store, &mut standby);
    if standby.unwanted_since.is_set() && is_only_reachable_copy(store, &standby) {
        standby.unwanted_since = Timestamp::NEVER;
    }
    // The standby may now be the only copy, so it stays as it is even if its service is removed.
    if standby.failover.is_some() || is_primary_lost(store, &standby) || find_active_move(store, &standby).is_some() {
        return Some(standby);
    }
    // If two groups have become one, the standby with the lower id takes it.
    let is_taken = |volumes: &VolumeCopies| {
        let mut earlier = store.standbys().filter(|other| other.id < standby.id && other.primary == standby.primary);
        earlier.any(|other| other.volumes == *volumes && !other.unwanted_since.is_set())
    };
    let wanted = records.into_iter().find_map(|record| wanted_group(store, record));
    let Some(volumes) = wanted.filter(|volumes| !is_taken(volumes)) else { return retired(draft, standby) };
    standby.unwanted_since = Timestamp::NEVER;
    if volumes != standby.volumes {
        if volumes.iter().any(|(name, copy)| standby.volumes.get(name) != Some(copy)) {
            standby.snapshot = None;
        }
        standby.volumes = volumes;
        standby.begin_epoch();
    }
    let node = choose_node(draft, &standby);
    if node != standby.node {
        standby.node = node;
        standby.snapshot = None;
        standby.errors.clear();
        standby.begin_epoch();
    }
    let is_automatic = standby_policy(&draft.store, &standby).is_some_and(|policy| policy.automatic_max_age.is_some());
    let needs_lease = is_automatic && !standby.node.is_empty();
    set_lease_wanted(&mut standby, needs_lease);
    Some(standby)
}

/// Whether the volumes' node is lost, and no other standby has taken them over. A service can be removed after that node
/// has failed and before it is marked down, and its standby must then stay usable.
fn is_only_reachable_copy(store: &Store, standby: &Standby) -> bool {
    let has_taken_over = |other: &Arc<Standby>| {
        other.primary == standby.primary
            && !other.unwanted_since.is_set()
            && standby.volumes.iter().any(|(name, copy)| other.volumes.get(name) == Some(copy))
    };
    store.node(standby.primary.as_str()).is_none_or(|node| node.status.state == NodeState::Down)
        && is_primary_lost(store, standby)
        && !store.standbys().any(has_taken_over)
}

/// If the standby's machine has joined again under a new id, as after a restore of the swarm, points to that id.
fn relink_rejoined_node(store: &Store, standby: &mut Standby) {
    if standby.node.is_empty() || store.node(standby.node.as_str()).is_some() {
        return;
    }
    let has_mirror = |node: &&Arc<Node>| node.id != standby.primary && node.mirrors.contains(standby.id.as_str());
    if let Some(node) = store.nodes().find(has_mirror) {
        standby.node = node.id.clone();
        standby.begin_epoch();
    }
}

/// Releases the lease of a standby that no service asks for, and removes the standby after a delay.
fn retired(draft: &mut DraftPlan<'_>, mut standby: Standby) -> Option<Standby> {
    if !standby.unwanted_since.is_set() {
        standby.unwanted_since = draft.now;
    }
    set_lease_wanted(&mut standby, false);
    let remove_at = standby.unwanted_since.saturating_add(UNWANTED_KEPT);
    if draft.now < remove_at {
        draft.schedule_replan(remove_at);
        return Some(standby);
    }
    // A node kills the tasks of an enforced lease whose standby is gone.
    (standby.lease != LeaseState::Absent).then_some(standby)
}

fn set_lease_wanted(standby: &mut Standby, is_wanted: bool) {
    standby.lease = match (is_wanted, standby.lease) {
        (true, LeaseState::Absent | LeaseState::Releasing) => LeaseState::Requested,
        (false, LeaseState::Requested | LeaseState::Enforced) => LeaseState::Releasing,
        _ => return,
    };
    standby.begin_epoch();
}

/// Returns the node that should keep the standby. An unsuitable node keeps it until there is a better one, because an
/// old copy is better than none.
fn choose_node(draft: &mut DraftPlan<'_>, standby: &Standby) -> NodeId {
    let present = draft.store.node(standby.node.as_str()).cloned();
    if let Some(node) = &present {
        let replace_at = node.status.since.saturating_add(NODE_DOWN_MAX);
        if node.status.state == NodeState::Down && draft.now < replace_at {
            draft.schedule_replan(replace_at);
            return node.id.clone();
        }
        if present_node_problem(&draft.store, standby, node).is_none() {
            return node.id.clone();
        }
    }
    find_new_node(&draft.store, standby).ok().or_else(|| present.map(|node| node.id.clone())).unwrap_or_default()
}

/// Explains why a standby has no node, or why its node is unsuitable.
pub fn standby_node_problem(store: &Store, standby: &Standby) -> Option<String> {
    match store.node(standby.node.as_str()) {
        Some(node) => present_node_problem(store, standby, node),
        None if standby.node.is_empty() => {
            find_new_node(store, standby).err().map(|reason| format!("no node can keep it: {reason}"))
        }
        None => Some("its node is not in the swarm".into()),
    }
}

fn present_node_problem(store: &Store, standby: &Standby, node: &Node) -> Option<String> {
    let host = node_display_name(node);
    match (node.status.state, node.spec.availability) {
        (NodeState::Down, _) => Some(format!("node {host} is down")),
        (_, Availability::Drain) => Some(format!("node {host} is drained")),
        (NodeState::Ready, Availability::Active) if !node.description.shutting_down => {
            let names = standby.volumes.keys().cloned().collect();
            let needs = MoveTargetRequirements::for_volumes(store, store.node(standby.primary.as_str())?, &names, None);
            // The loads matter only for a new node.
            needs.standby_rejection_reason(store, &NodeLoads(Vec::new()), node, false)
        }
        _ => None,
    }
}

/// Chooses the suitable node with the fewest standbys, then with the fewest tasks. The error says why there is none.
fn find_new_node(store: &Store, standby: &Standby) -> Result<NodeId, String> {
    let primary = store.node(standby.primary.as_str()).ok_or("the volumes' node is not in the swarm")?;
    let names = standby.volumes.keys().cloned().collect();
    let needs = MoveTargetRequirements::for_volumes(store, primary, &names, None);
    let loads = NodeLoads::from_store(store);
    let mut suitable = Vec::new();
    let mut refusals = Vec::new();
    for node in store.nodes().filter(|node| node.id != standby.primary && node.id != standby.node) {
        // Two standbys of the same name could not both be promoted.
        let competes = |other: &Arc<Standby>| {
            other.node == node.id
                && !other.unwanted_since.is_set()
                && other.volumes.keys().any(|name| names.contains(name))
        };
        let host = node_display_name(node);
        match needs.standby_rejection_reason(store, &loads, node, true) {
            _ if node.status.state == NodeState::Down => refusals.push(format!("node {host} is down")),
            Some(reason) => refusals.push(reason),
            None if store.standbys().any(competes) => {
                refusals.push(format!("node {host} has the standby of another volume of that name"));
            }
            None => suitable.push(node),
        }
    }
    let load = |node: &&Arc<Node>| {
        let standbys = store.standbys().filter(|other| other.node == node.id).count();
        (standbys, loads.index_of_node(node.id.as_str()).map_or(0, |at| loads.0[at].active))
    };
    refusals.truncate(REFUSALS_NAMED_MAX);
    match suitable.into_iter().min_by_key(load) {
        Some(node) => Ok(node.id.clone()),
        None if refusals.is_empty() => Err("there is no other node".into()),
        None => Err(refusals.join("; ")),
    }
}
