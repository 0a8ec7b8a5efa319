//! Tells the simulated users and the checkers whether to wait for a service's update.

use skep_cluster::store::Store;
use skep_model::service::{Service, UpdateState};
use skep_model::task::TaskState;

/// Whether an update or rollback is in progress and waits for no node or address, so that it must end by itself.
pub(super) fn is_update_able_to_advance(store: &Store, service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
        && !has_unscheduled_task(store, service)
        && !is_waiting_for_room(service)
}

/// Whether the update keeps a task running, because no node could take its successor.
pub(super) fn is_waiting_for_room(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.message.contains("would have no suitable node"))
}

pub(super) fn has_unscheduled_task(store: &Store, service: &Service) -> bool {
    store.tasks_of_service(service.id.as_str()).any(|task| task.is_active() && task.status.state < TaskState::Assigned)
}
