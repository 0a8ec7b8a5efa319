//! Explains why a service is not running: how its most recent tasks ended, which image the nodes cannot get, and which
//! requirements the nodes do not meet.

use crate::placement_constraint;
use crate::plan::node_suitability::{TaskReservation, explain_unschedulable, format_node_names, node_display_name};
use crate::plan::scheduler::held_room::{find_node_of_data, successor_of};
use crate::plan::tasks::recent_failures::FAILURES_WINDOW;
use crate::plan::tasks::slots::{
    SlotKey, SlotTasks, active_tasks, has_exited_on_its_own, is_task_up_to_date, is_waiting_for_room,
    node_accepts_new_tasks, tasks_by_slot,
};
use crate::plan::updates::room::RoomCheck;
use crate::store::Store;
use crate::store_command::Object;
use skep_model::Timestamp;
use skep_model::node::Node;
use skep_model::service::{Service, ServiceMode, UpdateState};
use skep_model::task::{CRASH_LOOP_FAILURES, STARTED_WITHOUT_LISTENER, Task, TaskState, UNHEALTHY};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Prefix of the engine's error when an image is missing and could not be pulled.
const NO_IMAGE: &str = "No such image: ";
/// Prefix of the agent's error for a non-zero exit code.
const EXIT_CODE: &str = "task: non-zero exit (";
/// Maximum number of replicas whose failures are described. A few are enough, because a service may have thousands of
/// replicas and they mostly fail alike.
const SLOTS_MAX: usize = 10;

/// Explains why a service is not running, in one line per cause, the most general first.
pub(super) fn explain_service_failures(store: &Store, service: &Service, now: Timestamp) -> Vec<String> {
    let all = tasks_by_slot(store, service.id.as_str());
    let attempts: Vec<Vec<&Arc<Task>>> = all
        .values()
        .map(|slot| failed_tasks_of_slot(service, slot, now))
        .filter(|attempts| !attempts.is_empty())
        .collect();
    let mut lines = explain_pending_tasks(store, service, &all);
    lines.extend(explain_update_without_room(store, service, &all));
    let obstacle = service.update_status.as_ref().and_then(|status| status.message.split_once("update waits: "));
    lines.extend(obstacle.filter(|_| !is_waiting_for_room(service)).map(|(_, obstacle)| obstacle.to_owned()));
    lines.extend(service.troubles.iter().map(|(topic, reason)| format!("{topic}: {reason}")));
    lines.extend(explain_missing_images(store, service, &attempts));
    lines.extend(explain_rolled_back_update(store, service, &all, now));
    lines.extend(explain_closed_ports(&all));
    let frozen = all.values().flatten().filter(|task| task.is_active() && task.status.is_frozen());
    lines.extend(frozen.take(SLOTS_MAX).map(|task| format!("{} is {}", task.slot_name(), task.status.err)));
    let others: Vec<String> =
        attempts.iter().filter_map(|attempts| describe_task_exits(store, service, attempts, now)).collect();
    let more = others.len().saturating_sub(SLOTS_MAX);
    lines.extend(others.into_iter().take(SLOTS_MAX));
    if more > 0 {
        lines.push(format!("{more} more replicas had tasks that failed"));
    }
    lines
}

/// Explains why a service's pending tasks cannot be scheduled. One explanation covers all tasks with the same spec.
fn explain_pending_tasks(store: &Store, service: &Service, all: &BTreeMap<SlotKey, SlotTasks>) -> Vec<String> {
    let waits = |task: &&Arc<Task>| task.is_active() && task.status.state == TaskState::Pending;
    let mut lines: Vec<String> = Vec::new();
    let waiting = all.values().flatten().filter(waits);
    match waiting.clone().find(|task| task.node_id.as_str().is_empty()) {
        Some(task) => {
            lines.extend(explain_unschedulable(store, &tie_to_node_of_data(store, service, Task::clone(task))));
        }
        None => waiting.take(SLOTS_MAX).for_each(|task| lines.extend(explain_unschedulable(store, task))),
    }
    // A global service gets no task on an ineligible node, so it may have no tasks at all.
    if all.is_empty()
        && service.schedule.is_none()
        && matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob)
    {
        let spec = Arc::new(service.spec.task.clone());
        lines.extend(explain_unschedulable(store, &Task { service_id: service.id.clone(), spec, ..Task::default() }));
    }
    lines.dedup();
    lines
}

