//! Checks that an update or rollback ends as its failure action and ratio prescribe. The checker keeps its own copy of
//! the task history, which has no limit. That every update does end is part of [`super::converge`].

use super::{Check, Verdict};
use skep_cluster::store::Store;
use skep_cluster::store_command::{Object, Write};
use skep_model::Timestamp;
use skep_model::id::TaskId;
use skep_model::service::{FailureAction, Service, UpdateState, UpdateStatus};
use skep_model::task::{Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A service id, and a slot number or the node of a global service's task.
type Slot = (String, u64, String);

#[derive(Default)]
pub(super) struct UpdateOutcome {
    removed: BTreeMap<Slot, BTreeMap<TaskId, Arc<Task>>>,
}

impl Check for UpdateOutcome {
    fn name(&self) -> &'static str {
        "updates end as prescribed"
    }

    fn restored(&mut self, _store: &Store) -> Verdict {
        self.removed.clear();
        Ok(())
    }

    fn planned(&mut self, snapshot: &Store, writes: &[Write], now: Timestamp) -> Verdict {
        let mut after = None;
        for write in writes {
            let Write::Put { object: Object::Service(service), .. } = write else { continue };
            let Some(before) = snapshot.service(service.id.as_str()) else { continue };
            let (Some(status), Some(next)) = (&before.update_status, &service.update_status) else { continue };
            if matches!(status.state, UpdateState::Updating | UpdateState::RollbackStarted)
                && next.state != status.state
            {
                let tasks = after.get_or_insert_with(|| self.full_history(snapshot, writes));
                check_end(before, status, next.state, tasks, now)?;
            }
        }
        for write in writes {
            if let Write::Remove { key, .. } = write
                && let Some(task) = snapshot.task(&key.id)
            {
                self.removed.entry(slot(task)).or_default().insert(task.id.clone(), Arc::clone(task));
            }
        }
        // A slot that was scaled away takes its history with it.
        let present: BTreeSet<Slot> = snapshot.tasks().filter(|task| is_kept(task)).map(|task| slot(task)).collect();
        self.removed.retain(|slot, _| present.contains(slot));
        Ok(())
    }
}

impl UpdateOutcome {
    /// Returns the stored and the removed tasks of every slot that exists after `writes`.
    fn full_history(&self, snapshot: &Store, writes: &[Write]) -> BTreeMap<Slot, Vec<Arc<Task>>> {
        let mut stored: BTreeMap<&str, &Arc<Task>> = snapshot.tasks().map(|task| (task.id.as_str(), task)).collect();
        let mut removed: Vec<&Arc<Task>> = self.removed.values().flat_map(BTreeMap::values).collect();
        for write in writes {
            match write {
                Write::Put { object: Object::Task(task), .. } => _ = stored.insert(task.id.as_str(), task),
                Write::Put { .. } => {}
                Write::Remove { key, .. } => removed.extend(stored.remove(key.id.as_str())),
            }
        }
        let mut slots: BTreeMap<Slot, Vec<Arc<Task>>> = BTreeMap::new();
        for task in stored.into_values().filter(|task| is_kept(task)) {
            slots.entry(slot(task)).or_default().push(Arc::clone(task));
        }
        for task in removed.into_iter().filter(|task| is_kept(task)) {
            // A task that one plan both stops and removes was still active when it was last stored.
            let stopped = Task { desired_state: TaskState::Shutdown, ..Task::clone(task) };
            slots.entry(slot(task)).and_modify(|tasks| tasks.push(Arc::new(stopped)));
        }
        slots
    }
}

/// Checks that the update with `status` may change to the state `end`.
fn check_end(
    service: &Service,
    status: &UpdateStatus,
    end: UpdateState,
    history: &BTreeMap<Slot, Vec<Arc<Task>>>,
    now: Timestamp,
) -> Verdict {
    let is_rollback = status.state == UpdateState::RollbackStarted;
    let config = if is_rollback { &service.spec.rollback } else { &service.spec.update }.clone().unwrap_or_default();
    let period = config.monitor.max(config.delay);
    let count_slots = |has: &dyn Fn(&Task) -> bool| {
        let slots = history.iter().filter(|(slot, _)| slot.0 == service.id.as_str());
        slots.filter(|(_, tasks)| tasks.iter().any(|task| has(task))).count()
    };
    let is_new = |task: &Task| {
        task.spec_version == service.spec_version
            && (!task.status.state.is_terminal() || task.ended_at >= status.started_at)
    };
    let has_failed = |task: &Task| {
        is_new(task)
            && matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
            && (!task.running_at.is_set() || task.ended_at.duration_since(task.running_at) <= period)
    };
    let is_settled = |task: &Task| has_failed(task) || (is_new(task) && task.running_at.is_set());
    let is_monitored_fully = |task: &Task| {
        let settled_at = if task.running_at.is_set() { task.running_at } else { task.ended_at };
        is_settled(task) && settled_at.saturating_add(period) <= now
    };
    let is_outdated_replica = |task: &Task| {
        task.slot > 0 && task.is_active() && task.spec.container.image != service.spec.task.container.image
    };
    let failed = count_slots(&has_failed);
    // Slots without a node or on a paused node may take no part, so the total is only known to lie in a range.
    let total_min = count_slots(&|task| is_settled(task) || is_outdated_replica(task));
    let total_max = count_slots(&|_| true);
    let prescribed = |total: usize| {
        let is_tolerated = failed as f32 / total.max(1) as f32 <= config.max_failure_ratio;
        match (if is_tolerated { FailureAction::Continue } else { config.failure_action }, is_rollback) {
            (FailureAction::Continue, false) => UpdateState::Completed,
            (FailureAction::Continue, true) => UpdateState::RollbackCompleted,
            (FailureAction::Rollback, false) if service.previous_spec.is_some() => UpdateState::RollbackStarted,
            (_, false) => UpdateState::Paused,
            (_, true) => UpdateState::RollbackPaused,
        }
    };
    let name = &service.spec.name;
    if end != prescribed(total_min) && end != prescribed(total_max) {
        return Err(format!("{name} is {end:?} after {failed} of {total_min} to {total_max} slots failed: {config:?}"));
    }
    let monitored = count_slots(&is_monitored_fully);
    if matches!(end, UpdateState::Completed | UpdateState::RollbackCompleted) && monitored < total_min {
        return Err(format!("{name} is {end:?}, but only {monitored} of {total_min} slots were tried and monitored"));
    }
    Ok(())
}

fn is_kept(task: &Task) -> bool {
    task.desired_state != TaskState::Remove
}

fn slot(task: &Task) -> Slot {
    (task.service_id.0.clone(), task.slot, if task.slot == 0 { task.node_id.0.clone() } else { String::new() })
}
