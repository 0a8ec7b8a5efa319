//! Groups a service's tasks by slot, and creates a slot's next task.

use super::port_checks::{expect_ports_in_fork, is_known_to_listen};
use super::recent_failures::{copy_failure_history_to_replacement, managers_support_task_failure_history};
use crate::bind_mounts::{restore_path_labels, spec_that_requires_its_data, stays_with_bind_mounts};
use crate::placement_constraint;
use crate::plan::draft_plan::DraftPlan;
use crate::secret_config_history::task_has_rollback_secrets_and_configs;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::container::separate_anonymous_volumes;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{RestartCondition, Service, TaskSpec, UpdateState};
use skep_model::task::{Task, TaskState, TaskStatus};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Identifies a slot, which is the place of one replica in a service and is filled by one task after another. The key
/// is the replica number, or the node for a global service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotKey {
    Number(u64),
    Node(String),
}

impl SlotKey {
    /// Returns the slot's key in [`Service::restarts`].
    pub(crate) fn restart_history_key(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Node(node) => node.clone(),
        }
    }
}

/// All tasks of one slot, oldest first.
pub(crate) type SlotTasks = Vec<Arc<Task>>;

pub(crate) fn tasks_by_slot(store: &Store, service: &str) -> BTreeMap<SlotKey, SlotTasks> {
    let mut slots: BTreeMap<SlotKey, SlotTasks> = BTreeMap::new();
    for task in store.tasks_of_service(service) {
        slots.entry(slot_key_of_task(task)).or_default().push(Arc::clone(task));
    }
    let many = |tasks: &&mut SlotTasks| tasks.len() > 1;
    slots
        .values_mut()
        .filter(many)
        .for_each(|tasks| tasks.sort_by(|a, b| task_age_sort_key(a).cmp(&task_age_sort_key(b))));
    slots
}

/// Whether a replicated service needs no work: each of its `replicas` slots has exactly one up-to-date task, and no
/// task has to be restarted, added, removed, updated or released from the READY state.
pub(crate) fn are_all_replicas_up_to_date(store: &Store, service: &Service, replicas: u64) -> bool {
    let mut numbers: Vec<u64> = Vec::new();
    for task in store.tasks_of_service(service.id.as_str()) {
        let plain = task.replaces.is_none() && task.beside.is_none() && task.planned_state() == TaskState::Running;
        if !plain || task.status.state.is_terminal() || task.spec_version != service.spec_version {
            return false;
        }
        numbers.push(task.slot);
    }
    let tasks = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    numbers.len() == tasks && tasks as u64 == replicas
}

/// Whether an update or rollback is in progress or paused.
pub(crate) fn is_update_in_progress(service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    !matches!(state, None | Some(UpdateState::Completed | UpdateState::RollbackCompleted))
}

/// Part of the status message of an update that waits for room.
pub(crate) const KEEPS_RUNNING: &str = "keeps running, because its successor would have";

/// Whether the service's update goes on as soon as a node has room.
pub(crate) fn is_waiting_for_room(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|update| {
        matches!(update.state, UpdateState::Updating | UpdateState::RollbackStarted)
            && update.message.contains(KEEPS_RUNNING)
    })
}

/// Returns a key that sorts tasks oldest first. Tasks created by the current plan sort last.
pub(crate) fn task_age_sort_key(task: &Task) -> (u64, &str) {
    (if task.created_index == 0 { u64::MAX } else { task.created_index }, task.id.as_str())
}

pub(crate) fn slot_key_of_task(task: &Task) -> SlotKey {
    if task.slot == 0 { SlotKey::Node(task.node_id.0.clone()) } else { SlotKey::Number(task.slot) }
}

/// Iterates over the slot's active tasks, which have not terminated and are not meant to stop.
pub(crate) fn active_tasks(slot: &[Arc<Task>]) -> impl DoubleEndedIterator<Item = &Arc<Task>> {
    slot.iter().filter(|task| task.is_active())
}

/// Whether a slot needs no new task: it has an active one, or a stranded one whose node is back.
pub(crate) fn is_slot_filled(store: &Store, slot: &[Arc<Task>]) -> bool {
    slot.iter().any(|task| task.is_active() || is_returning(store, task))
}

