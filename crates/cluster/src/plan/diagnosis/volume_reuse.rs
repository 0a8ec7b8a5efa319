//! Warnings about what a new or updated service will do with existing volumes.

use super::standbys::{local_backups_warning, single_point_warning, too_few_nodes_warning};
use crate::labels::service::STACK_LABEL;
use crate::placement_constraint;
use crate::plan::node_suitability::node_display_name;
use crate::plan::volumes::placement::{VolumePlacement, decide_volume_placement, volume_records_of_slot};
use crate::store::Store;
use crate::volumes::{
    VolumeAvailability, allows_concurrent_writers, find_volume_record_on_node, is_volume_copy_stale,
    is_volume_used_by_slot, node_has_volume, slots_mounting_volume, spec_has_volume_affinity, task_volumes_on_node,
    volume_availability,
};
use skep_model::service::{Service, ServiceMode, ServiceSpec};
use skep_model::task::Task;
use skep_model::volume::Volume;
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of slots whose volumes are checked when a service is created or updated.
const SLOTS_CHECKED_MAX: u64 = 100;
/// Maximum number of volume warnings in one response.
const WARNINGS_MAX: usize = 10;

/// Returns warnings about existing volumes that the tasks of `spec` would take over, share, move or wait for. `before`
/// is the service prior to the update, if any; warnings that already applied to it are omitted.
pub fn volume_reuse_warnings(store: &Store, spec: &ServiceSpec, before: Option<&Service>) -> Vec<String> {
    let known = before.map(|before| service_volume_warnings(store, before)).unwrap_or_default();
    let service = Service { spec: spec.clone(), ..before.cloned().unwrap_or_default() };
    let mut warnings: Vec<String> = service_volume_warnings(store, &service).difference(&known).cloned().collect();
    if warnings.len() > WARNINGS_MAX {
        let more = warnings.split_off(WARNINGS_MAX).len();
        warnings.push(format!("{more} more warnings about volumes are left out: see skep volume ls --swarm."));
    }
    warnings
}

fn service_volume_warnings(store: &Store, service: &Service) -> BTreeSet<String> {
    let (count, job_iteration) = match service.spec.mode {
        _ if !spec_has_volume_affinity(&service.spec) => return BTreeSet::new(),
        ServiceMode::Replicated { replicas } => (replicas, None),
        ServiceMode::ReplicatedJob { total_completions, .. } => (total_completions, Some(0)),
        ServiceMode::Global | ServiceMode::GlobalJob => return BTreeSet::new(),
    };
    let mut slots = crate::plan::volumes::preferred_scale_up_slots(store, service);
    slots.extend(1..=SLOTS_CHECKED_MAX);
    let mut seen = BTreeSet::new();
    slots.retain(|slot| seen.insert(*slot));
    let first = Task {
        service_id: service.id.clone(),
        service_name: service.spec.name.clone(),
        service_labels: Arc::new(service.spec.labels.clone()),
        spec: Arc::new(service.spec.task.clone()),
        job_iteration,
        ..Task::default()
    };
    let slots = slots.into_iter().take(usize::try_from(count.clamp(1, SLOTS_CHECKED_MAX)).unwrap_or(1));
    let of_slots = slots.flat_map(|slot| slot_volume_warnings(store, service, &Task { slot, ..first.clone() }));
    let of_standby =
        [too_few_nodes_warning(store, service), single_point_warning(store, service), local_backups_warning(service)];
    of_slots.chain(untracked_volume_warnings(service)).chain(of_standby.into_iter().flatten()).collect()
}

/// Returns warnings about volumes that the swarm cannot track, because their templated names are known only once the
/// task is on a node.
fn untracked_volume_warnings(service: &Service) -> impl Iterator<Item = String> {
    let names = SlotVolumeMounts::for_service_slot(service, 1).writable_volume_names();
    names.into_iter().filter(|name| name.contains("{{")).map(|name| {
        format!(
            "service {}: the volume name {name} depends on the node or is an invalid template, so skep neither moves \
             that volume nor backs it up, and a task on another node starts empty. Use a fixed name, or if it is \
             intended, set --volumes anywhere.",
            service.spec.name
        )
    })
}

