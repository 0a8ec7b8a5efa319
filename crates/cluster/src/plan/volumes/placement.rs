//! Decides which volumes belong to a slot, and thus on which node its task may run.

use crate::labels::service::STACK_LABEL;
use crate::placement_constraint;
use crate::plan::node_suitability::{format_node_names, node_display_name};
use crate::standbys::find_standby_of_record;
use crate::store::Store;
use crate::volumes::disk_restore::{explain_doubt, find_awaited_worker};
use crate::volumes::{
    VolumeAvailability, allows_concurrent_writers, find_volume_record_on_node, has_incoming_volume_move,
    has_volume_affinity, is_used_by_service_with_affinity, is_volume_copy_stale, is_volume_pair_out_of_sync,
    is_volume_used_by_slot, keeps_replicas_together, node_has_current_copy, node_has_volume, slots_mounting_volume,
    volume_availability,
};
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::Task;
use skep_model::volume::{Volume, VolumeState};
use skep_model::volume_mounts::SlotVolumeMounts;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Where a task's volumes allow it to run.
#[derive(Debug)]
pub(crate) enum VolumePlacement {
    /// The task's volumes do not exist yet, so it can run on any node that is not in `except`. The nodes in `except`
    /// have a volume of the same name that the task must not use.
    Anywhere { except: BTreeSet<NodeId> },
    /// The task must run on this node, which has the volume `name` or is about to create it.
    At { node: Arc<Node>, name: String },
    /// The task's placement constraints exclude the node that has these volumes.
    Excluded { node: Arc<Node>, volumes: BTreeSet<String> },
    /// The task's volumes are split: `volumes` are on `from`, and the others on `to`.
    Split { from: Arc<Node>, volumes: BTreeSet<String>, to: Arc<Node>, may_move: bool },
    /// The task must wait, for the given reason.
    Unavailable(String),
}

pub(crate) fn decide_volume_placement(store: &Store, service: &Service, task: &Task) -> VolumePlacement {
    let records = volume_records_of_slot(store, service, task);
    if let Some(reason) = records.iter().find_map(|record| volume_unavailable_reason(store, record)) {
        return VolumePlacement::Unavailable(reason);
    }
    if let Some(reason) = volumes_out_of_sync_reason(&records) {
        return VolumePlacement::Unavailable(reason);
    }
    let placed: Vec<(&Arc<Volume>, &Arc<Node>)> =
        records.iter().filter_map(|record| Some((record, store.node(record.node.as_str())?))).collect();
    let all_names = SlotVolumeMounts::for_task(task).volume_names();
    let is_abandoned = |name: &str| records.iter().any(|record| record.name == name && record.node.is_empty());
    let unusable = |node: &Node| {
        all_names.iter().find(|name| {
            has_conflicting_volume_on_node(store, node, name)
                || (is_abandoned(name) && has_volume_of_removed_slot(store, node, name))
        })
    };
    let found = match choose_node_to_colocate_volumes(store, service, task, &placed) {
        Some(found) => Some(found),
        None => match find_unrecorded_volumes(store, service, task, &|node| unusable(node).is_none()) {
            Ok(found) => found,
            Err(reason) => return VolumePlacement::Unavailable(reason),
        },
    };
    let Some((node, volume)) = found else {
        let unfit = store.nodes().filter(|node| unusable(node).is_some());
        return VolumePlacement::Anywhere { except: unfit.map(|node| node.id.clone()).collect() };
    };
    if let Some((_, from)) = placed.iter().find(|(_, other)| other.id != node.id) {
        let there = || placed.iter().filter(|(_, other)| other.id == from.id).map(|(record, _)| record);
        let may_move = there().all(|record| is_used_only_within_stack(store, record, service));
        let volumes = there().map(|record| record.name.clone()).collect();
        return VolumePlacement::Split { from: Arc::clone(from), volumes, to: node, may_move };
    }
    if !placement_constraint::node_satisfies_placement(&task.spec.placement, &node) {
        return VolumePlacement::Excluded {
            node,
            volumes: placed.iter().map(|(record, _)| record.name.clone()).collect(),
        };
    }
    match unusable(&node) {
        None => VolumePlacement::At { node, name: volume },
        Some(old) => {
            let host = node_display_name(&node);
            VolumePlacement::Unavailable(format!(
                "volume {volume} is on node {host}, which has an old copy of volume {old}: remove that copy there, or \
                 keep it with skep volume use {old} {host}{}",
                warn_of_other_user(store, task, old)
            ))
        }
    }
}