/// Whether an active task of the same slot as `task` has a node, and so has its room.
pub(crate) fn is_slot_assigned(store: &Store, task: &Task) -> bool {
    let mut tasks = store.tasks_of_service(task.service_id.as_str());
    tasks.any(|other| other.slot == task.slot && other.is_active() && other.status.state >= TaskState::Assigned)
}

/// Whether the task is stranded, and its node is no longer down.
pub(crate) fn is_returning(store: &Store, task: &Task) -> bool {
    task.is_stranded() && store.node(task.node_id.as_str()).is_some_and(|node| node.status.state != NodeState::Down)
}

/// Whether the task is meant to stop but may still be running.
pub(crate) fn is_task_stopping(task: &Task) -> bool {
    task.planned_state() > TaskState::Complete && is_assigned_and_not_terminated(task)
}

/// Whether the task terminated on its own: COMPLETE, FAILED or REJECTED.
pub(crate) fn has_exited_on_its_own(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
}

/// Whether a slot without an active task should get a new task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotRestartDecision {
    Fill,
    /// The slot gets no new task before `until`. Its last task was prepared in advance during a restart delay and
    /// failed then, so the rest of that delay must pass first.
    Held {
        until: Timestamp,
    },
    /// The slot gets no new task, because the restart policy does not restart its last task or the restart attempts are
    /// used up. If the policy counts attempts only within a time window, `until` is when the slot becomes eligible for
    /// a restart again.
    Finished {
        until: Option<Timestamp>,
    },
}

/// Decides from a slot's last task whether the slot should get a new task.
pub(crate) fn decide_slot_restart(
    service: &Service,
    key: &SlotKey,
    slot: &[Arc<Task>],
    now: Timestamp,
) -> SlotRestartDecision {
    let last = slot.iter().rev().find(|task| task.desired_state != TaskState::Remove);
    last.map_or(SlotRestartDecision::Fill, |last| evaluate_restart_policy(service, key, last, now))
}

/// Applies the restart policy to decide whether a terminated or evicted task gets a successor.
pub(crate) fn evaluate_restart_policy(
    service: &Service,
    key: &SlotKey,
    last: &Task,
    now: Timestamp,
) -> SlotRestartDecision {
    let done = SlotRestartDecision::Finished { until: None };
    let policy = &service.spec.task.restart;
    if last.job_iteration != current_job_iteration(service) {
        return SlotRestartDecision::Fill;
    }
    if !has_exited_on_its_own(last) {
        // An evicted replica runs again elsewhere unless it may run at most once. A global task returns with its node.
        let once = policy.condition == RestartCondition::None && matches!(key, SlotKey::Number(_));
        // Compose's `restart: "no"` is about exits, and many files give it to servers.
        let follows_compose =
            service.spec.labels.contains_key(skep_settings::COMPOSE_READING_LABEL) && !service.spec.mode.is_job();
        return if once && !follows_compose { done } else { SlotRestartDecision::Fill };
    }
    match policy.condition {
        RestartCondition::None => done,
        RestartCondition::OnFailure if last.status.state == TaskState::Complete => done,
        RestartCondition::Any if last.status.state == TaskState::Complete && service.spec.mode.is_job() => done,
        RestartCondition::OnFailure | RestartCondition::Any => match apply_max_restart_attempts(service, key, now) {
            SlotRestartDecision::Fill => earliest_retry_time(service, last, now)
                .map_or(SlotRestartDecision::Fill, |until| SlotRestartDecision::Held { until }),
            vacancy => vacancy,
        },
    }
}

/// Returns the earliest time at which a `failed` task may be replaced, or `None` if it may be replaced now.
///
/// A restarted task is created and prepared while the restart delay is still running. If it fails during preparation,
/// its replacement waits for the end of that delay, because it would otherwise be retried in a tight loop. There is no
/// wait if the service's spec has changed since.
pub(crate) fn earliest_retry_time(service: &Service, failed: &Task, now: Timestamp) -> Option<Timestamp> {
    let same_spec = failed.spec_version == service.spec_version;
    Some(failed.start_not_before).filter(|until| same_spec && *until > now)
}

