//! Relates services to the named volumes on nodes' local disks. Volumes of other drivers, or with options such as NFS,
//! are not reported by nodes and do not tie a task to a node.
//!
//! Several nodes may each have a *copy* of a volume with the same name, and they report these to the leader. The swarm
//! keeps a record ([`Volume`]) of each volume that a service has used, which says which copy services must use. The
//! planners in `plan::volumes` place tasks by these records.

mod concurrent_writers;
mod needed_volumes;
mod volume_listing;
mod volume_records;

pub(crate) use concurrent_writers::{
    allows_concurrent_writers, exclusively_written_volume, find_stopping_writer, has_single_writer,
    keeps_replicas_together, must_update_stop_first,
};
pub use concurrent_writers::{concurrent_write_risk_warning, concurrent_writer_warnings};
pub(crate) use needed_volumes::services_being_restored;
pub use needed_volumes::volumes_needed_on_node;
pub use volume_listing::{
    MarkVolumeStaleRequest, SlotVolumesToBackUp, VolumeCopyStatus, VolumeListEntry, backup_volumes_grouped_by_slot,
    list_volume_copies, pending_volume_stale_flag_updates, removed_backup_node,
};
pub(crate) use volume_listing::{is_used_by_service_with_affinity, service_has_slot};
pub use volume_records::disk_restore;
pub(crate) use volume_records::{
    VolumeAvailability, find_volume_record_on_node, identify_copies, is_volume_copy_stale, is_volume_pair_out_of_sync,
    is_volume_used_by_slot, node_has_current_copy, set_current_copy, set_moved_copy, slots_mounting_volume,
    update_record_from_node_report, volume_availability, volumes_that_must_move_together,
};

use crate::labels;
use crate::store::Store;
use skep_model::node::Node;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::Task;
#[cfg(doc)]
use skep_model::volume::Volume;
use skep_model::volume::{VolumeMove, VolumeMovePhase};
use skep_model::volume_mounts::{SlotVolumeMounts, has_named_volume};
use std::collections::BTreeSet;

/// Lists those of the task's volumes that exist on `node`.
pub fn task_volumes_on_node(task: &Task, node: &Node) -> BTreeSet<String> {
    if node.volumes.is_empty() {
        return BTreeSet::new();
    }
    let mut names = SlotVolumeMounts::for_task(task).volume_names();
    names.retain(|name| node_has_volume(node, name));
    names
}

/// Whether a node has a volume. An old copy that remains after the volume was moved to another node does not count.
pub fn node_has_volume(node: &Node, volume: &str) -> bool {
    let has_left = |moving: &VolumeMove| moving.phase == VolumeMovePhase::Removing && moving.volumes.contains(volume);
    node.volumes.contains(volume) && !node.moves.iter().any(has_left)
}

/// Whether a service has volume affinity, i.e. its tasks run on the node of their volumes.
pub(crate) fn has_volume_affinity(service: &Service) -> bool {
    spec_has_volume_affinity(&service.spec)
}

pub(crate) fn spec_has_volume_affinity(spec: &ServiceSpec) -> bool {
    !spec.mode.is_one_task_per_node()
        && has_named_volume(&spec.task)
        && !labels::service::parse_volume_policy(&spec.labels).is_ok_and(|policy| policy.runs_anywhere)
}

/// Lists the volumes that bind a task to its node.
pub(crate) fn volumes_pinning_task_to_node(store: &Store, task: &Task) -> BTreeSet<String> {
    let is_bound = store.service(task.service_id.as_str()).is_some_and(|service| has_volume_affinity(service));
    store
        .node(task.node_id.as_str())
        .filter(|_| is_bound)
        .map(|node| task_volumes_on_node(task, node))
        .unwrap_or_default()
}

/// Finds a move of any of `volumes` away from `node`. Prefers a move that is in progress, and otherwise returns the
/// last one that failed.
pub(crate) fn find_volume_move<'a>(node: &'a Node, volumes: &BTreeSet<String>) -> Option<&'a VolumeMove> {
    let moves = node.moves.iter().filter(|moving| !moving.volumes.is_disjoint(volumes));
    moves.min_by_key(|moving| moving.phase == VolumeMovePhase::Failed)
}

/// Whether a task must not run on `node` because its volumes are in the final phase of a move away from there.
pub fn are_volumes_leaving_node(task: &Task, node: &Node) -> bool {
    !node.moves.is_empty()
        && find_volume_move(node, &task_volumes_on_node(task, node))
            .is_some_and(|moving| moving.phase == VolumeMovePhase::Stopping)
}

/// Whether a move in progress is bringing one of `volumes` to `node`. Its copy there may not be complete yet.
pub(crate) fn has_incoming_volume_move(store: &Store, node: &Node, volumes: &BTreeSet<String>) -> bool {
    let mut moves = store.nodes().flat_map(|source| &source.moves);
    moves.any(|moving| {
        moving.to == node.id
            && matches!(moving.phase, VolumeMovePhase::Copying | VolumeMovePhase::Stopping)
            && !moving.volumes.is_disjoint(volumes)
    })
}