/// Returns the sentence to add to the advice `volume use`, if that would also set another service back to an old copy.
pub(crate) fn warn_of_other_user(store: &Store, task: &Task, volume: &str) -> String {
    for record in store.volumes_by_name(volume) {
        if let Some((user, _)) = slots_mounting_volume(store, record).find(|(user, _)| user.id != task.service_id) {
            return format!(
                ". But that would set service {} back to the old data: to look at the copy, mount it with skep run \
                 on its node",
                user.spec.name
            );
        }
    }
    String::new()
}

/// Whether a task that needs a new, empty volume `name` must not run on `node`. This is so if the node has an outdated
/// volume of that name, or if other tasks are waiting for their own volume of that name to reappear on the node.
pub(crate) fn has_conflicting_volume_on_node(store: &Store, node: &Node, name: &str) -> bool {
    let is_lost = |record: &Arc<Volume>| {
        record.is_binding
            && matches!(
                volume_availability(store, record),
                VolumeAvailability::Missing | VolumeAvailability::Superseded
            )
    };
    let is_marked_stale = node.copies.get(name).is_some_and(|copy| copy.stale_since.is_set());
    match find_volume_record_on_node(store, node, name) {
        Some(record) if is_lost(record) => true,
        // The node has reported its stale copy only after the reservation, and would reject every task.
        Some(record) if record.state == VolumeState::Reserved && is_marked_stale => true,
        // A global service gets a record for whichever copy its node has, even a stale one.
        Some(record) if node_has_current_copy(record, node) => {
            !record.is_binding
                && record.copy.is_set()
                && store.volumes_by_name(name).any(|other| other.is_binding && other.superseded.contains(&record.copy))
        }
        // A node before level 0.4 cannot tell an abandoned copy from a new one.
        _ if node_has_volume(node, name) && !node.copies.contains_key(name) => {
            store.volumes_by_name(name).any(|record| record.node.is_empty())
        }
        _ => is_volume_copy_stale(store, node, name),
    }
}

/// Whether `node` has a volume `name` with the data of a removed service or replica.
fn has_volume_of_removed_slot(store: &Store, node: &Node, name: &str) -> bool {
    find_volume_record_on_node(store, node, name).is_some_and(|record| {
        record.is_binding && node_has_current_copy(record, node) && !is_used_by_service_with_affinity(store, record)
    })
}

fn volume_unavailable_reason(store: &Store, record: &Volume) -> Option<String> {
    let name = &record.name;
    let host = &record.hostname;
    if find_standby_of_record(store, record).is_some_and(|standby| standby.failover.is_some()) {
        return Some(format!("volume {name} is failing over from node {host} to its standby"));
    }
    match volume_availability(store, record) {
        VolumeAvailability::NotCreated => None,
        VolumeAvailability::Present => find_awaited_worker(store).map(|worker| {
            let worker = node_display_name(worker);
            format!(
                "the manager has just started, and uses volume {name} once node {worker} has reconnected or is down"
            )
        }),
        VolumeAvailability::NodeDown => Some(format!("volume {name} is on node {host}, which is down")),
        VolumeAvailability::NodeRemoved => {
            Some(format!("volume {name} is on node {host}, which is not in the swarm: see skep service why"))
        }
        VolumeAvailability::Missing => Some(format!("volume {name} is gone from node {host}: see skep service why")),
        VolumeAvailability::Unmarking => Some(format!("volume {name} is being made current on node {host}")),
        VolumeAvailability::Superseded => Some(match explain_doubt(store, record) {
            Some(doubt) => format!("volume {name} waits after a restore of the swarm: {doubt}"),
            None => format!("volume {name} on node {host} is stale: see skep service why"),
        }),
    }
}