fn apply_max_restart_attempts(service: &Service, key: &SlotKey, now: Timestamp) -> SlotRestartDecision {
    let policy = &service.spec.task.restart;
    if policy.max_attempts == 0 {
        return SlotRestartDecision::Fill;
    }
    let made = service.restarts.get(&key.restart_history_key()).map_or(&[][..], Vec::as_slice);
    let counted: Vec<Timestamp> = made.iter().copied().filter(|at| is_in_restart_window(*at, service, now)).collect();
    let limit = usize::try_from(policy.max_attempts).unwrap_or(usize::MAX);
    if counted.len() < limit {
        return SlotRestartDecision::Fill;
    }
    let oldest_that_blocks = counted[counted.len() - limit];
    let until = (!policy.window.is_zero()).then(|| oldest_that_blocks.saturating_add(policy.window));
    SlotRestartDecision::Finished { until }
}

fn is_in_restart_window(at: Timestamp, service: &Service, now: Timestamp) -> bool {
    let window = service.spec.task.restart.window;
    window.is_zero() || at.saturating_add(window) > now
}

/// Maximum number of restarts recorded per slot. A larger `max_attempts` is effectively unlimited.
const RESTARTS_REMEMBERED_MAX: usize = 1024;

/// Records that a slot's task was restarted.
pub(crate) fn record_restart(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey) {
    if service.spec.task.restart.max_attempts == 0 {
        return;
    }
    let now = draft.now;
    draft.edit_service(service.id.as_str(), |service| {
        let mut made = service.restarts.remove(&key.restart_history_key()).unwrap_or_default();
        made.retain(|at| is_in_restart_window(*at, service, now));
        made.push(now);
        let excess = made.len().saturating_sub(RESTARTS_REMEMBERED_MAX);
        made.drain(..excess);
        service.restarts.insert(key.restart_history_key(), made);
    });
}

/// Creates the next task of a slot (replica). If its `predecessor` exited on its own, the new task waits in the READY
/// state for the restart delay. If the predecessor is still stopping, the new task waits in that state until it has
/// stopped.
///
/// While the service's update has no room, the task gets the spec of its predecessor, which has some.
pub(crate) fn create_task_in_slot(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    key: &SlotKey,
    predecessor: Option<&Task>,
) {
    let mut task = new_task(draft, service, key);
    let is_outdated = |old: &&Task| old.spec_version != service.spec_version && old.status.state != TaskState::Rejected;
    if let Some(old) = predecessor.filter(is_outdated).filter(|_| is_waiting_for_room(service)) {
        copy_spec(&mut task, old);
    }
    put_task_after(draft, service, key, task, predecessor);
}

/// Like [`create_task_in_slot`], but always with the spec of `old`.
pub(crate) fn create_task_like(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey, old: &Task) {
    let mut task = new_task(draft, service, key);
    copy_spec(&mut task, old);
    put_task_after(draft, service, key, task, Some(old));
}

fn copy_spec(task: &mut Task, old: &Task) {
    task.spec = Arc::clone(&old.spec);
    task.spec_version = old.spec_version;
    task.service_labels = Arc::clone(&old.service_labels);
    task.endpoint = old.endpoint.clone();
    task.shares_volumes = old.shares_volumes;
    task.is_isolated = old.is_isolated;
}

/// Like [`create_task_in_slot`], but always with the service's present spec.
pub(crate) fn create_updated_task(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey, old: Option<&Task>) {
    let task = new_task(draft, service, key);
    put_task_after(draft, service, key, task, old);
}

fn put_task_after(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    key: &SlotKey,
    mut task: Task,
    predecessor: Option<&Task>,
) {
    match predecessor {
        // The failure of another spec version does not delay this one.
        Some(old) if has_exited_on_its_own(old) && old.spec_version != task.spec_version => {}
        Some(old) if has_exited_on_its_own(old) => apply_restart_delay_and_history(draft, service, &mut task, old),
        // Wait even if the old task's node is down, since the write that stops the old task may be dropped.
        Some(old) if is_assigned_and_not_terminated(old) => {
            task.replaces = Some(old.id.clone());
            task.desired_state = TaskState::Ready;
            task.must_listen |=
                task.spec_version == service.spec_version && must_replacement_listen(&draft.store, service, old);
        }
        _ => {}
    }
    // By this mark a node knows a successor, for which it creates no directory that a crashed task has written to.
    let continues = predecessor.is_some_and(|old| old.status.state != TaskState::Complete) && task.replaces.is_none();
    if continues && !service.spec.mode.is_job() && stays_with_bind_mounts(&service.spec) {
        task.start_not_before = task.start_not_before.max(draft.now);
    }
    draft.add_action_to_report(|| {
        format!("service {}: new task {} for slot {}", service.spec.name, task.id, key.restart_history_key())
    });
    draft.put_task(task);
}

