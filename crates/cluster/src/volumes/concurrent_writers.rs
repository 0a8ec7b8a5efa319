//! Keeps a task from starting on a volume while the task that it replaces still writes to it.

use crate::store::Store;
use crate::{labels, version_compatibility};
use skep_model::feature_level::FeatureLevel;
use skep_model::service::{Service, ServiceMode, ServiceSpec, UpdateOrder};
use skep_model::task::{Task, TaskState};
use skep_model::volume_mounts::{SlotVolumeMounts, has_named_volume};
use std::sync::Arc;

/// Finds a task on `node` that is being stopped or removed and may still write to a volume of `task`. Returns it
/// with that volume.
pub(crate) fn find_stopping_writer<'a>(store: &'a Store, task: &Task, node: &str) -> Option<(&'a Arc<Task>, String)> {
    if task.shares_volumes || node.is_empty() || !has_named_volume(&task.spec) {
        return None;
    }
    let is_stopping = |other: &&Arc<Task>| {
        let is_removed = || store.service(other.service_id.as_str()).is_none_or(|service| service.pending_delete);
        other.id != task.id
            && !other.status.state.is_terminal()
            && (other.planned_state() > TaskState::Complete || is_removed())
    };
    let mut stopping = store.tasks_of_node(node).filter(is_stopping);
    stopping.find_map(|other| {
        Some((other, SlotVolumeMounts::for_task(other).write_conflict_with(SlotVolumeMounts::for_task(task))?))
    })
}

/// Whether an update must stop `old` before its replacement starts, whatever order the service asks for.
pub(crate) fn must_update_stop_first(service: &Service, old: &Task) -> bool {
    requires_exclusive_writer(&service.spec, service.has_single_writer)
        && SlotVolumeMounts::for_task(old)
            .write_conflict_with(SlotVolumeMounts::for_service_slot(service, old.slot))
            .is_some()
}

/// Whether the user has said that several tasks may write to the service's volumes at once.
pub(crate) fn allows_concurrent_writers(spec: &ServiceSpec) -> bool {
    labels::service::parse_volume_policy(&spec.labels).is_ok_and(|policy| policy.is_shared == Some(true))
}

/// Whether the replicas of a service run on one node, so that they see the same data in its shared volumes.
pub(crate) fn keeps_replicas_together(spec: &ServiceSpec) -> bool {
    let placement = &spec.task.placement;
    allows_concurrent_writers(spec) && placement.max_replicas_per_node == 0 && placement.spread.is_empty()
}

/// Returns a volume that the service writes to, unless several of its tasks may do so at once.
pub(crate) fn exclusively_written_volume(spec: &ServiceSpec) -> Option<String> {
    first_writable_volume_name(spec).filter(|_| !allows_concurrent_writers(spec))
}

fn requires_exclusive_writer(spec: &ServiceSpec, has_single_writer: bool) -> bool {
    let is_shared = labels::service::parse_volume_policy(&spec.labels).ok().and_then(|policy| policy.is_shared);
    is_shared.map_or(has_single_writer, |is_shared| !is_shared)
}

/// Whether a service's updates must stop a task that writes to a volume before starting its replacement; see
/// [`Service::has_single_writer`]. `before` is the service prior to the update to `spec`.
///
/// The result is true for a service that writes to a volume, with two exceptions. A service created before skep 0.4
/// whose updates already run old and new tasks side by side keeps doing so. The result is also false while any node
/// runs a version too old to store this setting.
pub(crate) fn has_single_writer(store: &Store, spec: &ServiceSpec, before: Option<&Service>) -> bool {
    match before {
        Some(before) if before.has_single_writer => true,
        Some(before) if volume_shared_during_update(&before.spec).is_some() => false,
        // A manager of version 0.1 would drop the field.
        _ => {
            first_writable_volume_name(spec).is_some()
                && version_compatibility::swarm_feature_level(store) >= FeatureLevel::INVENTORIES
        }
    }
}

fn first_writable_volume_name(spec: &ServiceSpec) -> Option<String> {
    let mounts = SlotVolumeMounts::for_service_spec(spec, 1);
    mounts.writable_volume_names().pop_first()
}

/// If `spec` requests the `start-first` order for updates or rollbacks, finds a volume that a replica's old and new
/// task would then both write to at once.
fn volume_shared_during_update(spec: &ServiceSpec) -> Option<String> {
    let mut configs = spec.update.iter().chain(&spec.rollback);
    let starts_first = !spec.mode.is_job() && configs.any(|config| config.order == UpdateOrder::StartFirst);
    first_writable_volume_name(spec).filter(|_| starts_first)
}

