//! Implements `depends_on` for stacks: a service is deployed only after its dependencies meet their conditions.

use super::failure_report::{fetch_latest_log_line, report_failure, report_timeout};
use super::progress::{self, ServiceProgress};
use super::progress_timeout::ProgressTimeout;
use crate::{Result, Session};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a wait in which nothing changes says so. A migration may run for hours, or hang on a lock.
const REMINDER_INTERVAL: Duration = Duration::from_secs(20);
/// How long `service_started` in a compose file waits for a health check. Compose does not wait at all, so the check
/// may need the very service that waits.
const HEALTH_WAIT_MAX: Duration = Duration::from_secs(20);

/// One entry of `depends_on`, with the full names of both services.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DependencyWait {
    /// Empty if the whole stack waits.
    pub service: String,
    pub needed: String,
    pub condition: Condition,
    pub is_required: bool,
    /// Whether the needed service has a health check.
    pub has_health_check: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Condition {
    #[default]
    Started,
    Healthy,
    Completed,
}

/// Waits until the needed service meets the condition. `limit` is the progress timeout.
///
/// # Errors
/// The dependency is required, and has failed or makes no progress, or the daemon returns an error.
pub async fn wait_for_dependency(session: &dyn Session, dependency: &DependencyWait, limit: Duration) -> Result {
    match wait_for_condition(session, dependency, limit).await {
        Err(failure) if !dependency.is_required && !failure.is_unavailable() => {
            session.notify(format!("WARNING: optional dependency: {failure}"));
            Ok(())
        }
        result => result,
    }
}

