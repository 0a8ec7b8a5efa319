//! Alerts about the updates and tasks of services.

use super::reboots::may_wait_for_reboot;
use super::{Alert, AlertKind, Observation, jobs};
use crate::backups;
use crate::plan::{failures_before_restart, most_recent_failures_of_a_replica};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::node::NodeState;
use skep_model::service::{RestartCondition, Service, ServiceMode, UpdateState};
use skep_model::task::{CRASH_LOOP_FAILURES, ONE_OFF_LABEL, Task, TaskState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Long enough for a task to be replaced, or to fail over.
const REPLICAS_DELAY: Duration = Duration::from_secs(60);
/// How long an update or a restore may keep a service below its replicas.
const UPDATE_DURATION_MAX: Duration = Duration::from_secs(600);

pub(super) fn observe_service(
    store: &Store,
    service: &Service,
    is_in_release: bool,
    now: Timestamp,
    found: &mut Observation,
) {
    // A person waits for the result of `stack run`.
    if service.spec.task.container.labels.contains_key(ONE_OFF_LABEL) {
        return;
    }
    let tasks: Vec<Arc<Task>> = store.tasks_of_service(service.id.as_str()).cloned().collect();
    let is_crashing = most_recent_failures_of_a_replica(service, &tasks, now) >= CRASH_LOOP_FAILURES;
    if service.spec.mode.is_job() {
        match &service.schedule {
            Some(schedule) => jobs::observe_schedule(store, service, schedule, &tasks, now, found),
            // A failed migration fails its release, which has its own alert.
            None if is_in_release => {}
            None => jobs::observe_job(service, &tasks, is_crashing, found),
        }
        return;
    }
    if !is_in_release {
        observe_update(service, found);
    }
    let is_crashing = is_crashing || failures_before_restart(service, &tasks, now) >= CRASH_LOOP_FAILURES;
    if is_crashing {
        found.add(diagnosed_alert(AlertKind::CrashLoop, service, "is in a crash loop", String::new(), "logs"));
    }
    let is_updating = service.update_status.as_ref().is_some_and(|status| {
        matches!(status.state, UpdateState::Updating | UpdateState::RollbackStarted)
            && now.duration_since(status.started_at) < UPDATE_DURATION_MAX
    });
    let (serving, wanted) = count_replicas(store, service, &tasks);
    if is_crashing || (is_updating && serving < wanted) {
        found.leave_undecided(AlertKind::BelowReplicas, &subject(service));
    } else if serving < wanted {
        let cause = format!("{serving} of {wanted} serve");
        let alert = diagnosed_alert(AlertKind::BelowReplicas, service, "lacks replicas", cause, "why");
        let starting = tasks.iter().filter(|task| is_at_first_start(task, now)).count() as u64;
        let is_expected = serving + starting >= wanted || may_wait_for_reboot(store, &tasks, now);
        found.add(Alert { delay: REPLICAS_DELAY, is_expected, ..alert });
    } else if let Some(cause) = backups::unfinished_restore::explain(&service.spec) {
        let alert = diagnosed_alert(AlertKind::BelowReplicas, service, "is stopped for a restore", cause, "why");
        found.add(Alert { delay: UPDATE_DURATION_MAX, ..alert });
    } else if wanted == 0 && should_run_somewhere(service, &tasks) {
        let alert =
            diagnosed_alert(AlertKind::BelowReplicas, service, "lacks replicas", "no node runs it".into(), "why");
        found.add(Alert { delay: REPLICAS_DELAY, is_expected: may_wait_for_reboot(store, &tasks, now), ..alert });
    }
}

/// Whether the task is pulling its image or becoming healthy, as after a deploy or a reboot.
fn is_at_first_start(task: &Task, now: Timestamp) -> bool {
    task.is_active()
        && (TaskState::Assigned..TaskState::Running).contains(&task.status.state)
        && task.earlier_failures.is_empty()
        && now.duration_since(task.meta.created_at) < UPDATE_DURATION_MAX
}

/// A global service has no task on a node that does not suit it, so no missing task shows that it runs nowhere.
fn should_run_somewhere(service: &Service, tasks: &[Arc<Task>]) -> bool {
    let may_end = service.spec.task.restart.condition != RestartCondition::Any;
    let is_done = may_end && tasks.iter().any(|task| task.status.state == TaskState::Complete);
    service.spec.mode == ServiceMode::Global && !is_done && !crate::autoscaling::is_stopped(&service.spec)
}

pub(super) fn subject(service: &Service) -> String {
    format!("service {}", service.spec.name)
}

/// `verb` is the subcommand of `skep service` to run next.
fn diagnosed_alert(kind: AlertKind, service: &Service, predicate: &str, cause: String, verb: &str) -> Alert {
    let command = format!("skep service {verb} {}", service.spec.name);
    Alert { diagnosed: Some(service.id.clone()), ..Alert::new(kind, subject(service), predicate, cause, command) }
}

/// Returns how many replicas serve or have completed their work, and how many should.
fn count_replicas(store: &Store, service: &Service, tasks: &[Arc<Task>]) -> (u64, u64) {
    let serves = |task: &Task| {
        task.is_active()
            && task.status.state == TaskState::Running
            && !task.status.is_frozen()
            && !task.status.is_not_listening()
            && store.node(task.node_id.as_str()).is_some_and(|node| node.status.state != NodeState::Down)
    };
    let ServiceMode::Replicated { replicas } = service.spec.mode else {
        let wanted = tasks.iter().filter(|task| task.is_active());
        return (wanted.clone().filter(|task| serves(task)).count() as u64, wanted.count() as u64);
    };
    let may_end = service.spec.task.restart.condition != RestartCondition::Any;
    let is_done =
        |task: &Task| may_end && task.status.state == TaskState::Complete && task.spec_version == service.spec_version;
    let slots: BTreeSet<u64> =
        tasks.iter().filter(|task| serves(task) || is_done(task)).map(|task| task.slot).collect();
    (slots.len() as u64, replicas)
}

fn observe_update(service: &Service, found: &mut Observation) {
    let is_abandoned = service.abandoned_update().is_some();
    let service = &*service.as_requested();
    let Some(status) = &service.update_status else { return };
    // Only a rollback that a user has requested leaves a previous spec.
    let is_manual_rollback = service.previous_spec.is_some();
    let (cause, verb) = match status.state {
        UpdateState::Completed => return,
        UpdateState::RollbackCompleted if is_manual_rollback => return,
        UpdateState::Updating | UpdateState::RollbackStarted => {
            return found.leave_undecided(AlertKind::DeployFailed, &subject(service));
        }
        _ if is_abandoned => ("it runs as before", "why"),
        UpdateState::Paused => ("the update is paused", "rollback"),
        UpdateState::RollbackPaused => ("the rollback has failed too", "why"),
        UpdateState::RollbackCompleted => ("it runs the previous version", "why"),
    };
    let alert = diagnosed_alert(AlertKind::DeployFailed, service, "failed to deploy", cause.into(), verb);
    found.add(Alert { occurred_at: status.started_at, ..alert });
}