/// Among the volume records of one replica, finds a volume that a user has switched to another node's copy, and a
/// volume that was not switched with it. Returns them in that order.
pub(crate) fn find_out_of_sync_volume_pair(records: &[Arc<Volume>]) -> Option<(&Volume, &Volume)> {
    records.iter().find_map(|replaced| {
        let kept = records.iter().find(|kept| is_volume_pair_out_of_sync(replaced, kept))?;
        Some((&**replaced, &**kept))
    })
}

/// If a user has switched only some of a replica's volumes to another node's copy, returns a message that explains why
/// skep does not bring the volumes together on one node: their data could be inconsistent.
pub(super) fn volumes_out_of_sync_reason(records: &[Arc<Volume>]) -> Option<String> {
    let (replaced, kept) = find_out_of_sync_volume_pair(records)?;
    Some(format!(
        "volume {} was replaced by the copy on node {}, but volume {} on node {} was not, so their data may not \
         match: see skep service why",
        replaced.name, replaced.hostname, kept.name, kept.hostname
    ))
}

/// For a task whose volumes are on several nodes, chooses the node to move them all to, and returns it with the name of
/// a volume that is there. Prefers a node that the constraints allow, then a node with volumes that must not be moved,
/// then the node with the most data.
fn choose_node_to_colocate_volumes(
    store: &Store,
    service: &Service,
    task: &Task,
    placed: &[(&Arc<Volume>, &Arc<Node>)],
) -> Option<(Arc<Node>, String)> {
    let weight = |(record, node): &&(&Arc<Volume>, &Arc<Node>)| {
        let is_pinned = |(user, _): (&Arc<Service>, u64)| !user.spec.task.placement.constraints.is_empty();
        (
            placement_constraint::node_satisfies_placement(&task.spec.placement, node),
            !is_used_only_within_stack(store, record, service),
            slots_mounting_volume(store, record).any(is_pinned),
            record.size_bytes,
            Reverse(record.name.clone()),
        )
    };
    let (_, node) = placed.iter().max_by_key(weight)?;
    let (first, _) = placed.iter().find(|(_, other)| other.id == node.id)?;
    Some((Arc::clone(node), first.name.clone()))
}

/// Lists the swarm's records of the volumes that a task must use. These are the volumes that earlier tasks of the same
/// replica used. For a volume name that the replica has not used before, it is an existing volume of that name that the
/// task can reuse.
pub(crate) fn volume_records_of_slot(store: &Store, service: &Service, task: &Task) -> Vec<Arc<Volume>> {
    let mut records = Vec::new();
    let mut unclaimed = Vec::new();
    for name in SlotVolumeMounts::for_task(task).volume_names() {
        match find_volume_used_by_slot(store, &name, &task.service_name, task.slot) {
            Some(record) => records.push(Arc::clone(record)),
            None => unclaimed.push(name),
        }
    }
    let has_own = records.iter().any(|record| !record.node.is_empty());
    for name in unclaimed {
        let beside = |other: &&Arc<Volume>| !other.node.is_empty() && records.iter().any(|own| own.node == other.node);
        let found = store
            .volumes_by_name(&name)
            .find(beside)
            .or_else(|| find_reusable_volume(store, service, task, &name, has_own));
        records.extend(found.cloned());
    }
    records
}

