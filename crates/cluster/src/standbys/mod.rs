//! Queries on standbys, shared by the planner, the edits and the leader's background jobs.

mod deletion_proofs;
mod old_copies;
mod risks;

use crate::backups;
use crate::labels::standbys::{FAILOVER, STANDBY};
pub use crate::labels::standbys::{StandbyPolicy, parse_standby_policy};
use crate::store::Store;
use crate::volumes::disk_restore::is_from_before_restore;
use crate::volumes::{
    VolumeAvailability, find_volume_move, has_volume_affinity, service_has_slot, slots_mounting_volume,
    spec_has_volume_affinity, volume_availability,
};
pub use deletion_proofs::{MirrorFate, decide_mirror_fate, find_copy_kept_by_move, unused_mirrors};
pub use old_copies::{is_old_copy, original_of_former_standby};
pub use risks::standby_risks;
pub(crate) use risks::{is_needed_for_quorum, slow_interval_risk};
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, ServiceSpec};
use skep_model::standby::{Standby, StandbySnapshot};
use skep_model::task::{Task, TaskState};
use skep_model::volume::{Volume, VolumeMove, VolumeMovePhase};
use skep_model::volume_mounts::SlotVolumeMounts;
use skep_units::duration::format_go_duration;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The key in [`Standby::errors`] of the job that brings the images to the standby's node.
pub const IMAGES_JOB: &str = "fetching the image";
/// The key in [`Standby::errors`] of a failover's last attempt.
pub const FAILOVER_JOB: &str = "the failover";

/// Checks that a service's volumes can have the standby that its labels ask for.
pub(crate) fn validate_standby_settings(store: &Store, spec: &ServiceSpec) -> Result<(), String> {
    let Some(policy) = parse_standby_policy(&spec.labels)? else { return Ok(()) };
    let name = &spec.name;
    if SlotVolumeMounts::for_service_spec(spec, 1).data_root_volume_names().is_empty() {
        return Err(format!(
            "label {STANDBY}: service {name} has no named volume on its node's disk: add one; bind mounts, anonymous \
             volumes and volumes with a driver or options have no standby"
        ));
    }
    if !spec_has_volume_affinity(spec) {
        return Err(format!(
            "label {STANDBY}: the tasks of service {name} do not follow their volumes: use the replicated mode, \
             without skep.volumes=anywhere"
        ));
    }
    let is_host =
        |target: &str| target == "host" || store.network(target).is_some_and(|network| network.spec.name == "host");
    if policy.automatic_max_age.is_some() && spec.task.networks.iter().any(|network| is_host(&network.target)) {
        return Err(format!(
            "label {FAILOVER}: service {name} uses the host's network, where its traffic cannot be blocked: use \
             another network, or manual failover"
        ));
    }
    Ok(())
}

/// Lists the records of a standby's volumes, as far as services still use the copies on its primary node.
pub fn standby_records<'a>(store: &'a Store, standby: &Standby) -> Vec<&'a Arc<Volume>> {
    let find = |(name, copy): (&String, &Timestamp)| {
        store.volumes_by_node_and_name(standby.primary.as_str(), name).find(|record| record.copy == *copy)
    };
    standby.volumes.iter().filter_map(find).collect()
}

pub fn find_standby_of_record<'a>(store: &'a Store, record: &Volume) -> Option<&'a Arc<Standby>> {
    let covers = |standby: &&Arc<Standby>| {
        standby.primary == record.node && standby.volumes.get(&record.name) == Some(&record.copy)
    };
    store.standbys().find(covers)
}

/// Finds a standby on `node` of exactly these volumes of `primary`.
pub fn find_standby_on_node<'a>(
    store: &'a Store,
    primary: &NodeId,
    volumes: &BTreeSet<String>,
    node: &NodeId,
) -> Option<&'a Arc<Standby>> {
    let mut standbys = store.standbys().filter(|standby| standby.primary == *primary && standby.node == *node);
    standbys.find(|standby| standby.volumes.keys().eq(volumes) && !is_replaced(store, standby))
}

/// Whether services use other copies of all of a standby's volumes now, or the volumes were removed.
pub fn is_replaced(store: &Store, standby: &Standby) -> bool {
    standby_records(store, standby).is_empty()
}

