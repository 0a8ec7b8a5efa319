//! Implements `depends_on` for stacks: a service is deployed only after its dependencies meet their conditions.

use crate::cmd::service::failure_report::{fetch_latest_log_line, report_failure, report_timeout};
use crate::cmd::service::progress::{self, ServiceProgress};
use crate::cmd::service::progress_timeout::ProgressTimeout;
use crate::flags::service_settings::ProgressTimeoutFlag;
use crate::{Client, CommandResult};
use skep_compose::{Dependency, DependsOnCondition, StackService};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a wait in which nothing changes says so. A migration may run for hours, or hang on a lock.
const REMINDER_INTERVAL: Duration = Duration::from_secs(20);

/// Waits for the dependencies of `service`, printing progress.
///
/// # Errors
/// A required dependency failed or makes no progress, or the daemon returns an error.
pub(super) async fn wait_for_dependencies(
    client: &Client,
    service: &StackService,
    all: &[StackService],
    quiet: bool,
    limit: ProgressTimeoutFlag,
) -> CommandResult {
    for dependency in &service.depends_on {
        let Some(needed) = all.iter().find(|other| other.key == dependency.service) else { continue };
        match wait_for_dependency(client, service, needed, dependency, quiet, limit).await {
            Err(failure) if !dependency.required => eprintln!("WARNING: optional dependency: {failure}"),
            other => other?,
        }
    }
    Ok(())
}

/// Waits for those of the `deployed` services that one of `all` needs to complete, such as migrations.
///
/// An unchanged service does not wait for its dependencies, and a migration that is still running has not succeeded.
///
/// # Errors
/// One of them failed or makes no progress, or the daemon returns an error.
pub(super) async fn wait_for_completions(
    client: &Client,
    deployed: &[StackService],
    all: &[StackService],
    quiet: bool,
    limit: ProgressTimeoutFlag,
) -> CommandResult {
    // A scheduled job only runs when it is due.
    for needed in deployed.iter().filter(|service| !service.spec.labels.contains_key(skep_settings::SCHEDULE)) {
        let awaits = |dependency: &&Dependency| {
            dependency.service == needed.key
                && dependency.required
                && dependency.condition == DependsOnCondition::Completed
        };
        let dependent = all.iter().find_map(|service| Some((service, service.depends_on.iter().find(awaits)?)));
        if let Some((service, dependency)) = dependent {
            wait_for_dependency(client, service, needed, dependency, quiet, limit).await?;
        }
    }
    Ok(())
}

