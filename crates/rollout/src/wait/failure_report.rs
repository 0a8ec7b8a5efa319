//! The error with which a wait for a service ends: what happened, its causes, the failed task's last log lines, and the
//! next step.

use super::progress::{ServiceSnapshot, fetch_tasks, is_desired_state_active, is_not_listening};
use crate::{Error, Result, Session};
use serde_json::json;
use skep_api_types::container::ContainerDetails;
use skep_api_types::rebalance_and_explain::WhyResponse;
use skep_api_types::service::Service;
use skep_api_types::task::Task;
use skep_model::Timestamp;
use skep_model::service::PendingUpdate;
use skep_units::text::{short_id, truncate_with_ellipsis};
use std::time::Duration;

const LOG_HEADING: &str = "last log lines of task";
const HEALTH_CHECK_HEADING: &str = "the last health check exited with";
const NO_LOG: &str = "has printed nothing";
const LOG_LINES: usize = 10;
const LOG_LINE_CHARS_MAX: usize = 500;
/// Maximum number of causes in a report. `service why` lists all of them.
const CAUSES_MAX: usize = 5;
/// Timeout for each part of a report, because the failed task's node may not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the error for a service whose tasks will not reach their desired state. `headline` is its first line.
pub async fn report_failure(session: &dyn Session, snapshot: &ServiceSnapshot, headline: &str) -> Error {
    let mut lines = vec![headline.to_owned()];
    let is_repetition = |line: &String| !line.starts_with("    ") && headline.contains(line.trim());
    // No task has had a part in an update that has failed before it began.
    if !snapshot.service.update_message().contains(PendingUpdate::FAILED_MARKER) {
        lines.extend(explain(session, snapshot).await.into_iter().filter(|line| !is_repetition(line)));
    }
    Error { status: None, report: lines.join("\n"), next_step: next_step(&snapshot.service) }
}

/// Returns the error for a wait that timed out. `stalled` holds each service that is not ready, with its headline.
pub async fn report_timeout(session: &dyn Session, stalled: &[(&ServiceSnapshot, String)]) -> Error {
    let mut lines = Vec::new();
    for (snapshot, headline) in stalled {
        lines.push(headline.clone());
        lines.extend(explain(session, snapshot).await);
    }
    let next_step = Some("The swarm keeps trying. To wait longer, use --progress-timeout.".to_owned());
    Error { status: None, report: lines.join("\n"), next_step }
}

/// Returns a report in one line, without what the tasks have printed: alerts send it outside the swarm.
pub(crate) fn summarize(report: &str) -> String {
    let is_output =
        |line: &str| line.starts_with(LOG_HEADING) || line.starts_with(HEALTH_CHECK_HEADING) || line.ends_with(NO_LOG);
    let lines = report.lines().filter(|line| !line.starts_with("    ")).map(str::trim);
    lines.filter(|line| !is_output(line)).map(without_age).collect::<Vec<_>>().join("; ")
}

/// Removes `N s ago`, which is wrong in a stored text.
fn without_age(line: &str) -> String {
    match line.split_once(" s ago") {
        Some((before, after)) => format!("{}{after}", before.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end()),
        None => line.to_owned(),
    }
}

/// Returns the causes and the log lines. A part that cannot be fetched never hides the failure itself.
async fn explain(session: &dyn Session, snapshot: &ServiceSnapshot) -> Vec<String> {
    let path = format!("/services/{}/why", snapshot.service.id);
    let mut lines = match within_timeout(session.get::<WhyResponse>(&path)).await {
        Ok(why) => select_causes(&why),
        // Docker has no such endpoint.
        Err(_) => snapshot.progress.error.iter().cloned().collect(),
    };
    let all_tasks;
    let candidates = if snapshot.was_rolled_back() {
        all_tasks = within_timeout(fetch_tasks_of_last_update(session, &snapshot.service)).await.unwrap_or_default();
        &all_tasks
    } else {
        &snapshot.tasks
    };
    if let Some(task) = find_failed_task(snapshot, candidates) {
        lines.extend(describe_last_health_check(session, task).await);
        let id = short_id(&task.id);
        match within_timeout(fetch_last_log_lines(session, task)).await {
            Ok(log) if log.is_empty() => lines.push(format!("task {id} {NO_LOG}")),
            Ok(log) => {
                lines.push(format!("{LOG_HEADING} {id}:"));
                lines.extend(log.iter().map(|line| format!("  {line}")));
            }
            Err(error) => lines.push(format!("cannot read the log of task {id}: {error}")),
        }
    }
    lines.iter().map(|line| format!("  {}", line.replace(char::is_control, " "))).collect()
}