/// Returns warnings for the user if two tasks of `spec` would write to the same volume at once. Each warning says how
/// skep handles the conflict.
pub fn concurrent_writer_warnings(store: &Store, spec: &ServiceSpec, before: Option<&Service>) -> Vec<String> {
    let mut warnings = update_order_warnings(store, spec, before);
    if before.is_none_or(|before| volume_shared_by_replicas(&before.spec).is_none()) {
        warnings.extend(volume_shared_by_replicas(spec).map(|volume| {
            format!(
                "service {} has several replicas that name volume {volume}: those on one node write to it at once, \
                 which corrupts a database, and those on other nodes have separate data. Set --replicas-max-per-node \
                 1, put {{{{.Task.Slot}}}} in the volume's name, or to share it on one node, set the label \
                 skep.volumes=shared.",
                spec.name
            )
        }));
    }
    if before.is_none_or(|before| shared_volume_of_spread_replicas(&before.spec).is_none()) {
        warnings.extend(shared_volume_of_spread_replicas(spec).map(|volume| {
            format!(
                "service {} spreads its replicas over nodes, each of which has separate data in volume {volume}. To \
                 share it, remove the limit of replicas per node and the placement preferences.",
                spec.name
            )
        }));
    }
    warnings
}

/// Finds a volume that is declared as shared, although the placement keeps the replicas apart.
fn shared_volume_of_spread_replicas(spec: &ServiceSpec) -> Option<String> {
    let has_several = matches!(spec.mode, ServiceMode::Replicated { replicas } if replicas > 1);
    let is_spread = has_several && allows_concurrent_writers(spec) && !keeps_replicas_together(spec);
    let mounts = |public_slot| SlotVolumeMounts::for_service_spec(spec, public_slot);
    mounts(1).write_conflict_with(mounts(2)).filter(|_| is_spread && super::spec_has_volume_affinity(spec))
}

/// Finds a volume that two replicas would both write to if they ran on the same node. Returns `None` if the user has
/// allowed concurrent writers.
fn volume_shared_by_replicas(spec: &ServiceSpec) -> Option<String> {
    let has_several = matches!(spec.mode, ServiceMode::Replicated { replicas } if replicas > 1);
    if !has_several || spec.task.placement.max_replicas_per_node == 1 || allows_concurrent_writers(spec) {
        return None;
    }
    let mounts = |public_slot| SlotVolumeMounts::for_service_spec(spec, public_slot);
    mounts(1).write_conflict_with(mounts(2))
}

fn update_order_warnings(store: &Store, spec: &ServiceSpec, before: Option<&Service>) -> Vec<String> {
    let Some(volume) = volume_shared_during_update(spec) else { return Vec::new() };
    let has_single_writer = has_single_writer(store, spec, before);
    if !requires_exclusive_writer(spec, has_single_writer) {
        return describe_concurrent_write_risk(spec, &volume).into_iter().collect();
    }
    // Scaling replaces no task, so it needs no reminder.
    let is_same = |before: &Service| {
        before.spec.task == spec.task
            && before.spec.labels == spec.labels
            && (&before.spec.update, &before.spec.rollback) == (&spec.update, &spec.rollback)
    };
    if before.is_some_and(is_same) {
        return Vec::new();
    }
    vec![format!(
        "service {} is updated stop-first instead of start-first, because two of its tasks must not write to volume \
         {volume} at once. If they may, as for uploads, set the label skep.volumes=shared.",
        spec.name
    )]
}

/// Returns a warning if the service was created before version 0.4 and its updates let two tasks write to one volume at
/// once.
pub fn concurrent_write_risk_warning(service: &Service) -> Option<String> {
    let volume = volume_shared_during_update(&service.spec).filter(|_| !service.has_single_writer)?;
    describe_concurrent_write_risk(&service.spec, &volume)
}

fn describe_concurrent_write_risk(spec: &ServiceSpec, volume: &str) -> Option<String> {
    let is_undecided =
        labels::service::parse_volume_policy(&spec.labels).is_ok_and(|policy| policy.is_shared.is_none());
    is_undecided.then(|| {
        format!(
            "service {} is updated start-first, so two tasks write to volume {volume} at once, which corrupts a \
             database. Set the label skep.volumes=exclusive to stop the old task first, or skep.volumes=shared to keep \
             the overlap.",
            spec.name
        )
    })
}
