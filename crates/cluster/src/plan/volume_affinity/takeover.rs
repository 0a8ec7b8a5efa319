//! Warnings about what a new or updated service will do with existing volumes.

use super::placement::{VolumePlacement, records_of_slot, volume_placement};
use crate::plan::constraint;
use crate::plan::fit::name;
use crate::store::Store;
use crate::volumes::{
    CopyPresence, copy_presence, is_shared, is_used_by, live_users, spec_has_volume_affinity, task_volumes_on,
};
use skep_model::service::{Service, ServiceMode, ServiceSpec};
use skep_model::task::Task;
use skep_model::volume::Volume;
use skep_model::volume_mounts::SlotMounts;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of slots whose volumes are checked when a service is created or updated.
const SLOTS_CHECKED_MAX: u64 = 100;
/// Maximum number of volume warnings in one response.
const WARNINGS_MAX: usize = 10;

/// Returns warnings about existing volumes that the tasks of `spec` would take over, share, move or wait for. `before`
/// is the service prior to the update, if any; warnings that already applied to it are omitted.
pub fn takeover_warnings(store: &Store, spec: &ServiceSpec, before: Option<&Service>) -> Vec<String> {
    let known = before.map(|before| service_warnings(store, before)).unwrap_or_default();
    let service = Service { spec: spec.clone(), ..before.cloned().unwrap_or_default() };
    let mut warnings: Vec<String> = service_warnings(store, &service).difference(&known).cloned().collect();
    if warnings.len() > WARNINGS_MAX {
        let more = warnings.split_off(WARNINGS_MAX).len();
        warnings.push(format!("{more} more warnings about volumes are left out: see skep volume ls --swarm."));
    }
    warnings
}

fn service_warnings(store: &Store, service: &Service) -> BTreeSet<String> {
    let (count, job_iteration) = match service.spec.mode {
        _ if !spec_has_volume_affinity(&service.spec) => return BTreeSet::new(),
        ServiceMode::Replicated { replicas } => (replicas, None),
        ServiceMode::ReplicatedJob { total_completions, .. } => (total_completions, Some(0)),
        ServiceMode::Global | ServiceMode::GlobalJob => return BTreeSet::new(),
    };
    let mut slots = super::preferred_slots(store, service);
    slots.extend(1..=SLOTS_CHECKED_MAX);
    let mut seen = BTreeSet::new();
    slots.retain(|slot| seen.insert(*slot));
    let first = Task {
        service_id: service.id.clone(),
        service_name: service.spec.name.clone(),
        spec: Arc::new(service.spec.task.clone()),
        job_iteration,
        ..Task::default()
    };
    let slots = slots.into_iter().take(usize::try_from(count.clamp(1, SLOTS_CHECKED_MAX)).unwrap_or(1));
    slots.flat_map(|slot| slot_warnings(store, service, &Task { slot, ..first.clone() })).collect()
}

fn slot_warnings(store: &Store, service: &Service, task: &Task) -> Vec<String> {
    let own = &service.spec.name;
    let records = records_of_slot(store, service, task);
    let mut warnings = Vec::new();
    match volume_placement(store, service, task) {
        VolumePlacement::Unavailable(reason) => warnings.push(format!("service {own} will wait, because {reason}.")),
        VolumePlacement::Excluded { node, volumes } => warnings.push(format!(
            "volume {} is on node {}, which the constraints of service {own} exclude: it is moved to a node that they \
             allow. Until that succeeds, the service keeps its present task or waits.",
            Vec::from_iter(volumes).join(", "),
            name(&node)
        )),
        VolumePlacement::Split { from, volumes, to, may_move } => warnings.push(format!(
            "volume {} is on node {}, and the other volumes of service {own} are on node {}: {}.",
            Vec::from_iter(volumes).join(", "),
            name(&from),
            name(&to),
            if may_move {
                "it is moved there, which restarts its tasks"
            } else {
                "the service waits until skep volume move brings them together"
            }
        )),
        // Any node can create a volume of any name and so attract the task. With a single node that does not matter.
        VolumePlacement::At { node, .. } if store.nodes().nth(1).is_some() => {
            let is_known = |name: &String| {
                let has_users =
                    |record: &Volume| is_used_by(record, own, task.slot) || live_users(store, record).next().is_some();
                records.iter().any(|record| record.name == *name && has_users(record))
            };
            warnings.extend(task_volumes_on(task, &node).iter().filter(|name| !is_known(name)).map(|volume| {
                format!(
                    "volume {volume} already exists on node {}: service {own} takes over its data, and its task goes \
                     there with its secrets. To prevent that, use another volume name or a constraint.",
                    name(&node)
                )
            }));
        }
        VolumePlacement::At { .. } | VolumePlacement::Anywhere { .. } => {}
    }
    warnings.extend(records.iter().filter_map(|record| second_writer_warning(store, service, task, record)));
    warnings.extend(SlotMounts::of_task(task).names().iter().filter_map(|volume| {
        let is_settled = records.iter().any(|record| record.name == *volume);
        if is_settled { None } else { separate_volume_warning(store, service, task, volume) }
    }));
    warnings
}

/// Warns of another service that writes to a volume which `task` is going to write to as well.
pub(super) fn second_writer_warning(store: &Store, service: &Service, task: &Task, record: &Volume) -> Option<String> {
    if is_shared(&service.spec) || !SlotMounts::of_task(task).written_names().contains(&record.name) {
        return None;
    }
    let writes = |(user, slot): &(&Arc<Service>, u64)| {
        user.spec.name != service.spec.name
            && !is_shared(&user.spec)
            && SlotMounts::of_service(user, *slot).written_names().contains(&record.name)
    };
    let (other, _) = live_users(store, record).find(writes)?;
    Some(format!(
        "volume {} on node {} is also written by service {}, and both services run on it at once. That corrupts \
         a database. If it is intended, set the label skep.volumes=shared.",
        record.name, record.hostname, other.spec.name
    ))
}

/// Warns that `task` gets an empty volume although another service has one of that name.
fn separate_volume_warning(store: &Store, service: &Service, task: &Task, volume: &str) -> Option<String> {
    let is_of_others = |record: &&Arc<Volume>| {
        record.is_binding
            && !record.users.contains_key(&service.spec.name)
            && copy_presence(store, record) != CopyPresence::NotCreated
    };
    let record = store.volumes_named(volume).find(is_of_others)?;
    let (other, _) = live_users(store, record).next()?;
    let is_excluded =
        store.node(record.node.as_str()).is_some_and(|node| !constraint::matches(&task.spec.placement, node));
    Some(format!(
        "volume {volume} of service {} is on a node that service {} cannot use because of its {}: it gets a separate \
         volume of that name, without that data.",
        other.spec.name,
        service.spec.name,
        if is_excluded { "constraints" } else { "other volumes" }
    ))
}
