//! The orchestrator for global services, which runs one task on every eligible node.

use super::draft::Draft;
use super::slots::{
    RefillDecision, Slot, SlotKey, fill_slot, is_leaving, node_is_eligible, refill_decision, takes_new_tasks,
    tasks_by_slot, wanted,
};
use skep_model::node::Node;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::sync::Arc;

pub(super) fn run(draft: &mut Draft<'_>, service: &Arc<Service>) {
    let slots = tasks_by_slot(&draft.store, service.id.as_str());
    let nodes: Vec<Arc<Node>> = draft.store.nodes().cloned().collect();
    for node in &nodes {
        let key = SlotKey::Node(node.id.0.clone());
        let slot = slots.get(&key).cloned().unwrap_or_default();
        reconcile_node_slot(draft, service, node, &key, &slot);
    }
    let gone = slots.iter().filter(|(key, _)| matches!(key, SlotKey::Node(id) if draft.store.node(id).is_none()));
    let tasks: Vec<Arc<Task>> = gone.flat_map(|(_, slot)| slot.iter().cloned()).collect();
    tasks.iter().for_each(|task| draft.raise_desired_state(task.id.as_str(), TaskState::Remove));
}

fn reconcile_node_slot(draft: &mut Draft<'_>, service: &Service, node: &Node, key: &SlotKey, slot: &Slot) {
    let present = wanted(slot).next().is_some();
    if !node_is_eligible(service, node) {
        // Changed constraints take effect here immediately, regardless of the update config, since the node is no
        // longer eligible.
        for task in wanted(slot) {
            draft.record_action(|| format!("service {}: node {} may not run it any more", service.spec.name, node.id));
            draft.raise_desired_state(task.id.as_str(), TaskState::Shutdown);
        }
        return;
    }
    // A paused node keeps its tasks.
    if present || !takes_new_tasks(node) {
        return;
    }
    match refill_decision(service, key, slot, draft.now) {
        RefillDecision::Fill => {
            let leaving = slot.iter().rev().find(|task| is_leaving(task));
            let last = slot.iter().rev().find(|task| task.desired_state != TaskState::Remove);
            fill_slot(draft, service, key, leaving.or(last).map(Arc::as_ref));
        }
        RefillDecision::Held { until } => draft.wake(until),
        RefillDecision::Finished { until } => until.into_iter().for_each(|at| draft.wake(at)),
    }
}
