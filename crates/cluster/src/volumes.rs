//! Relates services to the named volumes on nodes' own disks. Volumes of other drivers, or with options such as
//! NFS, are in no node's report, and bind no task.

use crate::labels;
use crate::store::Store;
use skep_model::container::MountKind;
use skep_model::node::Node;
use skep_model::service::{Service, ServiceSpec, TaskSpec};
use skep_model::task::Task;
use skep_model::volume::{MovePhase, VolumeMove};
use std::collections::BTreeSet;

/// Lists the named volumes of a slot. Of templates only slot and service name are filled in: with others, each
/// task or node has a volume of its own anyway.
pub(crate) fn of_slot(spec: &TaskSpec, service: &str, slot: u64) -> BTreeSet<String> {
    let mounts = spec.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    let fill = |source: &str| match source.contains("{{") {
        true => {
            source.replace(' ', "").replace("{{.Task.Slot}}", &slot.to_string()).replace("{{.Service.Name}}", service)
        }
        false => source.to_owned(),
    };
    mounts.filter(|mount| !mount.source.is_empty()).map(|mount| fill(&mount.source)).collect()
}

/// Lists the volumes of a task that `node` has.
pub fn of_task_on(task: &Task, node: &Node) -> BTreeSet<String> {
    if node.volumes.is_empty() {
        return BTreeSet::new();
    }
    let mut names = of_slot(&task.spec, &task.service_name, task.public_slot());
    names.retain(|name| holds(node, name));
    names
}

/// Whether a node has a volume, and not only the copy that a move has left behind.
pub fn holds(node: &Node, volume: &str) -> bool {
    let has_left = |moving: &VolumeMove| moving.phase == MovePhase::Removing && moving.volumes.contains(volume);
    node.volumes.contains(volume) && !node.moves.iter().any(has_left)
}

/// Whether a service's tasks go where their volumes are.
pub(crate) fn binds(service: &Service) -> bool {
    spec_binds(&service.spec)
}

pub(crate) fn spec_binds(spec: &ServiceSpec) -> bool {
    let mut mounts = spec.task.container.mounts.iter();
    !spec.mode.is_per_node()
        && mounts.any(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty())
        && labels::stays_with_volumes(&spec.labels).unwrap_or(true)
}

/// Lists the volumes that bind a task to its node.
pub(crate) fn binding(store: &Store, task: &Task) -> BTreeSet<String> {
    let is_bound = store.service(task.service_id.as_str()).is_some_and(|service| binds(service));
    store.node(task.node_id.as_str()).filter(|_| is_bound).map(|node| of_task_on(task, node)).unwrap_or_default()
}

/// Finds the move away from `node` that concerns one of `volumes`.
pub(crate) fn move_of<'a>(node: &'a Node, volumes: &BTreeSet<String>) -> Option<&'a VolumeMove> {
    node.moves.iter().find(|moving| !moving.volumes.is_disjoint(volumes))
}

/// Whether a task must not run on `node`, because the rest of its volumes is being copied away from there.
pub fn is_leaving(task: &Task, node: &Node) -> bool {
    !node.moves.is_empty()
        && move_of(node, &of_task_on(task, node)).is_some_and(|moving| moving.phase == MovePhase::Stopping)
}