async fn wait_for_dependency(
    client: &Client,
    service: &StackService,
    needed: &StackService,
    dependency: &Dependency,
    quiet: bool,
    limit: ProgressTimeoutFlag,
) -> CommandResult {
    let goal = match dependency.condition {
        DependsOnCondition::Completed => "to complete",
        DependsOnCondition::Healthy => "to be healthy",
        DependsOnCondition::Started if needed.has_health_check => "to be healthy",
        DependsOnCondition::Started => "to run",
    };
    let mut last_printed = String::new();
    let begin = Instant::now();
    let mut printed_at = begin;
    let mut timeout = match dependency.condition {
        DependsOnCondition::Completed => ProgressTimeout::awaiting_completion(limit.progress_timeout),
        DependsOnCondition::Healthy | DependsOnCondition::Started => ProgressTimeout::new(limit.progress_timeout),
    };
    let waits = format!("service {} waits for {} {goal}", service.name, needed.name);
    loop {
        let snapshot = progress::fetch_snapshot(client, &needed.name).await?;
        let line = match evaluate_depends_on(&snapshot.progress, dependency.condition) {
            DependsOnConditionStatus::Reached => return Ok(()),
            DependsOnConditionStatus::Failed(reason) => {
                return Err(report_failure(client, &snapshot, &format!("{waits}, which failed: {reason}")).await);
            }
            DependsOnConditionStatus::Wait(detail) => format!("Waiting for service {} {goal} {detail}", needed.name),
        };
        if !quiet && line != last_printed {
            println!("{line}");
            printed_at = Instant::now();
        } else if !quiet && printed_at.elapsed() >= REMINDER_INTERVAL {
            let log = fetch_latest_log_line(client, &snapshot).await;
            let log = log.map(|line| format!("; its last log line: {line}")).unwrap_or_default();
            println!("Still waiting for service {} after {} s{log}", needed.name, begin.elapsed().as_secs());
            printed_at = Instant::now();
        }
        last_printed = line;
        if timeout.has_expired(client, std::slice::from_ref(&snapshot)).await {
            let headline = format!("{waits}, which has made {}", timeout.describe());
            return Err(report_timeout(client, &[(&snapshot, headline)]).await);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum DependsOnConditionStatus {
    Reached,
    /// The dependency does not meet its condition yet. Holds the text to show: its task count, such as `(1/2)`, and its
    /// newest error.
    Wait(String),
    Failed(String),
}

/// Decides whether a dependency meets `condition`. Health needs no separate query, because a task with a health check
/// only becomes RUNNING once the check passes.
fn evaluate_depends_on(progress: &ServiceProgress, condition: DependsOnCondition) -> DependsOnConditionStatus {
    let (have, failed) = match condition {
        DependsOnCondition::Completed => (progress.completed, None),
        DependsOnCondition::Healthy if progress.over > 0 && !progress.is_job => {
            (progress.running, Some("its task ended".to_owned()))
        }
        DependsOnCondition::Started | DependsOnCondition::Healthy => (progress.converged_slot_count(), None),
    };
    if let Some(reason) = progress.ended.clone().or(failed) {
        return DependsOnConditionStatus::Failed(reason);
    }
    if have >= progress.wanted && !progress.partial {
        return DependsOnConditionStatus::Reached;
    }
    let error = progress.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    DependsOnConditionStatus::Wait(format!("({have}/{}){error}", progress.wanted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::service::progress::compute_progress;
    use crate::response::decode_test_json;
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

    fn check(service: &Value, tasks: &[Value], condition: DependsOnCondition, expect: DependsOnConditionStatus) {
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

    fn wait(detail: &str) -> DependsOnConditionStatus {
        DependsOnConditionStatus::Wait(detail.into())
    }

    #[test]
    fn all_replicas_must_run() {
        let two = replicated(2, "any");
        check(&two, &[task(1, "running", ""), task(2, "starting", "")], DependsOnCondition::Healthy, wait("(1/2)"));
        let all = [task(1, "running", ""), task(2, "failed", "x"), task(2, "running", "")];
        check(&two, &all, DependsOnCondition::Started, DependsOnConditionStatus::Reached);
        check(&replicated(0, "any"), &[], DependsOnCondition::Started, DependsOnConditionStatus::Reached);
    }

    #[test]
    fn errors_show_and_failures_without_restart_end_the_wait() {
        let bad = [task(1, "rejected", "No such image: x")];
        check(&replicated(1, "any"), &bad, DependsOnCondition::Started, wait("(0/1): No such image: x"));
        check(
            &replicated(1, "none"),
            &bad,
            DependsOnCondition::Completed,
            DependsOnConditionStatus::Failed("No such image: x".into()),
        );
        let mut paused = replicated(1, "any");
        paused["UpdateStatus"] = json!({"State": "paused", "Message": "update paused"});
        check(&paused, &[], DependsOnCondition::Started, DependsOnConditionStatus::Failed("update paused".into()));
    }

    #[test]
    fn a_task_that_ended_was_started_and_is_not_healthy() {
        let once = replicated(1, "none");
        let ended = [task(1, "complete", "")];
        check(&once, &ended, DependsOnCondition::Completed, DependsOnConditionStatus::Reached);
        check(&once, &ended, DependsOnCondition::Started, DependsOnConditionStatus::Reached);
        check(&once, &ended, DependsOnCondition::Healthy, DependsOnConditionStatus::Failed("its task ended".into()));
        // The task counts as completed even if it keeps being restarted.
        let again = [task(1, "complete", ""), task(1, "ready", "")];
        check(&replicated(1, "any"), &again, DependsOnCondition::Completed, DependsOnConditionStatus::Reached);
    }

    #[test]
    fn jobs_count_completions_on_every_node() {
        let job = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 2}}}, "JobStatus": {}});
        let tasks = [task(0, "complete", ""), task(1, "complete", "")];
        check(&job, &tasks, DependsOnCondition::Completed, DependsOnConditionStatus::Reached);
        check(&job, &tasks, DependsOnCondition::Started, DependsOnConditionStatus::Reached);
        let everywhere = json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {}});
        let on =
            |node: &str, state: &str| json!({"NodeID": node, "DesiredState": "complete", "Status": {"State": state}});
        check(&everywhere, &[], DependsOnCondition::Completed, wait("(0/0)"));
        check(&everywhere, &[on("a", "complete"), on("b", "running")], DependsOnCondition::Completed, wait("(1/2)"));
        check(
            &everywhere,
            &[on("a", "complete"), on("b", "complete")],
            DependsOnCondition::Completed,
            DependsOnConditionStatus::Reached,
        );
    }
}
