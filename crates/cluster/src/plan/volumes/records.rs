//! Keeps the records of volumes up to date with tasks and with the nodes' reports.

use super::placement::{find_volume_used_by_slot, last_use_sort_key, volume_records_of_slot};
use crate::bind_mounts::stack_of;
use crate::id_source::IdSource;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{may_still_be_running, task_age_sort_key};
use crate::store::Store;
use crate::store_command::{ObjectKey, ObjectKind, Write};
use crate::version_compatibility;
use crate::volumes::disk_restore::{is_from_before_restore, possible_successors};
use crate::volumes::{
    VolumeAvailability, find_volume_record_on_node, has_volume_affinity, is_volume_copy_stale, is_volume_used_by_slot,
    node_has_current_copy, node_has_volume, set_current_copy, slots_mounting_volume, task_volumes_on_node,
    update_record_from_node_report, volume_availability,
};
use skep_model::Timestamp;
use skep_model::feature_level::FeatureLevel;
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use skep_model::volume::{Volume, VolumeState};
use skep_model::volume_mounts::{SlotVolumeMounts, has_named_volume};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns the writes that create the swarm's records of all services' volumes. This is needed after restoring a backup
/// made by a skep version that kept no such records. It must happen before the nodes that hold the volumes are removed
/// from the restored swarm.
pub fn create_missing_volume_records(store: &Store, now: Timestamp, ids: &mut dyn IdSource) -> Vec<Write> {
    let mut draft = DraftPlan::new(store, now, ids);
    store.services().for_each(|service| record_service_volumes(&mut draft, service));
    draft.finish().writes
}

/// Creates the swarm's records of the volumes that a service's tasks use, where the scheduler has not done so. This is
/// needed for global services, for services whose tasks are not tied to the node of their volumes, and for tasks that
/// an earlier version of skep scheduled.
pub(crate) fn record_service_volumes(draft: &mut DraftPlan<'_>, service: &Service) {
    if !has_named_volume(&service.spec.task) {
        return;
    }
    let mut tasks: Vec<Arc<Task>> = draft.store.tasks_of_service(service.id.as_str()).cloned().collect();
    // Of two tasks in an update, the newer one stays.
    tasks.sort_by(|a, b| task_age_sort_key(b).cmp(&task_age_sort_key(a)));
    let mut seen = BTreeSet::new();
    for task in tasks.iter().filter(|task| task.is_active() && task.status.state == TaskState::Running) {
        if task.slot == 0 || seen.insert(task.slot) {
            record_running_task_volumes(draft, service, task);
        }
    }
    for (slot, node) in &service.homes {
        let slot = slot.parse().unwrap_or(0);
        record_past_volume_use(draft, service, slot, node.as_str(), SlotVolumeMounts::for_service_slot(service, slot));
    }
    for task in tasks.iter().filter(|task| task.status.container.is_some() && task.volumes.is_empty()) {
        record_past_volume_use(draft, service, task.slot, task.node_id.as_str(), SlotVolumeMounts::for_task(task));
    }
    if has_volume_affinity(service) {
        record_copies_of_fork(draft, service);
        update_slot_to_node_map(draft, service, &tasks);
    }
}

/// A fork's volumes exist before its first task. Without a record, they would stay behind if its release has other
/// constraints than its source, and the task would start on empty ones.
fn record_copies_of_fork(draft: &mut DraftPlan<'_>, service: &Service) {
    let Some(fork) = draft.store.fork(stack_of(&service.spec)) else { return };
    let nodes: Vec<Arc<Node>> = fork.nodes.iter().filter_map(|id| draft.store.node(id.as_str())).cloned().collect();
    for name in SlotVolumeMounts::for_service_slot(service, 1).volume_names() {
        let is_recorded = draft.store.volumes_by_name(&name).next().is_some();
        if let Some(node) = nodes.iter().find(|node| !is_recorded && node_has_volume(node, &name)) {
            record_volume_use(draft, service, 1, node, &name);
        }
    }
}