fn tie_to_node_of_data(store: &Store, service: &Service, mut task: Task) -> Task {
    if let Some(node) = find_node_of_data(store, service, &task) {
        task.node_id.clone_from(&node.id);
    }
    task
}

/// Explains an update in which a running task is not replaced, because no node takes its successor.
fn explain_update_without_room(store: &Store, service: &Service, all: &BTreeMap<SlotKey, SlotTasks>) -> Vec<String> {
    let is_outdated =
        |task: &&Arc<Task>| task.status.state == TaskState::Running && !is_task_up_to_date(store, service, task);
    let mut room = RoomCheck::default();
    for slot in all.values() {
        let Some(old) = active_tasks(slot).find(is_outdated) else { continue };
        let has_waiting_successor = active_tasks(slot).any(|task| task.status.state == TaskState::Pending);
        if !has_waiting_successor && !is_waiting_for_room(service) {
            continue;
        }
        match room.find_obstacle(store, service, old) {
            None if has_waiting_successor && TaskReservation::is_needed_by(old) => {
                return vec![format!(
                    "{} has the room that its successor needs: give the service the update order stop-first, or add a node",
                    old.slot_name()
                )];
            }
            Some(obstacle) if !has_waiting_successor => {
                // Counts the room of the task itself as free, as the update does.
                let mut rest = store.clone();
                rest.remove_from_working_copy(&Object::Task(Arc::clone(old)).key());
                let successor = tie_to_node_of_data(store, service, successor_of(service, old));
                let advice = format!("make room, or undo the update: skep service rollback {}", service.spec.name);
                return [vec![obstacle], explain_unschedulable(&rest, &successor), vec![advice]].concat();
            }
            _ => {}
        }
    }
    Vec::new()
}

/// Explains why the last update was rolled back automatically, as long as its failed task is in the task history.
fn explain_rolled_back_update(
    store: &Store,
    service: &Service,
    all: &BTreeMap<SlotKey, SlotTasks>,
    now: Timestamp,
) -> Option<String> {
    use UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};
    let status = service.update_status.as_ref()?;
    // Only a rollback that a user requested leaves a previous spec.
    if !matches!(status.state, RollbackStarted | RollbackPaused | RollbackCompleted) || service.previous_spec.is_some()
    {
        return None;
    }
    let is_cause = |task: &&Arc<Task>| {
        has_exited_on_its_own(task) && task.spec_version != service.spec_version && task.ended_at <= status.started_at
    };
    let failed = all.values().flatten().filter(is_cause).max_by_key(|task| task.ended_at)?;
    let node = store.node(failed.node_id.as_str()).map_or(failed.node_id.as_str(), |node| node_display_name(node));
    Some(format!(
        "the last update was rolled back: {} ended {} s ago on {node}, {}",
        failed.slot_name(),
        now.duration_since(failed.ended_at).as_secs(),
        describe_exit(failed)
    ))
}

/// Returns one line for each distinct way in which running tasks do not listen on their ports.
fn explain_closed_ports(all: &BTreeMap<SlotKey, SlotTasks>) -> Vec<String> {
    let mut first_task_by_problem: BTreeMap<&str, &Task> = BTreeMap::new();
    for task in all.values().flatten().filter(|task| task.is_active() && task.status.state == TaskState::Running) {
        let status = &task.status;
        let error = status.is_not_listening().then_some(status.err.as_str());
        if let Some(problem) = error.or_else(|| status.message.strip_prefix(STARTED_WITHOUT_LISTENER)) {
            first_task_by_problem.entry(problem).or_insert(task);
        }
    }
    let problems = first_task_by_problem.into_iter().take(SLOTS_MAX);
    problems.map(|(problem, task)| format!("{} runs, but {problem}", task.slot_name())).collect()
}

/// Returns the tasks of one replica (`slot`) that have the service's current spec and terminated unexpectedly, oldest
/// first. Returns none if the replica has a running task and its last failure is not recent.
fn failed_tasks_of_slot<'s>(service: &Service, slot: &'s SlotTasks, now: Timestamp) -> Vec<&'s Arc<Task>> {
    let is_failure = |task: &&Arc<Task>| {
        let done = service.spec.mode.is_job() && task.status.state == TaskState::Complete;
        has_exited_on_its_own(task) && !done && task.spec_version == service.spec_version
    };
    let found: Vec<&Arc<Task>> = slot.iter().filter(is_failure).collect();
    let runs = slot.iter().any(|task| task.is_active() && task.status.state == TaskState::Running);
    let recent = found.last().is_some_and(|last| last.ended_at.saturating_add(FAILURES_WINDOW) > now);
    if runs && !recent { Vec::new() } else { found }
}