/// Fetches the tasks of a service that was rolled back, without those that have the image of an earlier update.
async fn fetch_tasks_of_last_update(session: &dyn Session, service: &Service) -> Result<Vec<Task>> {
    let mut tasks = fetch_tasks(session, json!({"service": [service.id]})).await?;
    let image = service.spec.task_template.image();
    let other = tasks.iter().filter(|task| task.spec.image() != image);
    let newest = other.max_by_key(|task| Timestamp::parse_rfc3339(&task.meta.created_at));
    let failed_image = newest.map(|task| task.spec.image().to_owned());
    tasks.retain(|task| task.spec.image() == image || Some(task.spec.image()) == failed_image.as_deref());
    Ok(tasks)
}

/// Returns the last log line of one of the service's active tasks, if there is one and it can be read.
pub async fn fetch_latest_log_line(session: &dyn Session, snapshot: &ServiceSnapshot) -> Option<String> {
    let mut started = snapshot.tasks.iter().filter(|task| task.status.container_status.is_some());
    let task = started.clone().find(|task| task.status.state == "starting");
    let task = task.or_else(|| started.find(|task| task.status.state == "running"))?;
    let line = within_timeout(fetch_last_log_lines(session, task)).await.ok()?.pop()?;
    Some(line.replace(char::is_control, " "))
}

async fn within_timeout<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(REQUEST_TIMEOUT, request).await.map_err(|_| Error::new("the request timed out"))?
}

/// Picks the lines of `service why` that explain a failure. What the tasks or the leader are waiting for matters only
/// if no cause is known.
fn select_causes(why: &WhyResponse) -> Vec<String> {
    let waiting_tasks = why.tasks.iter().map(|task| format!("{} ({}): {}", task.name, task.state, task.reason));
    let mut lines = match (why.causes.is_empty(), why.tasks.is_empty()) {
        (false, _) => why.causes.clone(),
        (true, false) => waiting_tasks.collect(),
        (true, true) => why.waiting.clone(),
    };
    // A missing certificate fails no task, and an alert shows only the first causes.
    lines.sort_by_key(|line| line.starts_with("certificate of "));
    if lines.len() > CAUSES_MAX {
        let more = lines.split_off(CAUSES_MAX).len();
        lines.push(format!("{more} more: skep service why {}", why.service));
    }
    lines
}

/// Finds the task whose log is most likely to explain the failure: one that does not listen, else the last one that
/// exited, else one that is still starting.
fn find_failed_task<'a>(snapshot: &ServiceSnapshot, tasks: &'a [Task]) -> Option<&'a Task> {
    let is_serving = |slot: &String| {
        let runs = |task: &Task| task.status.state == "running" && is_desired_state_active(task);
        !snapshot.progress.has_failed_update && tasks.iter().any(|task| runs(task) && snapshot.slot_of(task) == *slot)
    };
    let relevance = |task: &Task| match task.status.state.as_str() {
        _ if is_not_listening(task) => Some(3),
        // The replica has recovered, so that exit is history.
        "failed" | "complete" if is_serving(&snapshot.slot_of(task)) => Some(0),
        "failed" => Some(2),
        "complete" if !snapshot.progress.is_job => Some(2),
        "starting" => Some(1),
        _ => None,
    };
    let started = tasks.iter().filter(|task| task.status.container_status.is_some());
    let ranked = started.filter_map(|task| Some((relevance(task).filter(|rank| *rank > 0)?, task)));
    ranked.max_by_key(|(rank, task)| (*rank, Timestamp::parse_rfc3339(&task.status.timestamp))).map(|(_, task)| task)
}