/// Whether the task that replaces `old` fails if it does not listen on its ports; see [`Task::must_listen`]. A service
/// that did not listen before its update loses nothing by it, and a rollback must restore whatever ran before.
pub(crate) fn must_replacement_listen(store: &Store, service: &Service, old: &Task) -> bool {
    let is_rollback = service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::RollbackStarted);
    is_known_to_listen(store, old)
        && !is_rollback
        && !is_task_up_to_date(store, service, old)
        && managers_support_task_failure_history(store)
}

/// Creates a task that replaces `old` in `start-first` order, so that `old` is stopped only once the new task runs. If
/// an earlier replacement failed, the new task waits for the restart delay.
pub(crate) fn create_start_first_replacement(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    key: &SlotKey,
    old: &Task,
    slot: &[Arc<Task>],
) {
    let before = |task: &&Arc<Task>| task.beside.as_ref() == Some(&old.id) && has_exited_on_its_own(task);
    let failed = slot.iter().filter(before).max_by(|a, b| task_age_sort_key(a).cmp(&task_age_sort_key(b)));
    if let Some(until) = failed.and_then(|failed| earliest_retry_time(service, failed, draft.now)) {
        draft.schedule_replan(until);
        return;
    }
    let mut task = new_task(draft, service, key);
    draft.require_task_unchanged(&old.id);
    task.beside = Some(old.id.clone());
    if let Some(failed) = failed {
        apply_restart_delay_and_history(draft, service, &mut task, failed);
    }
    draft.add_action_to_report(|| format!("service {}: new task {} to relieve {}", service.spec.name, task.id, old.id));
    draft.put_task(task);
}

/// Sets up `task` as the replacement of the task `failed`. The new task inherits the record of recent failures, and
/// waits in the READY state for the restart delay. If `failed` was itself still waiting out a restart delay, the new
/// delay begins when that one ends.
pub(crate) fn apply_restart_delay_and_history(
    draft: &DraftPlan<'_>,
    service: &Service,
    task: &mut Task,
    failed: &Task,
) {
    copy_failure_history_to_replacement(&draft.store, task, failed, draft.now);
    let begin = failed.ended_at.max(failed.meta.created_at).max(failed.start_not_before);
    task.start_not_before = begin.saturating_add(service.spec.task.restart.delay);
    if task.start_not_before > draft.now {
        task.desired_state = TaskState::Ready;
    }
}

/// Whether the task has been assigned to a node and has not terminated.
fn is_assigned_and_not_terminated(task: &Task) -> bool {
    task.status.state >= TaskState::Assigned && !task.status.state.is_terminal()
}

/// Whether the task could still have a container on a node that is not down. If so, that node can be expected to report
/// the task's exit.
pub(crate) fn may_still_be_running(store: &Store, task: &Task) -> bool {
    is_assigned_and_not_terminated(task)
        && store.node(task.node_id.as_str()).is_some_and(|node| node.status.state != NodeState::Down)
}

pub(crate) fn new_task(draft: &mut DraftPlan<'_>, service: &Service, key: &SlotKey) -> Task {
    let spec = &service.spec;
    let mut task = Task {
        id: draft.generate_id().into(),
        service_id: service.id.clone(),
        service_name: service.spec.name.clone(),
        service_labels: draft.shared.intern_labels(&spec.labels),
        spec: draft.shared.intern_spec(&spec.task),
        spec_version: service.spec_version,
        job_iteration: current_job_iteration(service),
        desired_state: desired_state_for_service_mode(service),
        shares_volumes: crate::volumes::allows_concurrent_writers(spec),
        is_isolated: spec.task.networks.is_empty() && skep_model::access::is_stack_name(&service.meta.owner),
        must_listen: crate::autoscaling::active_policy(service).is_some(),
        status: TaskStatus { timestamp: draft.now, message: "created".into(), ..TaskStatus::default() },
        ..Task::default()
    };
    if crate::labels::forks::wake_order(&service.spec).is_some() {
        expect_ports_in_fork(&draft.store, service, &mut task);
    }
    task.meta.created_at = draft.now;
    task.meta.updated_at = draft.now;
    match key {
        SlotKey::Number(number) => task.slot = *number,
        SlotKey::Node(node) => task.node_id = node.as_str().into(),
    }
    if let Some(spec) = spec_that_requires_its_data(&draft.store, service, &task) {
        task.spec = draft.shared.intern_spec(&spec);
    }
    task
}