fn record_running_task_volumes(draft: &mut DraftPlan<'_>, service: &Service, task: &Task) {
    let Some(node) = draft.store.node(task.node_id.as_str()).cloned() else { return };
    if node.status.state == NodeState::Down || uses_superseded_volume_copy(&draft.store, task) {
        return;
    }
    for name in task_volumes_on_node(task, &node) {
        let is_recorded = find_volume_record_on_node(&draft.store, &node, &name).is_some_and(|record| {
            node_has_current_copy(record, &node)
                && is_volume_used_by_slot(record, &task.service_name, task.slot)
                && (record.is_binding || !has_volume_affinity(service))
        });
        // A copy chosen by the scheduler is already the record's. If the node now reports another one, the task has
        // exited.
        let was_chosen = task.volumes.get(&name).is_some_and(|copy| copy.is_set());
        if !is_recorded && !was_chosen {
            record_volume_use(draft, service, task.slot, &node, &name);
        }
    }
}

/// Records that a slot used the volumes in `mounts` on `node`, where it last ran. Skips the volumes that are already
/// recorded for that slot.
fn record_past_volume_use(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    slot: u64,
    node: &str,
    mounts: SlotVolumeMounts<'_>,
) {
    let Some(node) = draft.store.node(node).cloned() else { return };
    for name in mounts.volume_names().iter().filter(|name| node_has_volume(&node, name)) {
        let is_known = match slot {
            0 => find_volume_record_on_node(&draft.store, &node, name)
                .is_some_and(|record| is_volume_used_by_slot(record, &service.spec.name, 0)),
            _ => {
                draft.store.volumes_by_name(name).any(|record| is_volume_used_by_slot(record, &service.spec.name, slot))
            }
        };
        // A record on another node is more recent information than a task's history.
        let is_contested = || {
            let is_own = find_volume_record_on_node(&draft.store, &node, name)
                .is_some_and(|record| node_has_current_copy(record, &node));
            let is_foreign = |record: &Arc<Volume>| record.is_binding && record.users.is_empty();
            !is_own
                && (is_volume_copy_stale(&draft.store, &node, name)
                    || draft.store.volumes_by_name(name).any(is_foreign))
        };
        if !is_known && !is_contested() {
            record_volume_use(draft, service, slot, &node, name);
        }
    }
}

/// Records that replica number `slot` uses the volume `name` on `node`, instead of any volume of that name on another
/// node. The node need not have created the volume yet.
fn record_volume_use(draft: &mut DraftPlan<'_>, service: &Service, slot: u64, node: &Node, name: &str) {
    let user = &service.spec.name;
    let now = draft.now;
    let here = find_volume_record_on_node(&draft.store, node, name).cloned();
    let has_other_users = |record: &Volume| {
        record.users.iter().any(|(other, slots)| other != user || slots.iter().any(|other| *other != slot))
    };
    // Other slots are waiting for a volume that is missing on this node. A new volume of that name must not end their
    // wait.
    let is_lost =
        |record: &Volume| record.is_binding && volume_availability(&draft.store, record) == VolumeAvailability::Missing;
    if here.as_ref().is_some_and(|here| is_lost(here) && has_other_users(here)) {
        return;
    }
    let is_elsewhere = |record: &&Arc<Volume>| {
        slot > 0 && is_volume_used_by_slot(record, user, slot) && here.as_ref().is_none_or(|here| here.id != record.id)
    };
    let mut previous: Vec<Arc<Volume>> = draft.store.volumes_by_name(name).filter(is_elsewhere).cloned().collect();
    // A record follows its only user; an abandoned record follows the first of its users.
    let goes_along = |record: &Arc<Volume>| record.node.is_empty() || !has_other_users(record);
    let taken = here.or_else(|| previous.iter().position(goes_along).map(|at| previous.swap_remove(at)));
    let Some(mut record) =
        taken.map(|record| Volume::clone(&record)).or_else(|| new_volume_record(draft, service, node, name))
    else {
        return;
    };
    if node_has_volume(node, name) && !node_has_current_copy(&record, node) {
        if record.state == VolumeState::Created {
            record.backups_since = now;
        }
        set_current_copy(&mut record, node, now);
    }
    record.node.clone_from(&node.id);
    update_record_from_node_report(&mut record, node);
    record.users.entry(user.clone()).or_default().insert(slot);
    record.is_binding |= has_volume_affinity(service);
    draft.put_volume(record);
    for other in previous {
        draft.edit_volume(other.id.as_str(), |other| remove_slot_from_record(other, user, slot));
    }
}

