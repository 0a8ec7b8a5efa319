//! Relates services to the named volumes on nodes' local disks. Volumes of other drivers, or with options such as NFS,
//! are not reported by nodes and cause no volume affinity.
//!
//! Nodes report their copies of volumes. The swarm keeps a record ([`Volume`]) of each volume that a service has used,
//! which says which copy is current. The planners in `plan::volume_affinity` place tasks by these records.

mod listing;
mod records;
mod writers;

pub use listing::{BackupUnit, CopyStatus, ListedCopy, StaleMark, backup_units, list, stale_marks};
pub(crate) use records::{
    CopyPresence, apply_node_report, choose_copy, copy_presence, find_record_on, is_current, is_stale, is_used_by,
    live_users, volumes_used_together,
};
pub(crate) use writers::{find_stopping_writer, has_single_writer, is_shared, must_stop_first};
pub use writers::{overlap_risk, writer_warnings};

use crate::labels;
use crate::store::Store;
use skep_model::node::Node;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::Task;
#[cfg(doc)]
use skep_model::volume::Volume;
use skep_model::volume::{MovePhase, VolumeMove};
use skep_model::volume_mounts::{SlotMounts, has_named_volume};
use std::collections::BTreeSet;

/// Lists the volumes of a task that `node` has.
pub fn task_volumes_on(task: &Task, node: &Node) -> BTreeSet<String> {
    if node.volumes.is_empty() {
        return BTreeSet::new();
    }
    let mut names = SlotMounts::of_task(task).names();
    names.retain(|name| node_has_volume(node, name));
    names
}

/// Whether a node has a volume. A copy left behind by a move does not count.
pub fn node_has_volume(node: &Node, volume: &str) -> bool {
    let has_left = |moving: &VolumeMove| moving.phase == MovePhase::Removing && moving.volumes.contains(volume);
    node.volumes.contains(volume) && !node.moves.iter().any(has_left)
}

/// Whether a service has volume affinity, i.e. its tasks run on the node of their volumes.
pub(crate) fn has_volume_affinity(service: &Service) -> bool {
    spec_has_volume_affinity(&service.spec)
}

pub(crate) fn spec_has_volume_affinity(spec: &ServiceSpec) -> bool {
    !spec.mode.is_per_node()
        && has_named_volume(&spec.task)
        && !labels::volume_policy(&spec.labels).is_ok_and(|policy| policy.runs_anywhere)
}

/// Lists the volumes that bind a task to its node.
pub(crate) fn binding_volumes(store: &Store, task: &Task) -> BTreeSet<String> {
    let is_bound = store.service(task.service_id.as_str()).is_some_and(|service| has_volume_affinity(service));
    store.node(task.node_id.as_str()).filter(|_| is_bound).map(|node| task_volumes_on(task, node)).unwrap_or_default()
}

/// Finds the move away from `node` that concerns one of `volumes`: the one in progress, else the last that failed.
pub(crate) fn find_volume_move<'a>(node: &'a Node, volumes: &BTreeSet<String>) -> Option<&'a VolumeMove> {
    let moves = node.moves.iter().filter(|moving| !moving.volumes.is_disjoint(volumes));
    moves.min_by_key(|moving| moving.phase == MovePhase::Failed)
}

/// Whether a task must not run on `node` because its volumes are in the final phase of a move away from there.
pub fn is_leaving(task: &Task, node: &Node) -> bool {
    !node.moves.is_empty()
        && find_volume_move(node, &task_volumes_on(task, node))
            .is_some_and(|moving| moving.phase == MovePhase::Stopping)
}

/// Whether a move in progress is bringing one of `volumes` to `node`. Its copy there may not be complete yet.
pub(crate) fn has_incoming_move(store: &Store, node: &Node, volumes: &BTreeSet<String>) -> bool {
    let mut moves = store.nodes().flat_map(|source| &source.moves);
    moves.any(|moving| {
        moving.to == node.id
            && matches!(moving.phase, MovePhase::Copying | MovePhase::Stopping)
            && !moving.volumes.is_disjoint(volumes)
    })
}