/// Returns one line for each image whose absence caused a replica's most recent task to be rejected. `attempts` holds
/// the failed tasks of each replica.
fn explain_missing_images(store: &Store, service: &Service, attempts: &[Vec<&Arc<Task>>]) -> Vec<String> {
    let refused = |task: &&Arc<Task>| task.status.err.starts_with(NO_IMAGE);
    let last: BTreeMap<&str, &Arc<Task>> = attempts
        .iter()
        .filter_map(|attempts| attempts.last())
        .filter(|task| refused(task))
        .map(|task| (&task.status.err[NO_IMAGE.len()..], *task))
        .collect();
    let tried = |node: &Node| {
        let on_it = |task: &&Arc<Task>| {
            refused(task)
                && (task.node_id == node.id || task.earlier_failures.iter().any(|failure| failure.node == node.id))
        };
        attempts.iter().flatten().any(on_it)
    };
    let line = |reason: &str| {
        let suits = |node: &&Arc<Node>| {
            node_accepts_new_tasks(node)
                && placement_constraint::node_satisfies_placement(&service.spec.task.placement, node)
        };
        let all = store.nodes().filter(suits).all(|node| tried(node));
        let who = if all {
            "no node can".to_owned()
        } else {
            format!("{} cannot", format_node_names(store.nodes().map(|node| &**node).filter(|node| tried(node))))
        };
        format!("{who} get the image {reason}")
    };
    last.keys().map(|reason| line(reason)).collect()
}

/// Describes how often a replica has failed, and how it last exited. `attempts` are its failed tasks, oldest first.
fn describe_task_exits(store: &Store, service: &Service, attempts: &[&Arc<Task>], now: Timestamp) -> Option<String> {
    let first = attempts.first()?;
    let last = attempts.last()?;
    if last.status.err.starts_with(NO_IMAGE) {
        return None;
    }
    let how = describe_exit(last);
    let node = store.node(last.node_id.as_str()).map_or(last.node_id.as_str(), |node| node_display_name(node));
    let started = attempts.iter().any(|task| task.status.container.is_some());
    let look = if started { format!(" (skep service logs {})", service.spec.name) } else { String::new() };
    let slot = last.slot_name();
    let (count, since) = match last.earlier_failures.first() {
        // The history limit has removed some of the failed tasks.
        Some(oldest) if last.earlier_failures.len() >= attempts.len() => (last.earlier_failures.len() + 1, oldest.at),
        _ => (attempts.len(), first.ended_at),
    };
    Some(match count {
        1 => format!("{slot} ended {} s ago on {node}, {how}{look}", now.duration_since(last.ended_at).as_secs()),
        count => {
            let seconds = now.duration_since(since).as_secs();
            let is_loop = count >= CRASH_LOOP_FAILURES && started && last.status.state == TaskState::Failed;
            let title = if is_loop { "crash loop: " } else { "" };
            let advice = match last.status.state {
                TaskState::Complete => "; for a command that should run once, set restart: \"no\" or use a job",
                _ => "",
            };
            format!("{title}{slot} ended {count} times in the last {seconds} s, last on {node} {how}{look}{advice}")
        }
    })
}

/// Describes how a task ended, such as `with exit code 1`.
pub(crate) fn describe_exit(task: &Task) -> String {
    // The exit code of an unhealthy task comes from the signal that stopped it.
    if let Some((_, detail)) = task.status.err.split_once(UNHEALTHY) {
        return format!("as unhealthy{detail}");
    }
    match (&task.status.container, task.status.err.as_str()) {
        (Some(container), "") => format!("with exit code {}", container.exit_code),
        (Some(container), err) if err.starts_with(EXIT_CODE) => {
            let more = err.split_once("): ").map_or(String::new(), |(_, more)| format!(" ({more})"));
            format!("with exit code {}{more}", container.exit_code)
        }
        (_, "") => "without a reason".to_owned(),
        (_, err) => format!("with: {err}"),
    }
}