async fn wait_for_condition(session: &dyn Session, dependency: &DependencyWait, limit: Duration) -> Result {
    let DependencyWait { service, needed, .. } = dependency;
    let goal = match dependency.condition {
        Condition::Completed => "to complete",
        Condition::Healthy => "to be healthy",
        Condition::Started if dependency.has_health_check => "to be healthy",
        Condition::Started => "to run",
    };
    let mut last_printed = String::new();
    let begin = Instant::now();
    let mut printed_at = begin;
    let mut timeout = match dependency.condition {
        Condition::Completed => ProgressTimeout::awaiting_completion(limit),
        Condition::Healthy | Condition::Started => ProgressTimeout::new(limit),
    };
    let subject = match service.as_str() {
        "" => needed.clone(),
        _ => format!("service {service} waits for {needed} {goal}, which"),
    };
    loop {
        let snapshot = progress::fetch_snapshot(session, needed).await?;
        let line = match evaluate_depends_on(&snapshot.progress, dependency.condition) {
            ConditionStatus::Reached => return Ok(()),
            ConditionStatus::Failed(reason) => {
                return Err(report_failure(session, &snapshot, &format!("{subject} failed: {reason}")).await);
            }
            ConditionStatus::Wait(_)
                if dependency.condition == Condition::Started
                    && begin.elapsed() >= HEALTH_WAIT_MAX.min(limit / 2)
                    && has_started_for_compose(&snapshot) =>
            {
                return Ok(());
            }
            ConditionStatus::Wait(detail) => format!("Waiting for service {needed} {goal} {detail}"),
        };
        if line != last_printed {
            session.show_progress(line.clone());
            printed_at = Instant::now();
        } else if printed_at.elapsed() >= REMINDER_INTERVAL {
            let log = fetch_latest_log_line(session, &snapshot).await;
            let log = log.map(|line| format!("; its last log line: {line}")).unwrap_or_default();
            session.show_progress(format!(
                "Still waiting for service {needed} after {} s{log}",
                begin.elapsed().as_secs()
            ));
            printed_at = Instant::now();
        }
        last_printed = line;
        if timeout.has_expired(session, std::slice::from_ref(&snapshot)).await {
            let headline = format!("{subject} has made {}", timeout.describe());
            return Err(report_timeout(session, &[(&snapshot, headline)]).await);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_started_for_compose(snapshot: &progress::ServiceSnapshot) -> bool {
    snapshot.service.spec.labels.contains_key(skep_settings::COMPOSE_READING_LABEL)
        && snapshot.tasks.iter().any(|task| task.status.state == "starting")
}

#[derive(Debug, PartialEq, Eq)]
enum ConditionStatus {
    Reached,
    /// The dependency does not meet its condition yet. Holds the text to show: its task count, such as `(1/2)`, and its
    /// newest error.
    Wait(String),
    Failed(String),
}

/// Decides whether a dependency meets `condition`. Health needs no separate query, because a task with a health check
/// only becomes RUNNING once the check passes.
fn evaluate_depends_on(progress: &ServiceProgress, condition: Condition) -> ConditionStatus {
    let (have, failed) = match condition {
        Condition::Completed => (progress.completed, None),
        Condition::Healthy if progress.over > 0 && !progress.is_job => {
            (progress.running, Some("its task ended".to_owned()))
        }
        Condition::Started | Condition::Healthy => (progress.converged_slot_count(), None),
    };
    if let Some(reason) = progress.ended.clone().or(failed) {
        return ConditionStatus::Failed(reason);
    }
    if have >= progress.wanted && !progress.partial {
        return ConditionStatus::Reached;
    }
    let error = progress.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    ConditionStatus::Wait(format!("({have}/{}){error}", progress.wanted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use crate::wait::progress::compute_progress;
    use serde_json::{Value, json};
    use skep_api_types::task::Task;

    fn task(slot: u64, state: &str, error: &str) -> Value {
        let desired = if matches!(state, "complete" | "failed" | "rejected") { "shutdown" } else { "running" };
        json!({"Slot": slot, "DesiredState": desired, "Status": {"State": state, "Err": error}})
    }

    fn replicated(replicas: u64, condition: &str) -> Value {
        let task = json!({"RestartPolicy": {"Condition": condition}});
        json!({"Spec": {"Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": task}})
    }

    fn check(service: &Value, tasks: &[Value], condition: Condition, expect: ConditionStatus) {
        assert_eq!(
            evaluate_depends_on(
                &compute_progress(
                    &decode_test_json(service.clone()),
                    decode_test_json::<Vec<Task>>(json!(tasks)).iter()
                ),
                condition
            ),
            expect,
            "{condition:?}: {service} {tasks:?}"
        );
    }

    fn wait(detail: &str) -> ConditionStatus {
        ConditionStatus::Wait(detail.into())
    }

    #[test]
    fn all_replicas_must_run() {
        let two = replicated(2, "any");
        check(&two, &[task(1, "running", ""), task(2, "starting", "")], Condition::Healthy, wait("(1/2)"));
        let all = [task(1, "running", ""), task(2, "failed", "x"), task(2, "running", "")];
        check(&two, &all, Condition::Started, ConditionStatus::Reached);
        check(&replicated(0, "any"), &[], Condition::Started, ConditionStatus::Reached);
    }

    #[test]
    fn errors_show_and_failures_without_restart_end_the_wait() {
        let bad = [task(1, "rejected", "No such image: x")];
        check(&replicated(1, "any"), &bad, Condition::Started, wait("(0/1): No such image: x"));
        check(&replicated(1, "none"), &bad, Condition::Completed, ConditionStatus::Failed("No such image: x".into()));
        let mut paused = replicated(1, "any");
        paused["UpdateStatus"] = json!({"State": "paused", "Message": "update paused"});
        check(&paused, &[], Condition::Started, ConditionStatus::Failed("update paused".into()));
    }

    #[test]
    fn a_task_that_ended_was_started_and_is_not_healthy() {
        let once = replicated(1, "none");
        let ended = [task(1, "complete", "")];
        check(&once, &ended, Condition::Completed, ConditionStatus::Reached);
        check(&once, &ended, Condition::Started, ConditionStatus::Reached);
        check(&once, &ended, Condition::Healthy, ConditionStatus::Failed("its task ended".into()));
        // The task counts as completed even if it keeps being restarted.
        let again = [task(1, "complete", ""), task(1, "ready", "")];
        check(&replicated(1, "any"), &again, Condition::Completed, ConditionStatus::Reached);
    }

    #[test]
    fn a_migration_that_a_shutdown_has_stopped_has_failed() {
        let once = json!({"RestartPolicy": {"Condition": "none"}});
        let job = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 1}}, "TaskTemplate": once}, "JobStatus": {}});
        let stopped = json!({"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "shutdown"}});
        check(&job, &[stopped.clone(), task(1, "running", "")], Condition::Completed, wait("(0/1)"));
        check(
            &job,
            &[stopped],
            Condition::Completed,
            ConditionStatus::Failed("its task failed or was stopped, as by a drain or a reboot".into()),
        );
    }

    #[test]
    fn jobs_count_completions_on_every_node() {
        let job = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 2}}}, "JobStatus": {}});
        let tasks = [task(0, "complete", ""), task(1, "complete", "")];
        check(&job, &tasks, Condition::Completed, ConditionStatus::Reached);
        check(&job, &tasks, Condition::Started, ConditionStatus::Reached);
        let everywhere = json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {}});
        let on =
            |node: &str, state: &str| json!({"NodeID": node, "DesiredState": "complete", "Status": {"State": state}});
        check(&everywhere, &[], Condition::Completed, wait("(0/0)"));
        check(&everywhere, &[on("a", "complete"), on("b", "running")], Condition::Completed, wait("(1/2)"));
        check(&everywhere, &[on("a", "complete"), on("b", "complete")], Condition::Completed, ConditionStatus::Reached);
    }
}
