//! Waits until the tasks of a deployed stack have reached their desired state, showing their progress.

use super::list_objects;
use crate::cmd::service::progress::{ServiceProgress, UP_TO_DATE, compute_progress, update_monitor_period};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::service::Service as ApiService;
use skep_api_types::task::Task;
use skep_compose::StackService;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until all tasks of the `deployed` services are running, and have stayed up for each service's update monitor
/// period.
///
/// # Errors
/// An update was paused or rolled back, a task failed permanently, or the daemon returns an error.
pub(super) async fn wait_for_stack(
    client: &Client,
    stack: &str,
    deployed: &[StackService],
    quiet: bool,
) -> CommandResult {
    let mut last_printed: BTreeMap<String, String> = BTreeMap::new();
    let mut stable_since: Option<Instant> = None;
    loop {
        let services: Vec<ApiService> = list_objects::list_stack_objects(client, "services", stack, &[]).await?;
        let tasks: Vec<Task> =
            list_objects::list_stack_objects(client, "tasks", stack, &[UP_TO_DATE.to_owned()]).await?;
        let mut reached = true;
        let mut updating = false;
        let mut monitor = Duration::ZERO;
        for service in &services {
            let name = service.spec.name.clone();
            // Do not wait for scheduled jobs, which only run when they are due.
            if !deployed.iter().any(|one| one.name == name) || service.schedule().is_some() {
                continue;
            }
            let progress = compute_progress(service, tasks.iter().filter(|task| task.service_id == service.id));
            if let Some(message) = &progress.ended {
                return Err(anyhow!("service {name}: {message}").into());
            }
            let line = format!("{name}: {}", format_progress_line(&progress));
            if !quiet && last_printed.get(&name) != Some(&line) {
                println!("{line}");
            }
            last_printed.insert(name, line);
            reached &= progress.has_converged();
            updating |= progress.updating;
            // A completed job needs no monitoring period.
            monitor = monitor.max(if progress.is_job { Duration::ZERO } else { update_monitor_period(service) });
        }
        if !reached {
            stable_since = None;
        } else if stable_since.get_or_insert_with(Instant::now).elapsed() >= monitor && !updating {
            if !quiet {
                println!("verify: Stack {stack} converged");
            }
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn format_progress_line(progress: &ServiceProgress) -> String {
    let what = if progress.is_job { "tasks completed" } else { "tasks" };
    let updating = if progress.updating { ", updating" } else { "" };
    let error = progress
        .wait
        .as_ref()
        .or(progress.error.as_ref())
        .filter(|_| !progress.has_converged())
        .map(|error| format!(" ({error})"))
        .unwrap_or_default();
    format!("{} out of {} {what}{updating}{error}", progress.converged_slot_count(), progress.wanted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_line_says_how_far_a_service_is_and_what_is_wrong() {
        let service = json!({"Spec": {"Mode": {"Replicated": {"Replicas": 2}}}, "UpdateStatus": {"State": "updating"}});
        let task = |slot: u64, state: &str, error: &str| json!({"Slot": slot, "DesiredState": "running", "Status": {"State": state, "Err": error}});
        let shown = |tasks: &[serde_json::Value]| {
            format_progress_line(&compute_progress(
                &decode_test_json(service.clone()),
                decode_test_json::<Vec<Task>>(json!(tasks)).iter(),
            ))
        };
        let one = task(1, "running", "");
        assert_eq!(shown(&[one.clone(), task(2, "pending", "why")]), "1 out of 2 tasks, updating (why)");
        assert_eq!(shown(&[one, task(2, "running", "")]), "2 out of 2 tasks, updating");
    }
}
