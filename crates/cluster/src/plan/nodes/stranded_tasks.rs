//! Decides what becomes of stranded tasks: those that had started when their node went down.
//!
//! A node is also down if only its daemon is silent or slow, so such a task may be healthy. Its slot gets a new task,
//! but it is told to stop only once it has been replaced. If its node returns first, the new task is dropped instead.

use crate::node_status::NODE_LEFT_MESSAGE;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{SlotTasks, active_tasks, completed_in_current_iteration, is_returning, tasks_by_slot};
use crate::plan::tasks::waiting::WaitingTasks;
use crate::plan::volumes::uses_superseded_volume_copy;
use crate::store::Store;
use crate::version_compatibility::swarm_feature_level;
use crate::volumes::{is_volume_copy_stale, task_volumes_on_node};
use skep_model::feature_level::FeatureLevel;
use skep_model::node::{Node, NodeState};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a node that is back has to report the tasks that have ended meanwhile, as all have after a reboot.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// Whether a task on a node that is down is stranded instead of stopped.
pub(super) fn may_be_stranded(store: &Store, task: &Task) -> bool {
    matches!(task.status.state, TaskState::Starting | TaskState::Running)
        && !task.status.draining
        && store.node(task.node_id.as_str()).is_some_and(|node| !is_machine_gone(store, node))
        // An older node does not probe, and would keep sending connections to a dead machine.
        && swarm_feature_level(store) >= FeatureLevel::PEER_PROBES
}

/// Whether the machine of a node that is down has left the swarm, or has given its address to another node.
fn is_machine_gone(store: &Store, node: &Node) -> bool {
    let has_its_address = |other: &Node| {
        other.status.state != NodeState::Down
            && !other.data_path_address.is_empty()
            && other.data_path_address == node.data_path_address
            // Behind two NATs, machines may have the same private address, and behind one NAT the same public one.
            && other.status.address == node.status.address
            && (node.description.addresses.is_empty() || !other.description.addresses.is_disjoint(&node.description.addresses))
    };
    node.status.state == NodeState::Down
        && (node.status.message == NODE_LEFT_MESSAGE || store.nodes().any(|other| has_its_address(other)))
}

pub(crate) fn reconcile_stranded_tasks(draft: &mut DraftPlan<'_>, service: &Service) {
    let is_undecided = |task: &Task| task.stranded && task.desired_state < TaskState::Shutdown;
    if !draft.store.tasks_of_service(service.id.as_str()).any(|task| is_undecided(task)) {
        return;
    }
    for slot in tasks_by_slot(&draft.store, service.id.as_str()).values() {
        let mut returning = None;
        for task in slot.iter().filter(|task| is_undecided(task)) {
            if let Some(reason) = reason_to_give_up(&draft.store, service, slot, task) {
                draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
                draft.add_action_to_report(|| format!("stranded task {} is not kept: {reason}", task.id));
            } else if is_returning(&draft.store, task) {
                returning = returning.filter(|first: &&Task| first.status.state >= task.status.state).or(Some(&**task));
            }
        }
        if let Some(task) = returning {
            keep_returning_task(draft, slot, task);
        }
    }
}

fn reason_to_give_up(store: &Store, service: &Service, slot: &SlotTasks, task: &Task) -> Option<&'static str> {
    let Some(node) = store.node(task.node_id.as_str()) else { return Some("its node was removed") };
    if task.status.state.is_terminal() {
        return Some("it has ended");
    }
    if is_machine_gone(store, node) || swarm_feature_level(store) < FeatureLevel::PEER_PROBES {
        return Some("its node cannot be probed");
    }
    let mounted = task_volumes_on_node(task, node);
    let is_stale = task.volumes.keys().chain(&mounted).any(|name| is_volume_copy_stale(store, node, name));
    if is_stale || uses_superseded_volume_copy(store, task) {
        return Some("another copy of its volume was chosen");
    }
    // A successor counts even if its own node is down by now, since it is the later one that clients have used.
    let has_replaced = |other: &Task| {
        let is_successor = other.is_active() || (other.is_stranded() && other.created_index > task.created_index);
        (is_successor && other.status.state == TaskState::Running) || completed_in_current_iteration(service, other)
    };
    slot.iter().any(|other| has_replaced(other)).then_some("it has been replaced")
}

/// Makes a stranded task whose node is back the active task of its slot again.
fn keep_returning_task(draft: &mut DraftPlan<'_>, slot: &SlotTasks, task: &Task) {
    let Some(node) = draft.store.node(task.node_id.as_str()) else { return };
    let decide_at = node.status.since.saturating_add(REPORT_WAIT);
    if node.status.state == NodeState::Ready && draft.now < decide_at {
        draft.schedule_replan(decide_at);
        return;
    }
    for replacement in active_tasks(slot) {
        draft.advance_desired_state(replacement.id.as_str(), TaskState::Remove);
    }
    // Those writes are dropped if a node reports first, and an active replacement would then stop this task.
    let mut stored = slot.iter().filter_map(|other| draft.original_task(other.id.as_str()));
    if !stored.any(|other| other.is_active()) {
        draft.edit_task_in_place(task.id.as_str(), |task| task.stranded = false);
        draft.add_action_to_report(|| format!("task {} is kept, because its node is back", task.id));
    }
}

/// Keeps the scheduler from placing a task whose slot is about to get its stranded task back.
pub(crate) fn withhold_replacements_of_returning_tasks(store: &Store, waiters: &mut WaitingTasks) {
    for (service, waiting) in waiters {
        let returning = store.tasks_of_service(service).filter(|task| is_returning(store, task));
        let slots: BTreeSet<u64> = returning.map(|task| task.slot).collect();
        // The tasks of a global service all have slot 0, and no replacement.
        waiting.retain(|task| task.slot == 0 || !slots.contains(&task.slot));
    }
}