fn slot_volume_warnings(store: &Store, service: &Service, task: &Task) -> Vec<String> {
    let own = &service.spec.name;
    let records = volume_records_of_slot(store, service, task);
    let mut warnings = Vec::new();
    match decide_volume_placement(store, service, task) {
        VolumePlacement::Unavailable(reason) => warnings.push(format!("service {own} will wait, because {reason}.")),
        VolumePlacement::Excluded { node, volumes } => warnings.push(format!(
            "volume {} is on node {}, which the constraints of service {own} exclude: it is moved to a node that they \
             allow. Until that succeeds, the service keeps its present task or waits.",
            Vec::from_iter(volumes).join(", "),
            node_display_name(&node)
        )),
        VolumePlacement::Split { from, volumes, to, may_move } => warnings.push(format!(
            "volume {} is on node {}, and the other volumes of service {own} are on node {}: {}.",
            Vec::from_iter(volumes).join(", "),
            node_display_name(&from),
            node_display_name(&to),
            if may_move {
                "it is moved there, which restarts its tasks"
            } else {
                "the service waits until skep volume move brings them together"
            }
        )),
        // Any node can create a volume of any name and so attract the task. With a single node that does not matter.
        VolumePlacement::At { node, .. } if store.nodes().nth(1).is_some() => {
            let is_known = |name: &String| {
                let has_users = |record: &Volume| {
                    is_volume_used_by_slot(record, own, task.slot)
                        || slots_mounting_volume(store, record).next().is_some()
                };
                records.iter().any(|record| record.name == *name && has_users(record))
            };
            warnings.extend(task_volumes_on_node(task, &node).iter().filter(|name| !is_known(name)).map(|volume| {
                format!(
                    "volume {volume} already exists on node {}: service {own} takes over its data, and its task goes \
                     there with its secrets. To prevent that, use another volume name or a constraint.",
                    node_display_name(&node)
                )
            }));
        }
        VolumePlacement::At { .. } | VolumePlacement::Anywhere { .. } => {}
    }
    warnings
        .extend(records.iter().filter_map(|record| other_service_writes_volume_warning(store, service, task, record)));
    warnings.extend(SlotVolumeMounts::for_task(task).volume_names().iter().filter_map(|volume| {
        let is_settled = records.iter().any(|record| record.name == *volume);
        let of_others = || new_empty_volume_warning(store, service, task, volume);
        if is_settled { None } else { of_others().or_else(|| passed_over_copy_warning(store, service, task, volume)) }
    }));
    warnings
}

/// Warns of another service that writes to a volume which `task` is going to write to as well.
pub(super) fn other_service_writes_volume_warning(
    store: &Store,
    service: &Service,
    task: &Task,
    record: &Volume,
) -> Option<String> {
    if allows_concurrent_writers(&service.spec)
        || !SlotVolumeMounts::for_task(task).writable_volume_names().contains(&record.name)
    {
        return None;
    }
    let writes = |(user, slot): &(&Arc<Service>, u64)| {
        user.spec.name != service.spec.name
            && !are_parts_of_one_app(&user.spec, &service.spec)
            && !allows_concurrent_writers(&user.spec)
            && SlotVolumeMounts::for_service_slot(user, *slot).writable_volume_names().contains(&record.name)
    };
    let (other, _) = slots_mounting_volume(store, record).find(writes)?;
    Some(format!(
        "volume {} on node {} is also written by service {}, and both services run on it at once. That corrupts \
         a database. If it is intended, set the label skep.volumes=shared.",
        record.name, record.hostname, other.spec.name
    ))
}

/// Whether two services of one stack are set up differently, as an app and its worker are, and so share by design.
fn are_parts_of_one_app(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    let one = &first.task.container;
    let other = &second.task.container;
    first.labels.get(STACK_LABEL).is_some_and(|stack| second.labels.get(STACK_LABEL) == Some(stack))
        && (one.image != other.image || one.command != other.command || one.args != other.args || one.env != other.env)
}

/// Warns that `task` gets an empty volume although another service has one of that name.
fn new_empty_volume_warning(store: &Store, service: &Service, task: &Task, volume: &str) -> Option<String> {
    let is_of_others = |record: &&Arc<Volume>| {
        record.is_binding
            && !record.users.contains_key(&service.spec.name)
            && volume_availability(store, record) != VolumeAvailability::NotCreated
    };
    let record = store.volumes_by_name(volume).find(is_of_others)?;
    let (other, _) = slots_mounting_volume(store, record).next()?;
    let is_excluded = store
        .node(record.node.as_str())
        .is_some_and(|node| !placement_constraint::node_satisfies_placement(&task.spec.placement, node));
    Some(format!(
        "volume {volume} of service {} is on a node that service {} cannot use because of its {}: it gets a separate \
         volume of that name, without that data.",
        other.spec.name,
        service.spec.name,
        if is_excluded { "constraints" } else { "other volumes" }
    ))
}

/// Warns that `task` gets an empty volume although a node has data under that name that no service has used.
fn passed_over_copy_warning(store: &Store, service: &Service, task: &Task, volume: &str) -> Option<String> {
    match decide_volume_placement(store, service, task) {
        VolumePlacement::At { node, .. } if node_has_volume(&node, volume) => return None,
        VolumePlacement::Unavailable(_) => return None,
        _ => {}
    }
    let holder = store.nodes().find(|node| {
        node.copies.get(volume).is_some_and(|copy| copy.has_content)
            && find_volume_record_on_node(store, node, volume).is_none()
            && !is_volume_copy_stale(store, node, volume)
    })?;
    let (own, host) = (&service.spec.name, node_display_name(holder));
    let is_allowed = placement_constraint::node_satisfies_placement(&task.spec.placement, holder);
    Some(format!(
        "volume {volume} has data on node {host}, where service {own} cannot run because of its {}: it gets an empty \
         volume of that name. To use that data instead, run skep service stop {own}, skep volume use {volume} {host}, and \
         skep service start {own}; skep service why names any further step.",
        if is_allowed { "other volumes" } else { "constraints" }
    ))
}
