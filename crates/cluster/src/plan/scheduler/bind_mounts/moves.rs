//! Follows a service's move to another node's bind mounts until a task has worked there. The status of the update cannot
//! tell that: the next request replaces it, and it goes with the service.

use crate::autoscaling::is_stopped;
use crate::bind_mount_moves::{find_failed_move, is_on_new_node};
use crate::bind_mounts::{command_to_name_node, homes_of_service, is_named_by, is_return};
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::has_exited_on_its_own;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::bind_mounts::{BindMountHome, BindMountHomes, BindMountMove};
use skep_model::node::Availability;
use skep_model::service::{Service, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_model::task_bind_mounts::constraints_that_name_a_node;
use std::time::Duration;

/// A task that has run this long has the newer data, whatever its update says.
const TAKEOVER_TIME: Duration = Duration::from_secs(60);
/// Stands in for an update's monitoring period that is shorter, or if no update judges the task.
const SETTLING_TIME: Duration = Duration::from_secs(5);

/// Begins or ends a move when `home` is about to become the home of `replica`.
pub(super) fn record_arrival(
    store: &Store,
    service: &Service,
    homes: &mut BindMountHomes,
    replica: &str,
    home: &BindMountHome,
) {
    let is_new = homes.replicas.get(replica).map_or(homes.replicas.is_empty(), |earlier| earlier.node != home.node);
    let Some(node) = store.node(home.node.as_str()).filter(|_| is_new) else { return };
    let pending = homes.unconfirmed_move.take();
    let has_returned = pending.as_ref().is_some_and(|moving| is_named_by(&moving.way_back, node));
    let is_rollback = update_state(service) == Some(UpdateState::RollbackStarted);
    if has_returned || is_rollback || service.spec.mode.is_job() {
        return;
    }
    homes.unconfirmed_move = pending.or_else(|| {
        // The directories of a stopped service may have been moved, and not copied.
        let previous = service.previous_spec.as_deref().filter(|previous| !is_stopped(previous))?;
        let way_back = constraints_that_name_a_node(&previous.task.placement);
        let has_left = !is_named_by(&way_back, node);
        has_left.then(|| BindMountMove { way_back, since: home.since, ..BindMountMove::default() })
    });
}

/// Returns `moving` with the time of a failure, or `None` once a task has confirmed it.
pub(super) fn follow_move(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    mut moving: BindMountMove,
) -> Option<BindMountMove> {
    let state = update_state(service);
    let is_judged = matches!(state, Some(UpdateState::Updating | UpdateState::Paused));
    let attempt = service.update_status.as_ref().map_or(moving.since, |update| update.started_at.max(moving.since));
    let mut tasks = Vec::from_iter(draft.store.tasks_of_service(service.id.as_str()).cloned());
    tasks.retain(|task| {
        (task.is_active() || task.meta.created_at >= moving.since) && is_on_new_node(&draft.store, &moving, task)
    });

    let is_failure = |task: &Task| {
        has_exited_on_its_own(task)
            && (is_judged || task.status.state != TaskState::Complete)
            && task.meta.created_at >= attempt
    };
    // Once per attempt, because a change of the record has all services planned again.
    if moving.failed_at < attempt && (state == Some(UpdateState::Paused) || tasks.iter().any(|task| is_failure(task))) {
        moving.failed_at = draft.now;
    }
    let has_failed = moving.failed_at.is_set();
    // The move, a later update or a rollback has ended with tasks that work on the new node.
    let has_passed = match state {
        Some(UpdateState::Completed) => moving.failed_at < attempt,
        Some(UpdateState::RollbackCompleted) => true,
        _ => false,
    };
    let has_crashed = has_failed && tasks.iter().any(|task| has_exited_on_its_own(task));
    let required = if has_crashed {
        // The tasks before it have ended within one period, so one that outlasts two has been repaired.
        let period = service.spec.update.as_ref().map_or(SETTLING_TIME, |config| config.monitor);
        period.max(SETTLING_TIME).saturating_mul(2).min(TAKEOVER_TIME)
    } else if has_failed || is_judged {
        TAKEOVER_TIME
    } else {
        SETTLING_TIME
    };
    for task in tasks.iter().filter(|task| task.running_at.is_set()) {
        let runs = task.is_active() && !task.ended_at.is_set() && !service.pending_delete;
        let is_proof = if runs { has_passed } else { !has_failed && task.status.state != TaskState::Failed };
        if is_proof || running_time(task, draft.now) >= required {
            return None;
        }
        if runs {
            draft.schedule_replan(task.running_at.saturating_add(required));
        }
    }
    Some(moving)
}

/// Confirms the move of a service that is removed while its first task runs on the new node.
pub(in crate::plan) fn follow_move_of_removed_service(draft: &mut DraftPlan<'_>, id: &str) {
    let Some(service) = draft.store.service(id).cloned() else { return };
    let name = &service.spec.name;
    let Some(moving) = homes_of_service(&draft.store, name).and_then(|homes| homes.unconfirmed_move.clone()) else {
        return;
    };
    // The name may already belong to a new service, which follows the move itself.
    if draft.store.service_by_name(name).is_some() {
        return;
    }
    let moving = follow_move(draft, &service, moving);
    draft.edit_cluster(|cluster| {
        if let Some(homes) = cluster.bind_mount_homes.get_mut(name) {
            homes.unconfirmed_move = moving;
        }
    });
}

/// Returns the line of `service why` about a move in which a task has failed.
pub(super) fn explain_failed_move(store: &Store, service: &Service) -> Option<String> {
    let spec = &service.spec;
    let failed = find_failed_move(store, &spec.name).filter(|it| it.failed_at.is_set() && !is_return(store, spec))?;
    let earlier = store.nodes().find(|node| is_named_by(&failed.way_back, node))?;
    let host = &earlier.description.hostname;
    let activate = match earlier.spec.availability {
        Availability::Active => String::new(),
        _ => format!("skep node update --availability active {host}; "),
    };
    Some(format!(
        "a task has failed since the move from node {host}. To return to the data there, without anything written since: \
         {activate}{}",
        command_to_name_node(spec, failed.way_back.first()?)
    ))
}

fn update_state(service: &Service) -> Option<UpdateState> {
    service.update_status.as_ref().map(|status| status.state)
}

fn running_time(task: &Task, now: Timestamp) -> Duration {
    let end = if task.ended_at.is_set() { task.ended_at } else { now };
    end.duration_since(task.running_at)
}