/// Lists the services that use a standby's volumes, whether or not they ask for the standby.
pub fn standby_services<'a>(store: &'a Store, standby: &Standby) -> Vec<&'a Arc<Service>> {
    let mut services: Vec<_> =
        standby_records(store, standby).into_iter().flat_map(|record| services_of_record(store, record)).collect();
    services.sort_by_key(|service| &service.spec.name);
    services.dedup_by_key(|service| service.id.clone());
    services
}

fn services_of_record<'a>(store: &'a Store, record: &'a Volume) -> impl Iterator<Item = &'a Arc<Service>> {
    let follows = move |(service, slot): &(&Arc<Service>, u64)| {
        !service.pending_delete && has_volume_affinity(service) && service_has_slot(store, service, *slot)
    };
    slots_mounting_volume(store, record).filter(follows).map(|(service, _)| service)
}

/// Lists the standbys of a service's replicas.
pub fn standbys_of_service<'a>(store: &'a Store, service: &Service) -> Vec<&'a Arc<Standby>> {
    let is_user = |standby: &&Arc<Standby>| standby_services(store, standby).iter().any(|user| user.id == service.id);
    store.standbys().filter(is_user).collect()
}

pub(crate) fn service_policy(service: &Service) -> Option<StandbyPolicy> {
    // The labels were validated when the service was stored.
    parse_standby_policy(&service.spec.labels).ok().flatten()
}

/// Whether a service that uses the volume asks for a standby.
pub(crate) fn wants_standby(store: &Store, record: &Volume) -> bool {
    services_of_record(store, record).any(|service| service_policy(service).is_some())
}

/// Returns the settings of a standby, or `None` if no service asks for it. If several do, the shortest times apply.
pub fn standby_policy(store: &Store, standby: &Standby) -> Option<StandbyPolicy> {
    let policies = standby_services(store, standby).into_iter().filter_map(|service| service_policy(service));
    policies.reduce(|one, other| StandbyPolicy {
        interval: one.interval.min(other.interval),
        automatic_max_age: one.automatic_max_age.into_iter().chain(other.automatic_max_age).min(),
    })
}

/// Lists the tasks that are meant to run on a standby's volumes, including those that wait for a node.
pub fn standby_tasks<'a>(store: &'a Store, standby: &Standby) -> Vec<&'a Arc<Task>> {
    let records = standby_records(store, standby);
    let uses = |task: &&Arc<Task>| {
        let is_user = |record: &&Arc<Volume>| {
            record.users.get(&task.service_name).is_some_and(|slots| slots.contains(&task.slot))
        };
        task.is_active() && records.iter().any(is_user)
    };
    let services = standby_services(store, standby).into_iter();
    services.flat_map(|service| store.tasks_of_service(service.id.as_str())).filter(uses).collect()
}

/// Whether services cannot use a standby's volumes on the primary node, because the node or a volume is gone.
pub fn is_primary_lost(store: &Store, standby: &Standby) -> bool {
    standby_records(store, standby).into_iter().any(|record| {
        !matches!(volume_availability(store, record), VolumeAvailability::Present | VolumeAvailability::Unmarking)
    })
}

/// Whether the primary node is connected, and has all of a standby's volumes.
pub fn is_primary_ready(store: &Store, standby: &Standby) -> bool {
    ready_node(store, &standby.primary).is_some() && !is_primary_lost(store, standby)
}

/// Whether the primary node is shutting down, and has stopped all its tasks.
pub fn is_primary_stopped(store: &Store, standby: &Standby) -> bool {
    let is_started = |task: &Arc<Task>| matches!(task.status.state, TaskState::Starting | TaskState::Running);
    store.node(standby.primary.as_str()).is_some_and(|node| node.description.shutting_down)
        && !store.tasks_of_node(standby.primary.as_str()).any(is_started)
}

/// Returns the node if it is connected.
pub fn ready_node<'a>(store: &'a Store, id: &NodeId) -> Option<&'a Arc<Node>> {
    store.node(id.as_str()).filter(|node| node.status.state == NodeState::Ready)
}

/// Finds a move of a standby's volumes that is still copying them.
pub(crate) fn find_active_move<'a>(store: &'a Store, standby: &Standby) -> Option<&'a VolumeMove> {
    let primary = store.node(standby.primary.as_str())?;
    find_volume_move(primary, &standby.volumes.keys().cloned().collect()).filter(|moving| is_copying(moving))
}