fn remove_slot_from_record(record: &mut Volume, service: &str, slot: u64) {
    if let Some(slots) = record.users.get_mut(service) {
        slots.remove(&slot);
    }
    record.users.retain(|_, slots| !slots.is_empty());
}

/// Creates a volume record. Returns `None` if the swarm has a node of version 0.1, which cannot read volume records.
fn new_volume_record(draft: &mut DraftPlan<'_>, service: &Service, node: &Node, name: &str) -> Option<Volume> {
    if draft.store.cluster()?.level_in_use < FeatureLevel::INVENTORIES {
        if version_compatibility::swarm_feature_level(&draft.store) < FeatureLevel::INVENTORIES {
            return None;
        }
        draft.edit_cluster(|cluster| cluster.level_in_use = FeatureLevel::INVENTORIES);
    }
    // The backups of a service from before level 0.4 are taken to be those of the volume that it has now.
    let is_inherited = node_has_volume(node, name) && !service.has_single_writer;
    let backups_since = if is_inherited { Timestamp::NEVER } else { draft.now };
    let id = draft.generate_id().into();
    Some(Volume { id, name: name.to_owned(), state: VolumeState::Reserved, backups_since, ..Volume::default() })
}

/// Records the volumes of a newly assigned task, and stores in the task which copy of each volume it must use.
pub(crate) fn bind_task_to_volume_copies(draft: &mut DraftPlan<'_>, service: &Service, task: &str) {
    let Some(task) = draft.store.task(task).cloned() else { return };
    let Some(node) = draft.store.node(task.node_id.as_str()).cloned() else { return };
    // A record that was abandoned while no service used it gets its first user here.
    for record in volume_records_of_slot(&draft.store, service, &task).iter().filter(|record| record.node.is_empty()) {
        draft.edit_volume(record.id.as_str(), |record| {
            record.users.entry(task.service_name.clone()).or_default().insert(task.slot);
        });
    }
    let mut names = SlotVolumeMounts::for_task(&task).data_root_volume_names();
    names.append(&mut task_volumes_on_node(&task, &node));
    let mut copies = BTreeMap::new();
    for name in names {
        record_volume_use(draft, service, task.slot, &node, &name);
        copies.extend(find_volume_record_on_node(&draft.store, &node, &name).map(|record| (name, record.copy)));
    }
    if !copies.is_empty() {
        draft.edit_task_in_place(task.id.as_str(), |task| task.volumes = copies);
    }
}

/// Whether, since the task was assigned, a user has switched one of its volumes to another node's copy or abandoned the
/// volume's data.
pub(crate) fn uses_superseded_volume_copy(store: &Store, task: &Task) -> bool {
    task.volumes.iter().filter(|(_, copy)| copy.is_set()).any(|(name, copy)| {
        !store.volumes_by_node_and_name(task.node_id.as_str(), name).any(|record| record.copy == *copy)
            && find_volume_used_by_slot(store, name, &task.service_name, task.slot)
                .is_some_and(|record| record.superseded.contains(copy))
    })
}