/// Whether a node satisfies the placement constraints of either the task's spec or its service's current spec. A
/// removed constraint thus stops applying immediately, while a new one applies to a task only once the rolling update
/// replaces it.
pub(crate) fn placement_allows_node(store: &Store, task: &Task, node: &Node) -> bool {
    let present = || store.service(task.service_id.as_str()).map(|service| &service.spec.task.placement);
    placement_constraint::node_satisfies_placement(&task.spec.placement, node)
        || present().is_some_and(|now| placement_constraint::node_satisfies_placement(now, node))
}

/// Whether existing tasks may stay on a node: it is neither down nor drained.
pub(crate) fn can_node_keep_tasks(node: &Node) -> bool {
    node.status.state != NodeState::Down && node.spec.availability != Availability::Drain
}

/// Whether a global service should have a task on a node.
pub(crate) fn is_eligible_for_global_task(service: &Service, node: &Node) -> bool {
    let spec = &service.spec;
    let placement = &spec.task.placement;
    can_node_keep_tasks(node)
        && spec.task.container.host_access.required_node_permissions().is_subset(&node.description.grants)
        && placement_constraint::node_satisfies_placement(placement, node)
        && placement_constraint::platform_matches(&placement_constraint::required_platforms(&spec.task), node)
}

/// Whether a task matches its service's current spec. If only the placement changed, tasks on nodes that still match
/// count as current.
pub fn is_task_up_to_date(store: &Store, service: &Service, task: &Task) -> bool {
    if task.spec_version == service.spec_version {
        return true;
    }
    if task.endpoint.spec != service.spec.endpoint {
        return false;
    }
    if *task.spec == service.spec.task {
        return true;
    }
    let Some(node) = store.node(task.node_id.as_str()) else { return false };
    let wanted = &service.spec.task.placement;
    if task.status.state < TaskState::Assigned || !placement_constraint::node_satisfies_placement(wanted, node) {
        return false;
    }
    let mut moved = TaskSpec::clone(&task.spec);
    moved.placement = wanted.clone();
    restore_path_labels(&mut moved, &service.spec.task);
    let container = &service.spec.task.container;
    if moved.container != *container && task_has_rollback_secrets_and_configs(store, container, task) {
        moved.container = container.clone();
    }
    if moved != service.spec.task && task.slot == 1 {
        separate_anonymous_volumes(&mut moved.container.mounts);
    }
    moved == service.spec.task
}

/// Whether new tasks can be assigned to a node. A node whose state is UNKNOWN gets none until it reconnects to a
/// manager.
pub(crate) fn node_accepts_new_tasks(node: &Node) -> bool {
    node.spec.availability == Availability::Active
        && node.status.state == NodeState::Ready
        && !node.description.shutting_down
}

/// Returns the final desired state of a service's tasks: COMPLETE for jobs, otherwise RUNNING.
pub(crate) fn desired_state_for_service_mode(service: &Service) -> TaskState {
    if service.spec.mode.is_job() { TaskState::Complete } else { TaskState::Running }
}

/// Returns the sequence number of a job's current run, or `None` if the service is not a job.
pub(crate) fn current_job_iteration(service: &Service) -> Option<u64> {
    service.job_status.as_ref().map(|status| status.iteration)
}

/// Whether the task completed successfully in the job's current run. Such a task is kept as the record that its share
/// of the job is done.
pub(crate) fn completed_in_current_iteration(service: &Service, task: &Task) -> bool {
    let present = service.spec.mode.is_job() && task.job_iteration == current_job_iteration(service);
    present && task.status.state == TaskState::Complete
}
