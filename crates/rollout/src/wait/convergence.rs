//! Waits until the tasks of deployed services have reached their desired state, showing their progress.

use super::crash_watch::CrashWatch;
use super::exit::wait_until_exited;
use super::failure_report::{report_failure, report_timeout};
use super::progress::{
    ServiceProgress, ServiceSnapshot, UP_TO_DATE, fetch_snapshot, fetch_tasks, update_monitor_period,
};
use super::progress_timeout::{ProgressTimeout, timeout_headline};
use crate::requests::list_of_stack;
use crate::{Error, Result, Session};
use serde_json::json;
use skep_api_types::service::Service as ApiService;
use skep_api_types::task::Task;
use skep_model::service::STOPPED_REPLICAS_LABEL;
use skep_settings::{AUTOSCALE_MIN, FORK_ORDER, STACK_LABEL};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CRASHES_AFTER_IDLE_UPDATE_MAX: usize = 3;

/// Waits until all tasks of the `deployed` services are running, and have stayed up for each service's update monitor
/// period. The `bystanders` are services that were not changed, and must still run at the end. If all are in one `stack`,
/// they are fetched together. `limit` is the progress timeout.
///
/// # Errors
/// An update was paused or rolled back, a task failed permanently, the tasks make no progress, a service was
/// removed, or the daemon returns an error.
pub async fn wait_for_services(
    session: &dyn Session,
    stack: Option<&str>,
    deployed: &[String],
    bystanders: &[String],
    limit: Duration,
) -> Result {
    let mut last_printed: BTreeMap<String, String> = BTreeMap::new();
    let mut stable_since: Option<Instant> = None;
    let mut timeout = ProgressTimeout::new(limit);
    let mut crashes = CrashWatch::default();
    let all = [deployed, bystanders].concat();
    let is_changed = |snapshot: &ServiceSnapshot| deployed.contains(&snapshot.service.spec.name);
    loop {
        let snapshots = fetch_snapshots(session, stack, &all).await?;
        for snapshot in &snapshots {
            let name = &snapshot.service.spec.name;
            if let Some(message) = &snapshot.progress.ended {
                return Err(report_failure(session, snapshot, &format!("service {name}: {message}")).await);
            }
            if is_changed(snapshot) && keeps_crashing_after_idle_update(snapshot) {
                return Err(
                    report_failure(session, snapshot, &format!("service {name}: its new tasks keep failing")).await
                );
            }
            let line = format!("{name}: {}", format_progress_line(&snapshot.progress));
            if !is_changed(snapshot) && snapshot.progress.has_converged() && !last_printed.contains_key(name) {
                continue;
            }
            if last_printed.get(name) != Some(&line) {
                session.show_progress(line.clone());
            }
            last_printed.insert(name.clone(), line);
        }
        let unfinished: Vec<&ServiceSnapshot> =
            snapshots.iter().filter(|one| !one.progress.has_converged() || one.progress.updating).collect();
        let mut tasks = Vec::new();
        let mut monitor = Duration::ZERO;
        // A completed job needs no monitoring period.
        for snapshot in snapshots.iter().filter(|snapshot| !snapshot.progress.is_job) {
            tasks.extend(snapshot.tasks.iter().map(|task| (task, is_changed(snapshot))));
            // A stopped service has no task to watch, and a restore keeps it down during this wait.
            let is_stopped =
                snapshot.progress.wanted == 0 && snapshot.service.spec.labels.contains_key(STOPPED_REPLICAS_LABEL);
            if is_changed(snapshot) && !is_stopped {
                monitor = monitor.max(update_monitor_period(&snapshot.service));
            }
        }
        let has_crashed = crashes.observe(tasks.into_iter());
        let monitor = monitor.max(crashes.stable_after());
        if has_crashed || !snapshots.iter().all(|snapshot| snapshot.progress.has_converged()) {
            stable_since = None;
        } else if stable_since.get_or_insert_with(Instant::now).elapsed() >= monitor && unfinished.is_empty() {
            for snapshot in &snapshots {
                if is_changed(snapshot) {
                    wait_until_exited(session, snapshot).await?;
                }
            }
            session.notify_all(snapshots.iter().filter_map(ServiceSnapshot::listener_warning));
            return Ok(());
        }
        if timeout.has_expired(session, &snapshots).await && !unfinished.is_empty() {
            let stalled: Vec<_> = unfinished.into_iter().map(|one| (one, timeout_headline(one, &timeout))).collect();
            return Err(report_timeout(session, &stalled).await);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The update of a service that was scaled to zero has replaced no task, so the managers do not judge the new ones.
fn keeps_crashing_after_idle_update(ServiceSnapshot { service, tasks, progress, .. }: &ServiceSnapshot) -> bool {
    let labels = &service.spec.labels;
    (labels.contains_key(FORK_ORDER) || labels.get(AUTOSCALE_MIN).is_some_and(|min| min.trim() == "0"))
        && service.spec.update_config.as_ref().is_some_and(|config| config.failure_action == "rollback")
        && service.previous_spec.is_some()
        && !(progress.updating || progress.has_converged())
        && tasks.iter().filter(|task| task.status.state == "failed").count() >= CRASHES_AFTER_IDLE_UPDATE_MAX
}

/// Fetches the `deployed` services, except scheduled jobs, which only run when they are due.
async fn fetch_snapshots(
    session: &dyn Session,
    stack: Option<&str>,
    deployed: &[String],
) -> Result<Vec<ServiceSnapshot>> {
    let Some(stack) = stack else {
        let mut snapshots = Vec::new();
        for name in deployed {
            snapshots.push(fetch_snapshot(session, name).await?);
        }
        return Ok(snapshots);
    };
    let mut services: Vec<Box<ApiService>> = list_of_stack(session, "services", stack).await?;
    if let Some(gone) = deployed.iter().find(|one| !services.iter().any(|service| service.spec.name == **one)) {
        return Err(Error::new(format!("service {gone} was removed during the deployment")));
    }
    services.retain(|service| deployed.contains(&service.spec.name) && service.schedule().is_none());
    let tasks: Vec<Task> =
        fetch_tasks(session, json!({"label": [format!("{STACK_LABEL}={stack}")], UP_TO_DATE: ["true"]})).await?;
    let mut tasks_by_service: BTreeMap<String, Vec<Task>> = BTreeMap::new();
    for task in tasks {
        tasks_by_service.entry(task.service_id.clone()).or_default().push(task);
    }
    let snapshot = |service: Box<ApiService>| {
        let tasks = tasks_by_service.remove(&service.id).unwrap_or_default();
        ServiceSnapshot::new(service, tasks)
    };
    Ok(services.into_iter().map(snapshot).collect())
}

fn format_progress_line(progress: &ServiceProgress) -> String {
    let what = if progress.is_job { "tasks completed" } else { "tasks" };
    let updating = match (progress.awaits_requests, progress.updating) {
        (true, _) => ", watching requests",
        (false, true) => ", updating",
        (false, false) => "",
    };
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
    use crate::testing::decode_test_json;
    use crate::wait::progress::compute_progress;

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