/// Finds the swarm's record of the volume `name` that a service's slot has used. If the volume is currently
/// unavailable, the record is returned only if tasks must wait for the volume (`is_binding`).
pub(super) fn find_volume_used_by_slot<'a>(
    store: &'a Store,
    name: &str,
    service: &str,
    slot: u64,
) -> Option<&'a Arc<Volume>> {
    let counts =
        |record: &Volume| record.is_binding || volume_availability(store, record) == VolumeAvailability::Present;
    store.volumes_by_name(name).find(|record| is_volume_used_by_slot(record, service, slot) && counts(record))
}

/// Finds an existing volume `name` for a replica that mounts that name for the first time. The replica either shares
/// the volume with another service, or takes it over, for example from a removed service.
///
/// `has_own` says that the replica already has other volumes. It then shares a volume only within its stack, where
/// the volumes can be moved to one node.
fn find_reusable_volume<'a>(
    store: &'a Store,
    service: &Service,
    task: &Task,
    name: &str,
    has_own: bool,
) -> Option<&'a Arc<Volume>> {
    let is_allowed = |record: &Volume| {
        store
            .node(record.node.as_str())
            .is_some_and(|node| placement_constraint::node_satisfies_placement(&task.spec.placement, node))
    };
    let is_candidate = |record: &&Arc<Volume>| {
        // If all replicas use the same volume name, each gets its own volume.
        if !record.is_binding
            || (record.users.contains_key(&service.spec.name) && !should_replicas_share_volume(store, record, service))
        {
            return false;
        }
        let is_orphan = !slots_mounting_volume(store, record).any(|(user, _)| has_volume_affinity(user));
        let is_unconstrained = task.spec.placement.constraints.is_empty();
        let is_of_stack = service.spec.labels.contains_key(STACK_LABEL);
        is_orphan
            || (is_of_stack && can_move_volume_for_service(store, record, service))
            || (!has_own
                && (is_unconstrained || is_allowed(record) || can_move_volume_for_service(store, record, service)))
    };
    let is_single = matches!(service.spec.mode, ServiceMode::Replicated { replicas: 0 | 1 });
    let candidates: Vec<&Arc<Volume>> = store.volumes_by_name(name).filter(is_candidate).collect();
    let rank = |record: &&Arc<Volume>| {
        // A constraint must not draw a renamed database to the copy of a replica that was scaled away.
        let is_leftover = is_single && candidates.iter().any(|other| supersedes_volume_of_same_service(other, record));
        let has_same_slot = record.users.values().any(|slots| slots.contains(&task.slot));
        let is_excluded = store.node(record.node.as_str()).is_some() && !is_allowed(record);
        (!is_leftover, !is_excluded, !is_single && has_same_slot, last_use_sort_key(record), has_same_slot)
    };
    candidates.iter().copied().max_by_key(rank)
}

/// Whether one service has used both volumes, and the volume `later` was still in use after the last use of the volume
/// `earlier`.
fn supersedes_volume_of_same_service(later: &Volume, earlier: &Volume) -> bool {
    last_use_sort_key(later) > last_use_sort_key(earlier)
        && later.users.keys().any(|service| earlier.users.contains_key(service))
}

/// Whether all replicas of `service` should mount the single volume `record`, instead of each getting its own. They
/// do if the service's volumes are shared, or if they only read a volume that another service of the stack uses.
fn should_replicas_share_volume(store: &Store, record: &Volume, service: &Service) -> bool {
    if keeps_replicas_together(&service.spec) {
        return true;
    }
    let is_safe = allows_concurrent_writers(&service.spec)
        || !SlotVolumeMounts::for_service_slot(service, 1).writable_volume_names().contains(&record.name);
    is_safe
        && service.spec.task.placement.max_replicas_per_node == 0
        && is_used_only_within_stack(store, record, service)
        && slots_mounting_volume(store, record).any(|(user, _)| user.id != service.id)
}

