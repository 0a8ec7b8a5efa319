//! A running task is told to stop only if a user has asked for that, or another task has replaced it.

use super::{Check, Verdict};
use skep_cluster::node_status::NODE_LEFT_MESSAGE;
use skep_cluster::store::Store;
use skep_cluster::store_command::{Object, Write};
use skep_model::Timestamp;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use std::collections::BTreeSet;

pub(super) struct Healthy;

impl Check for Healthy {
    fn name(&self) -> &'static str {
        "healthy tasks run on"
    }

    fn planned(&mut self, snapshot: &Store, writes: &[Write], _now: Timestamp) -> Verdict {
        for write in writes {
            let Write::Put { object: Object::Task(after), .. } = write else { continue };
            let Some(task) = snapshot.task(after.id.as_str()) else { continue };
            let is_stopped = task.should_run() && task.status.state == TaskState::Running && !after.should_run();
            if is_stopped && !is_replaced(snapshot, task) && !is_requested(snapshot, task) {
                return Err(format!("task {} is stopped, although nothing has replaced it", task.container_name()));
            }
        }
        Ok(())
    }
}

fn is_replaced(store: &Store, task: &Task) -> bool {
    let is_in_slot = |other: &Task| other.slot == task.slot && (task.slot > 0 || other.node_id == task.node_id);
    let mut others = store.tasks_of_service(task.service_id.as_str()).filter(|other| other.id != task.id);
    let has_other_copy = |(name, copy): (&String, &Timestamp)| {
        store.volumes_by_name(name).any(|record| record.node != task.node_id || (copy.is_set() && record.copy != *copy))
    };
    others.any(|other| is_in_slot(other) && matches!(other.status.state, TaskState::Running | TaskState::Complete))
        || task.volumes.iter().any(has_other_copy)
}

fn is_requested(store: &Store, task: &Task) -> bool {
    let Some(service) = store.service(task.service_id.as_str()).filter(|service| !service.pending_delete) else {
        return true;
    };
    let Some(node) = store.node(task.node_id.as_str()) else { return true };
    // `swarm leave` has removed the machine's tasks.
    let has_joined_again =
        |other: &Node| other.id != node.id && other.description.hostname == node.description.hostname;
    if node.status.state == NodeState::Down
        && (node.status.message == NODE_LEFT_MESSAGE || store.nodes().any(|other| has_joined_again(other)))
    {
        return true;
    }
    let is_earlier_run = task.job_iteration != service.job_status.as_ref().map(|status| status.iteration);
    // An update or a drain does not take effect while the node is down, since no new task can follow there.
    let is_reachable = node.status.state != NodeState::Down;
    is_earlier_run || is_scaled_down(store, service, task) || (is_reachable && must_leave(service, node, task))
}

fn is_scaled_down(store: &Store, service: &Service, task: &Task) -> bool {
    let tasks = store.tasks_of_service(service.id.as_str()).filter(|task| task.desired_state != TaskState::Remove);
    let slots: BTreeSet<u64> = tasks.map(|task| task.slot).collect();
    match service.spec.mode {
        ServiceMode::Replicated { replicas } => slots.len() as u64 > replicas,
        ServiceMode::ReplicatedJob { total_completions, .. } => task.slot > total_completions,
        ServiceMode::Global | ServiceMode::GlobalJob => false,
    }
}

fn must_leave(service: &Service, node: &Node, task: &Task) -> bool {
    task.spec_version != service.spec_version
        || node.spec.availability == Availability::Drain
        || !node.moves.is_empty()
        || !task.spec.placement.constraints.is_empty()
}
