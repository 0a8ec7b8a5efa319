//! Keeps an update from stopping a running task whose successor would then wait for a node.

use crate::bind_mounts::is_task_pinned;
use crate::placement_constraint::node_satisfies_placement;
use crate::plan::node_suitability::{SchedulerFilters, TaskReservation};
use crate::plan::scheduler::held_room::{ExpectedLoads, successor_of};
use crate::plan::tasks::slots::KEEPS_RUNNING;
use crate::store::Store;
use crate::volumes::volumes_pinning_task_to_node;
use skep_model::service::Service;
use skep_model::task::Task;
use std::sync::Arc;

/// Decides for one task after another whether it may be stopped, and counts the successors of those that may.
#[derive(Default)]
pub(crate) struct RoomCheck {
    /// Computed on first use, because most updates change no reservation.
    expected: Option<ExpectedLoads>,
}

impl RoomCheck {
    /// Returns why `old` must keep running for now.
    pub(crate) fn find_obstacle(&mut self, store: &Store, service: &Service, old: &Task) -> Option<String> {
        let successor = successor_of(service, old);
        let filters = SchedulerFilters::for_task(store, &successor);
        let needs = TaskReservation::from_task(&successor);
        let limit = service.spec.task.placement.max_replicas_per_node;
        let can_stay = (limit == 0 || limit == old.spec.placement.max_replicas_per_node)
            && (needs == TaskReservation::default() || needs == TaskReservation::from_task(old))
            && store.node(old.node_id.as_str()).is_some_and(|node| filters.is_node_eligible(node));
        // As in Docker Swarm, a constraint that no node meets stops a service, unless that would leave its data unused.
        let is_meant_to_stop = !store.nodes().any(|node| node_satisfies_placement(&service.spec.task.placement, node))
            && volumes_pinning_task_to_node(store, old).is_empty()
            && !is_task_pinned(store, old);
        if can_stay || is_meant_to_stop {
            return None;
        }
        let expected = self.expected.get_or_insert_with(|| ExpectedLoads::from_store(store));
        let reason = expected.try_replace(store, &[old]).err()?.into_values().next()?;
        Some(format!("{} {KEEPS_RUNNING} {reason}", old.slot_name()))
    }
}

/// Returns those of the `waiting` tasks whose successors fit if they all stop together, as when two services exchange
/// their ports.
pub(super) fn select_tasks_that_trade_room(store: &Store, mut waiting: Vec<Arc<Task>>) -> Vec<Arc<Task>> {
    if waiting.len() < 2 {
        return Vec::new();
    }
    let mut expected = ExpectedLoads::from_store(store);
    while let Err(refusals) = expected.try_replace(store, &Vec::from_iter(waiting.iter().map(Arc::as_ref))) {
        waiting.retain(|task| !refusals.contains_key(&task.id));
    }
    waiting
}