/// Returns a sort key for a record's last use. Volumes in use sort last.
pub(super) fn last_use_sort_key(record: &Volume) -> Timestamp {
    if record.idle_since.is_set() { record.idle_since } else { Timestamp(i64::MAX) }
}

/// Whether a volume used within `service`'s stack can be moved to a node that suits both `service` and the services
/// that already use the volume.
fn can_move_volume_for_service(store: &Store, record: &Volume, service: &Service) -> bool {
    let allows =
        |user: &Service, node: &Node| placement_constraint::node_satisfies_placement(&user.spec.task.placement, node);
    let suits_all = |node: &Arc<Node>| {
        allows(service, node) && slots_mounting_volume(store, record).all(|(user, _)| allows(user, node))
    };
    is_used_only_within_stack(store, record, service) && store.nodes().any(suits_all)
}

/// Whether only `service` and other services of its stack use the volume, so that moving it affects no others.
fn is_used_only_within_stack(store: &Store, record: &Volume, service: &Service) -> bool {
    let stack = service.spec.labels.get(STACK_LABEL);
    slots_mounting_volume(store, record)
        .all(|(user, _)| user.id == service.id || (stack.is_some() && user.spec.labels.get(STACK_LABEL) == stack))
}

/// Finds a node that has volumes of `task` of which the swarm has no record, because a user or an older version of skep
/// created them.
///
/// # Errors
/// Several nodes have data under the same volume name, and it is unknown which of them to use.
fn find_unrecorded_volumes(
    store: &Store,
    service: &Service,
    task: &Task,
    is_usable: &dyn Fn(&Node) -> bool,
) -> Result<Option<(Arc<Node>, String)>, String> {
    let mounts = SlotVolumeMounts::for_task(task);
    let all_names = mounts.volume_names();
    let free_on = |node: &Node| -> Vec<&String> {
        let is_taken = |name: &str| {
            find_volume_record_on_node(store, node, name)
                .is_some_and(|record| record.is_binding && node_has_current_copy(record, node))
        };
        all_names.iter().filter(|name| node_has_volume(node, name) && !is_taken(name)).collect()
    };
    let is_holder = |node: &&Arc<Node>| {
        !free_on(node).is_empty()
            && placement_constraint::node_satisfies_placement(&task.spec.placement, node)
            && is_usable(node)
            && !has_incoming_volume_move(store, node, &all_names)
    };
    let holders: Vec<&Arc<Node>> = store.nodes().filter(is_holder).collect();
    let has_content = |node: &Node, name: &str| node.copies.get(name).is_none_or(|copy| copy.has_content);
    let is_of_sibling = |record: &Arc<Volume>| !record.node.is_empty() && record.users.contains_key(&service.spec.name);
    let is_further_replica = all_names.iter().any(|name| store.volumes_by_name(name).any(is_of_sibling));
    if matches!(service.spec.mode, ServiceMode::Replicated { replicas: 1 }) && !is_further_replica {
        for volume in mounts.writable_volume_names() {
            let filled = || {
                holders
                    .iter()
                    .map(|node| &***node)
                    .filter(|node| node_has_volume(node, &volume) && has_content(node, &volume))
            };
            if filled().count() > 1 {
                let nodes = format_node_names(filled());
                return Err(format!(
                    "volume {volume} has data on the nodes {nodes}: choose with skep volume use {volume} NODE"
                ));
            }
        }
    }
    let is_up = |node: &Node| node.status.state != NodeState::Down && node.spec.availability == Availability::Active;
    let rank = |node: &&Arc<Node>| {
        let free = free_on(node);
        (free.iter().filter(|name| has_content(node, name)).count(), free.len(), is_up(node))
    };
    // An additional replica does not wait for a copy that it never used.
    let best = holders.into_iter().filter(|node| !is_further_replica || is_up(node)).max_by_key(rank);
    Ok(best.and_then(|node| Some((Arc::clone(node), (*free_on(node).first()?).clone()))))
}
