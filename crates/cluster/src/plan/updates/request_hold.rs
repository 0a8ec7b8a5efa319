//! Keeps old tasks running beside their replacements while requests judge an update; see `crate::request_watch`.

use crate::labels::request_watch::{hold_max, watch_length};
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::{SlotKey, SlotTasks, active_tasks, is_task_up_to_date};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::request_watch::RequestOutcome;
use skep_model::service::{Service, UpdateState};
use skep_model::task::TaskState;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the planner waits for a decision that is due. It covers a change of leader.
const DECISION_GRACE: Duration = Duration::from_secs(30);

/// During a hold, one slot in this many may lose its old task, so that the new tasks get a useful share of requests.
const SLOTS_PER_REPLACED_SLOT: usize = 4;

/// Records when the first new task runs, and ends a hold that is overdue. Returns whether the update is held.
pub(super) fn reconcile_hold(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    slots: &BTreeMap<SlotKey, SlotTasks>,
) -> bool {
    let Some(mut watch) = service.active_request_watch().cloned() else { return false };
    if !watch.began_at.is_set() {
        if !slots.values().any(|slot| running_versions(&draft.store, service, slot).has_new) {
            return false;
        }
        watch.began_at = draft.now;
    }
    let deadline = hold_deadline(service, watch.began_at);
    let is_held = watch.holds_update && draft.now < deadline;
    if is_held {
        draft.schedule_replan(deadline);
        draft.record_wait_reason(|| {
            format!("service {}: the update waits while the requests of its new tasks are watched", service.spec.name)
        });
    }
    watch.holds_update = is_held;
    draft.edit_service(service.id.as_str(), |service| service.request_watch = Some(Box::new(watch)));
    is_held
}

/// Lists the slots in which a held update keeps the old task, although the new one runs.
pub(super) fn held_slots<'a>(
    store: &Store,
    service: &Service,
    slots: &'a BTreeMap<SlotKey, SlotTasks>,
) -> Vec<&'a SlotKey> {
    let mut occupied = 0;
    let mut replaced = 0;
    let mut with_both = Vec::new();
    for (key, slot) in slots.iter().filter(|(_, slot)| active_tasks(slot).next().is_some()) {
        let running = running_versions(store, service, slot);
        occupied += 1;
        replaced += usize::from(!running.has_old);
        if running.has_old && running.has_new {
            with_both.push(key);
        }
    }
    with_both.into_iter().skip((occupied / SLOTS_PER_REPLACED_SLOT).saturating_sub(replaced)).collect()
}

/// Whether requests have shown that the tasks of the service's present spec are worse than the old ones.
pub(super) fn has_failed_by_requests(service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    matches!(state, Some(UpdateState::Updating | UpdateState::Paused))
        && service.last_request_watch().is_some_and(|watch| watch.verdict.outcome == RequestOutcome::Worse)
}

/// Stops the new task of each slot whose old task still runs.
pub(super) fn withdraw_new_tasks(draft: &mut DraftPlan<'_>, service: &Service, slots: &BTreeMap<SlotKey, SlotTasks>) {
    for slot in slots.values() {
        if !running_versions(&draft.store, service, slot).has_old {
            continue;
        }
        // A task that relieves another, as on a drained node, is not the update's, and would be created again.
        for task in active_tasks(slot).filter(|task| task.beside.is_none() && task.replaces.is_none()) {
            if is_task_up_to_date(&draft.store, service, task) {
                draft.advance_desired_state(task.id.as_str(), TaskState::Shutdown);
            }
        }
    }
}

/// Ties the service's watch to the update or automatic rollback that starts `now`, unless it is of an earlier update.
pub(super) fn tie_watch_to_update(service: &mut Service, state: UpdateState, now: Timestamp) {
    let is_rollback_of_watched = state == UpdateState::RollbackStarted && service.last_request_watch().is_some();
    let is_requested_update = service.update_status.is_none();
    match &mut service.request_watch {
        Some(watch) if is_rollback_of_watched || (is_requested_update && !watch.update_started_at.is_set()) => {
            watch.update_started_at = now;
        }
        _ => service.request_watch = None,
    }
}

#[derive(Default)]
struct RunningVersions {
    has_old: bool,
    has_new: bool,
}

fn running_versions(store: &Store, service: &Service, slot: &SlotTasks) -> RunningVersions {
    let mut versions = RunningVersions::default();
    for task in active_tasks(slot).filter(|task| task.status.state == TaskState::Running) {
        let is_new = is_task_up_to_date(store, service, task);
        versions.has_new |= is_new;
        versions.has_old |= !is_new;
    }
    versions
}

/// Returns when the planner ends a hold that nobody else has ended.
fn hold_deadline(service: &Service, began_at: Timestamp) -> Timestamp {
    began_at.saturating_add(hold_max(watch_length(service).unwrap_or_default()) + DECISION_GRACE)
}