/// Updates [`Service::homes`], which maps each slot to the node that has its volumes. While the service is scaled to
/// zero, its former slots stay in the map.
fn update_slot_to_node_map(draft: &mut DraftPlan<'_>, service: &Service, tasks: &[Arc<Task>]) {
    let occupied = tasks.iter().filter(|task| task.desired_state != TaskState::Remove).map(|task| task.slot);
    let mut slots: BTreeSet<u64> = occupied.collect();
    let is_complete = matches!(service.spec.mode, ServiceMode::Replicated { replicas } if replicas > 0 && slots.len() as u64 >= replicas);
    if !is_complete {
        slots.extend(service.homes.keys().filter_map(|slot| slot.parse::<u64>().ok()));
    }
    let home = |slot: u64| {
        let names = SlotVolumeMounts::for_service_slot(service, slot).volume_names();
        let mut records =
            names.iter().filter_map(|name| find_volume_used_by_slot(&draft.store, name, &service.spec.name, slot));
        let record = records.find(|record| record.state == VolumeState::Created)?;
        Some((slot.to_string(), record.node.clone()))
    };
    let homes: BTreeMap<_, _> = slots.into_iter().filter_map(home).collect();
    if homes != service.homes {
        draft.edit_service(service.id.as_str(), |service| service.homes = homes);
    }
}

/// Lists the slot numbers to fill first when a service is scaled up, so that its replicas get their old volumes back.
/// The slots that the service had before it was scaled to zero come first, then the slots whose volumes were used most
/// recently.
pub(crate) fn preferred_scale_up_slots(store: &Store, service: &Service) -> Vec<u64> {
    if !has_volume_affinity(service) {
        return Vec::new();
    }
    let mut slots: Vec<u64> = service.homes.keys().filter_map(|slot| slot.parse().ok()).collect();
    slots.sort_unstable();
    let common = SlotVolumeMounts::for_service_slot(service, 1).volume_names();
    // Where the slot is part of a volume's name, users expect the lowest numbers.
    if common != SlotVolumeMounts::for_service_slot(service, 2).volume_names() {
        return slots;
    }
    let mut earlier = Vec::new();
    for record in common.iter().flat_map(|name| store.volumes_by_name(name)) {
        let used = record.users.get(&service.spec.name).into_iter().flatten();
        earlier.extend(used.filter(|slot| **slot > 0).map(|slot| (Reverse(last_use_sort_key(record)), *slot)));
    }
    earlier.sort_unstable();
    slots.extend(earlier.into_iter().map(|(_, slot)| slot));
    slots
}

/// Updates the records of the volumes on `nodes`, whose volume reports or tasks have changed.
pub(crate) fn update_volume_records_of_nodes(draft: &mut DraftPlan<'_>, nodes: &BTreeSet<String>) {
    for id in nodes.iter().filter(|id| !id.is_empty()) {
        let records: Vec<Arc<Volume>> = draft.store.volumes_of_node(id).cloned().collect();
        if records.is_empty() {
            continue;
        }
        let node = draft.store.node(id).cloned();
        let mut users = BTreeMap::<String, Vec<Arc<Task>>>::new();
        for task in draft.store.tasks_of_node(id).filter(|task| !task.status.state.is_terminal()) {
            for name in SlotVolumeMounts::for_task(task).volume_names() {
                users.entry(name).or_default().push(Arc::clone(task));
            }
        }
        for record in records {
            let tasks = users.get(&record.name).map_or(&[][..], Vec::as_slice);
            update_volume_record(draft, &record, node.as_deref(), tasks);
        }
    }
}

