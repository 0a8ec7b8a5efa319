//! The orchestrator for global services, which runs one task on every eligible node.

use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{
    SlotKey, SlotRestartDecision, SlotTasks, active_tasks, create_task_in_slot, decide_slot_restart,
    is_eligible_for_global_task, is_slot_filled, is_task_stopping, node_accepts_new_tasks, tasks_by_slot,
};
use skep_model::node::Node;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

pub(crate) fn reconcile_global_service(draft: &mut DraftPlan<'_>, service: &Arc<Service>) {
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    let nodes: Vec<Arc<Node>> = draft.store.nodes().cloned().collect();
    for node in &nodes {
        let key = SlotKey::Node(node.id.0.clone());
        let slot = slots.get(&key).cloned().unwrap_or_default();
        reconcile_global_service_on_node(draft, service, node, &key, &slot);
    }
    let gone = slots.iter().filter(|(key, _)| matches!(key, SlotKey::Node(id) if draft.store.node(id).is_none()));
    let tasks: Vec<Arc<Task>> = gone.flat_map(|(_, slot)| slot.iter().cloned()).collect();
    tasks.iter().for_each(|task| draft.advance_desired_state(task.id.as_str(), TaskState::Remove));
}

fn reconcile_global_service_on_node(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    node: &Node,
    key: &SlotKey,
    slot: &SlotTasks,
) {
    let present = is_slot_filled(&draft.store, slot);
    if !is_eligible_for_global_task(service, node) {
        // Changed constraints take effect here immediately, regardless of the update config, since the node is no
        // longer eligible.
        for task in active_tasks(slot) {
            draft.add_action_to_report(|| {
                format!("service {}: node {} may not run it any more", service.spec.name, node.id)
            });
            draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
        }
        return;
    }
    // A paused node keeps its tasks.
    if present || !node_accepts_new_tasks(node) {
        return;
    }
    match decide_slot_restart(service, key, slot, draft.now) {
        SlotRestartDecision::Fill => {
            let leaving = slot.iter().rev().find(|task| is_task_stopping(task));
            let last = slot.iter().rev().find(|task| task.desired_state != TaskState::Remove);
            create_task_in_slot(draft, service, key, leaving.or(last).map(Arc::as_ref));
        }
        SlotRestartDecision::Held { until } => draft.schedule_replan(until),
        SlotRestartDecision::Finished { until } => until.into_iter().for_each(|at| draft.schedule_replan(at)),
    }
}
