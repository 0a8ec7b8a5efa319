//! Keeps a replica running with its previous spec until its volumes have reached a node that the new constraints allow.

use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{SlotKey, SlotTasks, active_tasks, create_task_like};
use crate::plan::volumes::{
    VolumeMoveRequestOutcome, VolumePlacement, decide_volume_placement, move_volumes_for_constraints,
    volumes_on_excluded_node,
};
use crate::store::Store;
use crate::volumes::{are_volumes_leaving_node, has_volume_affinity};
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Replaces each new task that waits for its volumes by one like its predecessor, which can run where they are. Such a
/// task follows a crash, or a move that has failed. Returns whether there was one.
pub(super) fn resume_previous_spec(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    slots: &BTreeMap<SlotKey, SlotTasks>,
) -> bool {
    let mut is_resumed = false;
    for (key, slot) in slots.iter().filter(|_| has_volume_affinity(service)) {
        let [waiting] = active_tasks(slot).collect::<Vec<_>>()[..] else { continue };
        if let Some(old) = find_predecessor_that_can_run(&draft.store, service, waiting, slot) {
            draft.advance_desired_state(waiting.id.as_str(), TaskState::Remove);
            create_task_like(draft, service, key, old);
            is_resumed = true;
        }
    }
    is_resumed
}

fn find_predecessor_that_can_run<'a>(
    store: &Store,
    service: &Service,
    waiting: &Task,
    slot: &'a SlotTasks,
) -> Option<&'a Arc<Task>> {
    if !waiting.node_id.is_empty() {
        return None;
    }
    let VolumePlacement::Excluded { node, .. } = decide_volume_placement(store, service, waiting) else { return None };
    let old = slot.iter().rfind(|task| !task.node_id.is_empty() && task.desired_state != TaskState::Remove)?;
    // Without volumes to move, the update would replace the resumed task at once.
    let can_run = old.status.state != TaskState::Rejected
        && old.node_id == node.id
        && find_node_of_volumes(store, service, old).is_some_and(|it| it == node.id)
        && !volumes_on_excluded_node(store, service, old).is_empty();
    can_run.then_some(old)
}

/// Starts moving the volumes of an outdated task, if the new constraints exclude their node. The task then keeps running
/// until the last step of that move stops it.
pub(super) fn move_volumes_first(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    task: &Task,
) -> Option<VolumeMoveRequestOutcome> {
    if !task.node_id.is_empty() {
        return move_volumes_for_constraints(draft, service, task);
    }
    let node_id = has_volume_affinity(service).then(|| find_node_of_volumes(&draft.store, service, task))??;
    move_volumes_for_constraints(draft, service, &Task { node_id, ..task.clone() })
}

/// Returns `None` also if the task could not start there.
fn find_node_of_volumes(store: &Store, service: &Service, task: &Task) -> Option<NodeId> {
    match decide_volume_placement(store, service, task) {
        VolumePlacement::At { node, .. } if !are_volumes_leaving_node(task, &node) => Some(node.id.clone()),
        _ => None,
    }
}