/// Updates the swarm's record of which node holds a volume from that node's report, and removes the record once the
/// volume is gone. `tasks` are the non-terminated tasks on the record's node that mount the volume.
fn update_volume_record(draft: &mut DraftPlan<'_>, before: &Volume, node: Option<&Node>, tasks: &[Arc<Task>]) {
    let mut record = before.clone();
    if let Some(node) = node {
        update_record_from_node_report(&mut record, node);
    }
    match tasks.iter().filter(|task| task.is_active()).max_by(|a, b| task_age_sort_key(a).cmp(&task_age_sort_key(b))) {
        Some(task) => (record.last_user, record.idle_since) = (task.slot_name(), Timestamp::NEVER),
        None if !record.idle_since.is_set() => record.idle_since = draft.now,
        None => {}
    }
    // A node reports a new volume before it starts the task, so an unreported volume is not on the node's own disk. A
    // task that should stop may still start if its node does not know yet.
    let is_awaited =
        tasks.iter().any(|task| task.status.state < TaskState::Running && may_still_be_running(&draft.store, task));
    let is_over = match volume_availability(&draft.store, &record) {
        VolumeAvailability::NotCreated if is_awaited => false,
        VolumeAvailability::NotCreated if !record.superseded.is_empty() => {
            record.node = Default::default();
            record.hostname.clear();
            false
        }
        VolumeAvailability::NotCreated => true,
        VolumeAvailability::Missing => {
            !record.is_binding && slots_mounting_volume(&draft.store, &record).next().is_none()
        }
        VolumeAvailability::NodeRemoved => !record.is_binding,
        VolumeAvailability::Present
        | VolumeAvailability::NodeDown
        | VolumeAvailability::Unmarking
        | VolumeAvailability::Superseded => false,
    };
    if is_over {
        draft.remove_object(ObjectKey::new(ObjectKind::Volume, record.id.as_str()));
    } else if record != *before {
        draft.put_volume(record);
    }
}

/// If a host has rejoined the swarm under a new node id, as after a restore from backup, points the records of its
/// volumes at the new id. `changed` holds the ids of the nodes that have changed since the last plan.
pub(crate) fn relink_volumes_of_rejoined_nodes(draft: &mut DraftPlan<'_>, changed: &BTreeSet<String>) {
    if changed.is_empty() {
        return;
    }
    let store = &draft.store;
    let mut found = Vec::new();
    // A volume that a backup knows only as reserved may have been created since.
    let may_exist = |record: &Volume| {
        record.state == VolumeState::Created || (!record.node.is_empty() && is_from_before_restore(store, record))
    };
    for record in store.volumes().filter(|record| record.is_binding && may_exist(record)) {
        let old = store.node(record.node.as_str());
        if old.is_some_and(|old| old.status.state != NodeState::Down) {
            continue;
        }
        let is_same_machine = |node: &&Arc<Node>| {
            let has_same_name = node.description.hostname == record.hostname;
            let has_copy = match node.copies.get(&record.name) {
                Some(copy) if record.copy.is_set() => copy.created == record.copy && (old.is_none() || has_same_name),
                // The record is a reservation, or from a node before level 0.4.
                _ => has_same_name && node_has_volume(node, &record.name),
            };
            has_copy
                && (record.state == VolumeState::Created || !is_volume_copy_stale(store, node, &record.name))
                && node.status.state == NodeState::Ready
                && find_volume_record_on_node(store, node, &record.name).is_none()
        };
        let node = match changed.contains(record.node.as_str()) {
            true => store.nodes().find(is_same_machine),
            false => changed.iter().filter_map(|id| store.node(id)).find(is_same_machine),
        };
        found.extend(node.map(|node| (record.id.clone(), Arc::clone(node))));
    }
    let abandoned = store.volumes().filter(|record| record.node.is_empty());
    found
        .extend(abandoned.filter_map(|record| Some((record.id.clone(), find_node_of_refilled_volume(store, record)?))));
    for (id, node) in found {
        draft.add_action_to_report(|| format!("volume {id} is found again on node {}", node.id));
        draft.edit_volume(id.as_str(), |record| {
            record.node.clone_from(&node.id);
            update_record_from_node_report(record, &node);
        });
    }
}

/// A volume that a restored store knows as abandoned may have been created and filled again since. If several nodes have
/// such a copy, the others keep the record in doubt until a user chooses.
fn find_node_of_refilled_volume(store: &Store, record: &Volume) -> Option<Arc<Node>> {
    let is_free = |node: &&Arc<Node>| {
        !is_volume_copy_stale(store, node, &record.name)
            && find_volume_record_on_node(store, node, &record.name).is_none()
    };
    possible_successors(store, record).into_iter().map(|(node, _)| node).find(is_free).cloned()
}
