//! Creates and removes standbys.

use super::placement::choose_node;
use crate::plan::draft_plan::DraftPlan;
use crate::standbys::{
    find_active_move, find_standby_of_record, is_primary_lost, service_policy, standby_policy, standby_records,
    wants_standby,
};
use crate::store::Store;
use crate::store_command::{ObjectKey, ObjectKind};
use crate::volumes::{VolumeAvailability, volume_availability, volumes_that_must_move_together};
use skep_model::Timestamp;
use skep_model::node::NodeState;
use skep_model::standby::{LeaseState, Standby};
use skep_model::volume::Volume;
use skep_model::volume_mirror::VolumeCopies;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a standby is kept after its service has gone, for the case that the stack is deployed again.
const UNWANTED_KEPT: Duration = Duration::from_secs(60);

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
        // The record says whether a user gave the standby up, which decides what happens to its copy.
        let has_mirror =
            store.node(standby.node.as_str()).is_some_and(|node| node.mirrors.contains(standby.id.as_str()));
        return has_mirror.then_some(standby);
    }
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
            standby.previous = None;
        }
        standby.volumes = volumes;
        standby.begin_epoch();
    }
    let node = choose_node(draft, &standby);
    if node != standby.node {
        standby.change_node(node);
    }
    standby.rejections.retain(|node, _| draft.store.node(node).is_some());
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
