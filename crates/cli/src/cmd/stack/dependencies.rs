//! Implements `depends_on` for stacks: a service is deployed only after its dependencies meet their conditions.

use crate::cmd::service::progress::{self, ServiceProgress};
use crate::{Client, Outcome};
use anyhow::anyhow;
use skep_compose::{Condition, Dependency, Service};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for the dependencies of `service`, printing progress.
///
/// # Errors
/// A required dependency failed, or the daemon returns an error.
pub(super) async fn wait(client: &Client, service: &Service, all: &[Service], quiet: bool) -> Outcome {
    for dependency in &service.depends_on {
        let Some(needed) = all.iter().find(|other| other.key == dependency.service) else { continue };
        match wait_for_dependency(client, service, needed, dependency, quiet).await {
            Err(failure) if !dependency.required => eprintln!("WARNING: optional dependency: {failure}"),
            other => other?,
        }
    }
    Ok(())
}

async fn wait_for_dependency(
    client: &Client,
    service: &Service,
    needed: &Service,
    dependency: &Dependency,
    quiet: bool,
) -> Outcome {
    let goal = match dependency.condition {
        Condition::Completed => "to complete",
        Condition::Healthy => "to be healthy",
        Condition::Started if needed.has_health_check => "to be healthy",
        Condition::Started => "to run",
    };
    let mut last_printed = String::new();
    loop {
        let (_, progress) = progress::fetch_progress(client, &needed.name).await?;
        let line = match evaluate_condition(&progress, dependency.condition) {
            DependencyStatus::Reached => return Ok(()),
            DependencyStatus::Failed(reason) => {
                let text = format!("service {} waits for {} {goal}, which failed", service.name, needed.name);
                return Err(anyhow!("{text}: {reason}").into());
            }
            DependencyStatus::Wait(detail) => format!("Waiting for service {} {goal} {detail}", needed.name),
        };
        if !quiet && line != last_printed {
            println!("{line}");
        }
        last_printed = line;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum DependencyStatus {
    Reached,
    /// The dependency does not meet its condition yet. Holds the text to show: its task count, such as `(1/2)`, and its
    /// newest error.
    Wait(String),
    Failed(String),
}

/// Decides whether a dependency meets `condition`. Health needs no separate query, because a task with a health check
/// only becomes RUNNING once the check passes.
fn evaluate_condition(progress: &ServiceProgress, condition: Condition) -> DependencyStatus {
    let (have, failed) = match condition {
        Condition::Completed => (progress.completed, None),
        Condition::Healthy if progress.over > 0 && !progress.is_job => {
            (progress.running, Some("its task ended".to_owned()))
        }
        Condition::Started | Condition::Healthy => (progress.done(), None),
    };
    if let Some(reason) = progress.ended.clone().or(failed) {
        return DependencyStatus::Failed(reason);
    }
    if have >= progress.wanted && !progress.partial {
        return DependencyStatus::Reached;
    }
    let error = progress.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    DependencyStatus::Wait(format!("({have}/{}){error}", progress.wanted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::service::progress::compute_progress;
    use crate::response::typed;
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

    fn check(service: &Value, tasks: &[Value], condition: Condition, expect: DependencyStatus) {
        assert_eq!(
            evaluate_condition(
                &compute_progress(&typed(service.clone()), typed::<Vec<Task>>(json!(tasks)).iter()),
                condition
            ),
            expect,
            "{condition:?}: {service} {tasks:?}"
        );
    }

    fn wait(detail: &str) -> DependencyStatus {
        DependencyStatus::Wait(detail.into())
    }

    #[test]
    fn all_replicas_must_run() {
        let two = replicated(2, "any");
        check(&two, &[task(1, "running", ""), task(2, "starting", "")], Condition::Healthy, wait("(1/2)"));
        let all = [task(1, "running", ""), task(2, "failed", "x"), task(2, "running", "")];
        check(&two, &all, Condition::Started, DependencyStatus::Reached);
        check(&replicated(0, "any"), &[], Condition::Started, DependencyStatus::Reached);
    }

    #[test]
    fn errors_show_and_failures_without_restart_end_the_wait() {
        let bad = [task(1, "rejected", "No such image: x")];
        check(&replicated(1, "any"), &bad, Condition::Started, wait("(0/1): No such image: x"));
        check(&replicated(1, "none"), &bad, Condition::Completed, DependencyStatus::Failed("No such image: x".into()));
        let mut paused = replicated(1, "any");
        paused["UpdateStatus"] = json!({"State": "paused", "Message": "update paused"});
        check(&paused, &[], Condition::Started, DependencyStatus::Failed("update paused".into()));
    }

    #[test]
    fn a_task_that_ended_was_started_and_is_not_healthy() {
        let once = replicated(1, "none");
        let ended = [task(1, "complete", "")];
        check(&once, &ended, Condition::Completed, DependencyStatus::Reached);
        check(&once, &ended, Condition::Started, DependencyStatus::Reached);
        check(&once, &ended, Condition::Healthy, DependencyStatus::Failed("its task ended".into()));
        // The task counts as completed even if it keeps being restarted.
        let again = [task(1, "complete", ""), task(1, "ready", "")];
        check(&replicated(1, "any"), &again, Condition::Completed, DependencyStatus::Reached);
    }

    #[test]
    fn jobs_count_completions_on_every_node() {
        let job = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 2}}}, "JobStatus": {}});
        let tasks = [task(0, "complete", ""), task(1, "complete", "")];
        check(&job, &tasks, Condition::Completed, DependencyStatus::Reached);
        check(&job, &tasks, Condition::Started, DependencyStatus::Reached);
        let everywhere = json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {}});
        let on =
            |node: &str, state: &str| json!({"NodeID": node, "DesiredState": "complete", "Status": {"State": state}});
        check(&everywhere, &[], Condition::Completed, wait("(0/0)"));
        check(&everywhere, &[on("a", "complete"), on("b", "running")], Condition::Completed, wait("(1/2)"));
        check(
            &everywhere,
            &[on("a", "complete"), on("b", "complete")],
            Condition::Completed,
            DependencyStatus::Reached,
        );
    }
}