fn is_copying(moving: &VolumeMove) -> bool {
    matches!(moving.phase, VolumeMovePhase::Copying | VolumeMovePhase::Stopping)
}

/// Whether the leader should update a standby now. A move to the standby's node does that itself.
pub fn should_replicate(store: &Store, standby: &Standby) -> bool {
    // During a restore the volumes may be from different times, and must not replace a consistent standby.
    let is_restoring = |service: &&Arc<Service>| backups::unfinished_restore::explain(&service.spec).is_some();
    standby.failover.is_none()
        && !standby_services(store, standby).iter().any(is_restoring)
        && !standby.unwanted_since.is_set()
        && is_primary_ready(store, standby)
        && ready_node(store, &standby.node).is_some()
        && find_active_move(store, standby)
            .is_none_or(|moving| moving.to != standby.node && moving.phase == VolumeMovePhase::Copying)
}

/// Returns the time from a standby's snapshot until the primary node was marked down or its lease ended, whichever was
/// later. If neither has happened, the time until `now` is returned.
pub fn lost_time(store: &Store, standby: &Standby, snapshot_at: Timestamp, now: Timestamp) -> Duration {
    let down = store.node(standby.primary.as_str()).filter(|node| node.status.state == NodeState::Down);
    down.map_or(now, |node| node.status.since.max(standby.runs_until.min(now))).duration_since(snapshot_at)
}

/// Returns the copy that a failover would use, with its node: the newest complete one, on a node that is not down if
/// there is such a copy.
pub fn failover_copy<'a>(store: &'a Store, standby: &'a Standby) -> Option<(&'a Arc<Node>, &'a StandbySnapshot)> {
    let current = store.node(standby.node.as_str()).zip(standby.snapshot.as_ref());
    let copies = previous_copy(store, standby).into_iter().chain(current);
    copies.max_by_key(|(node, snapshot)| (node.status.state != NodeState::Down, snapshot.taken_at))
}

/// Returns a standby's previous copy, if its node still has it.
pub(crate) fn previous_copy<'a>(
    store: &'a Store,
    standby: &'a Standby,
) -> Option<(&'a Arc<Node>, &'a StandbySnapshot)> {
    let previous = standby.previous.as_ref()?;
    let node = store.node(previous.node.as_str()).filter(|node| node.mirrors.contains(standby.id.as_str()))?;
    Some((node, &previous.snapshot))
}

/// Whether a failover would use the previous copy, while the witness of the lease is away and cannot be fenced.
pub fn is_witness_away(store: &Store, standby: &Standby) -> bool {
    failover_copy(store, standby).is_some_and(|(node, _)| node.id != standby.node)
        && ready_node(store, &standby.node).is_none()
}

/// Explains why a standby cannot replace its volumes, even at a user's request.
pub fn failover_obstacle(store: &Store, standby: &Standby) -> Option<String> {
    let Some((node, _)) = failover_copy(store, standby) else {
        return Some("it has no complete standby".into());
    };
    let host = &node.description.hostname;
    if node.status.state == NodeState::Down {
        return Some(format!("the standby's node {host} is down"));
    }
    // A store that was restored can name a standby that has taken over or was deleted since.
    let is_from_old_store = |record: &&Arc<Volume>| match volume_availability(store, record) {
        VolumeAvailability::Superseded => true,
        VolumeAvailability::Missing => is_from_before_restore(store, record),
        _ => false,
    };
    if !node.mirrors.contains(standby.id.as_str()) && standby_records(store, standby).iter().any(is_from_old_store) {
        return Some(format!("node {host} no longer has this standby"));
    }
    if standby_records(store, standby).len() < standby.volumes.len() {
        return Some("some of its volumes were replaced since the standby was made".into());
    }
    if find_active_move(store, standby).is_some() {
        return Some("its volumes are being moved".into());
    }
    let taken = store.volumes_of_node(node.id.as_str()).find(|record| standby.volumes.contains_key(&record.name));
    taken.map(|record| format!("node {host} has its own volume {}, which {} uses", record.name, record.last_user))
}

/// Formats a duration such as `1m5s`, rounded up to whole seconds.
pub fn format_seconds(duration: Duration) -> String {
    let seconds = duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0));
    format_go_duration(i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1_000_000_000))
}