/// Describes the last health check of a task that is still starting. That of a failed task is part of its error.
async fn describe_last_health_check(session: &dyn Session, task: &Task) -> Option<String> {
    let container = &task.status.container_status.as_ref().filter(|_| task.status.state == "starting")?.container_id;
    let path = format!("/containers/{container}/json");
    let health = within_timeout(session.get::<ContainerDetails>(&path)).await.ok()?.state.health?;
    let check = health.log.last().filter(|check| check.exit_code != 0)?;
    let output = truncate_with_ellipsis(check.output.trim(), LOG_LINE_CHARS_MAX);
    Some(format!("{HEALTH_CHECK_HEADING} {}: {output}", check.exit_code))
}

async fn fetch_last_log_lines(session: &dyn Session, task: &Task) -> Result<Vec<String>> {
    let path = format!("/tasks/{}/logs?stdout=1&stderr=1&tail={LOG_LINES}", task.id);
    let body = session.get_bytes(&path).await?;
    let bytes = if task.spec.has_tty() { body } else { join_frames(&body) };
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().map(|line| truncate_with_ellipsis(line, LOG_LINE_CHARS_MAX)).collect())
}

/// Joins the frames of a multiplexed log. Each has a header of eight bytes, which ends with its length.
fn join_frames(mut rest: &[u8]) -> Vec<u8> {
    let mut joined = Vec::new();
    while let Some(([_, _, _, _, length @ ..], after)) = rest.split_first_chunk::<8>() {
        let (data, next) = after.split_at(after.len().min(u32::from_be_bytes(*length) as usize));
        joined.extend(data);
        rest = next;
    }
    joined
}

fn next_step(service: &Service) -> Option<String> {
    let name = &service.spec.name;
    match service.update_state() {
        _ if service.update_message().contains(PendingUpdate::FAILED_MARKER) => {
            Some(format!("This update has not changed service {name}. Correct the cause, or try again later"))
        }
        "paused" => Some(format!(
            "The replicas that were already replaced keep failing. To restore the previous version: skep service \
             rollback {name}"
        )),
        "rollback_paused" => Some(format!("The previous version fails too: see skep service ps {name}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeSession;
    use crate::testing::decode_test_json;
    use serde_json::Value;

    fn task(id: &str, slot: u64, state: &str, second: u64) -> Value {
        let desired = if state == "failed" { "shutdown" } else { "running" };
        let status = json!({"State": state, "Err": if state == "failed" { "exit 1" } else { "" },
            "Timestamp": format!("2026-01-01T00:00:{second:02}Z"), "ContainerStatus": {"ContainerID": id}});
        json!({"ID": id, "Slot": slot, "DesiredState": desired, "Status": status})
    }

    fn snapshot(tasks: Value) -> ServiceSnapshot {
        let service = json!({"ID": "s", "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": 2}}}});
        ServiceSnapshot::new(decode_test_json(service), decode_test_json(tasks))
    }

    #[test]
    fn the_log_shown_is_that_of_the_last_failure_of_a_replica_that_is_down() {
        let chosen = |tasks: Value| {
            let snapshot = snapshot(tasks);
            find_failed_task(&snapshot, &snapshot.tasks).map(|task| task.id.clone())
        };
        let looping = json!([task("a", 1, "failed", 1), task("b", 1, "failed", 2), task("c", 1, "starting", 3)]);
        assert_eq!(chosen(looping).as_deref(), Some("b"));
        let recovered = json!([task("a", 1, "failed", 5), task("b", 1, "running", 6), task("c", 2, "starting", 1)]);
        assert_eq!(chosen(recovered).as_deref(), Some("c"));
    }

    #[test]
    fn a_summary_has_no_output_of_tasks() {
        let report = "it failed\n  ended 12 s ago with exit 1\n  last log lines of task a:\n    password=x\nand this";
        assert_eq!(summarize(report), "it failed; ended with exit 1; and this");
    }

    #[tokio::test]
    async fn a_daemon_that_explains_nothing_does_not_hide_the_failure() {
        let session = FakeSession(|_: &str| (404, "page not found".to_owned()));
        let report = report_failure(&session, &snapshot(json!([task("a", 1, "failed", 1)])), "it failed").await;
        let expect = "it failed\n  exit 1\n  cannot read the log of task a: Error response from daemon: page not found";
        assert_eq!(report.to_string(), expect);
    }
}
