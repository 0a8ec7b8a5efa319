//! Keeps a restore from stopping a running task that could not start again.

use crate::bind_mounts::{reason_against_volume_move, stays_with_bind_mounts};
use crate::plan::node_suitability::{
    NodeLoads, SchedulerFilters, TaskReservation, format_failed_filter, node_display_name,
};
use crate::plan::tasks::slots::is_task_stopping;
use crate::plan::volumes::move_targets::{hypothetical_next_task, tasks_on_the_move};
use crate::routes::table::is_unreachable_on_node;
use crate::store::Store;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Checks that the tasks of `service` could start again with the present spec: the one named `replica` on `target`, and
/// the other running ones where they are.
///
/// # Errors
/// A node would refuse its task or lacks its bind mounts, or the service's routes would no longer reach it.
pub fn require_room_after_restore(store: &Store, service: &Service, replica: &str, target: &NodeId) -> Result<()> {
    let mut loads = NodeLoads::without(store, |task| task.service_id == service.id || is_task_stopping(task));
    for (task, _, moving) in tasks_on_the_move(store) {
        if let Some(at) = loads.index_of_node(moving.to.as_str()) {
            loads.0[at].reserve_resources(&TaskReservation::from_task(&task));
        }
    }
    // The replica's task may still serve on a node that is down, while its successor waits.
    let counts = |task: &&Arc<Task>| {
        task.is_active() && (task.status.state == TaskState::Running || task.slot_name() == replica)
    };
    let tasks = store.tasks_of_service(service.id.as_str()).filter(counts);
    for task in BTreeMap::from_iter(tasks.map(|task| (task.slot, task))).into_values() {
        let node = if task.slot_name() == replica { target } else { &task.node_id };
        let Some(load) = loads.index_of_node(node.as_str()).map(|at| &mut loads.0[at]) else { continue };
        // After an election, no node is ready until it has reached the new leader.
        Arc::make_mut(&mut load.node).status.state = NodeState::Ready;
        let next = hypothetical_next_task(service, task.slot);
        let filters = SchedulerFilters::for_task(store, &next);
        if let Some(filter) = filters.failed_filter_ignoring_drain(load, 0) {
            return Err(Error::conflict(format!(
                "{} could not start again on node {} ({}): remove that cause, or first run skep service stop {}",
                task.slot_name(),
                node_display_name(&load.node),
                format_failed_filter(filter, 1),
                service.spec.name
            )));
        }
        let is_leaving = task.status.state == TaskState::Running && task.node_id != *node;
        let is_tied = is_leaving && stays_with_bind_mounts(&service.spec);
        if let Some(reason) = reason_against_volume_move(store, &next, &load.node).filter(|_| is_tied) {
            let (slot, host) = (task.slot_name(), node_display_name(&load.node));
            return Err(Error::conflict(format!("{slot} could not start on node {host}, because {reason}")));
        }
        if is_leaving && is_unreachable_on_node(service, &load.node) {
            return Err(Error::conflict(format!(
                "the routes of service {0} would not reach node {1}, whose proxy cannot start: run skep doctor there, or \
                 first run skep service stop {0}",
                service.spec.name,
                node_display_name(&load.node)
            )));
        }
        load.reserve_resources(&filters.reservation);
    }
    Ok(())
}
