//! Waits until a service's tasks are running and stable, or says why they are not.

use super::api_requests::fetch_service;
use super::progress_display::ProgressDisplay;
use crate::cmd::{operation, port_reports, run_for_each_name};
use crate::flags::service::ServiceWaitFlags;
use crate::flags::service_settings::WaitForTasksFlags;
use crate::{Client, CommandResult, terminal};
use anyhow::anyhow;
use skep_api_types::operation::OperationPage;
use skep_rollout::wait::exit::wait_until_exited;
use skep_rollout::wait::failure_report::{report_failure, report_timeout};
use skep_rollout::wait::progress::{ServiceSnapshot, fetch_snapshot, update_monitor_period};
use skep_rollout::wait::progress_timeout::{ProgressTimeout, timeout_headline};
use skep_settings::{STOPPED_REPLICAS, UNFINISHED_RESTORE};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `service wait`, which gives the result of a change that nothing has waited for.
pub(super) async fn wait_for_services(client: &Client, flags: &ServiceWaitFlags) -> CommandResult {
    let convergence = &WaitForTasksFlags { detach: false, quiet: flags.quiet, timeout: flags.timeout };
    run_for_each_name(&flags.services, |name| async move {
        let service = fetch_service(client, name).await?;
        wait_for_restore(client, &service.id).await?;
        // The restore may have failed before this command began.
        if fetch_service(client, name).await?.spec.labels.contains_key(UNFINISHED_RESTORE) {
            return Err(anyhow!(
                "service {name} is stopped, and a restore has not finished: see skep service why {name}"
            )
            .into());
        }
        wait_until_converged(client, &service.id, convergence).await.map(|()| None)
    })
    .await
}

/// Follows the restore of the service, if the leader is carrying one out.
async fn wait_for_restore(client: &Client, id: &str) -> CommandResult {
    let path = format!("/services/{id}/restore");
    let page: OperationPage = match client.get_decoded(&path).await {
        Err(error) if error.is_not_found() || operation::is_unsupported(&error) => return Ok(()),
        page => page?,
    };
    Ok(operation::follow(&client.quiet(true), &path, page.number, 0).await?.map_err(skep_rollout::Error::new)?)
}

/// Waits until the service's tasks have reached their desired state, showing their progress.
///
/// # Errors
/// The update was paused or rolled back, a task failed permanently, the tasks make no progress, or the daemon returns
/// an error.
pub(in crate::cmd) async fn wait_until_converged(
    client: &Client,
    id: &str,
    flags: &WaitForTasksFlags,
) -> CommandResult {
    let mut output = ProgressOutput::new(flags.quiet);
    let mut timeout = ProgressTimeout::new(flags.timeout.progress_timeout);
    let mut stable_since: Option<Instant> = None;
    let mut was_updating = false;
    let mut has_wanted_tasks = false;
    let mut awaited_image: Option<String> = None;
    loop {
        let snapshot = fetch_snapshot(client, id).await?;
        let ServiceSnapshot { service, progress, .. } = &snapshot;
        let name = &service.spec.name;
        if let Some(schedule) = service.schedule() {
            if let Some(next) = schedule.next.as_ref().filter(|_| !flags.quiet) {
                println!("next run at {next}");
            }
            return Ok(());
        }
        if let Some(message) = &progress.ended {
            return Err(report_failure(client, &snapshot, &format!("service {name}: {message}")).await.into());
        }
        let is_stopped = progress.wanted == 0 && service.spec.labels.contains_key(STOPPED_REPLICAS);
        if is_stopped && has_wanted_tasks {
            return Err(anyhow!(
                "service {name} does not run, because another command or a rollback has stopped it: to start it, run \
                 skep service start {name}"
            )
            .into());
        }
        has_wanted_tasks |= progress.wanted > 0;
        // No task of a stopped service depends on the image for which its update may wait.
        if progress.updating && is_stopped {
            return Ok(wait_until_exited(client, &snapshot).await?);
        }
        if was_updating && service.update_state().starts_with("rollback") {
            return Err(anyhow!("service {name} is not updated, because another command has rolled it back").into());
        }
        let image = service.spec.task_template.image();
        if awaited_image.is_some_and(|awaited| awaited != image) {
            return Err(
                anyhow!("service {name} is not updated, because another command has set the image {image}").into()
            );
        }
        awaited_image = (progress.updating && snapshot.tasks.is_empty()).then(|| image.to_owned());
        was_updating |= service.update_state() == "updating";
        output.show_progress(&snapshot);
        // A completed job needs no monitoring period.
        if progress.is_job && progress.wanted > 0 && progress.has_converged() {
            output.show_result("job complete");
            return Ok(());
        }
        if progress.has_converged() {
            let since = *stable_since.get_or_insert_with(Instant::now);
            let monitor = update_monitor_period(service);
            if since.elapsed() >= monitor && !progress.updating {
                wait_until_exited(client, &snapshot).await?;
                output.show_result("verify: Service converged");
                snapshot.listener_warning().into_iter().for_each(|warning| eprintln!("{warning}"));
                port_reports::warn_of_blocked_routes(client, &service.spec).await;
                return Ok(());
            }
            output.show_countdown(monitor.saturating_sub(since.elapsed()));
        } else {
            stable_since = None;
        }
        let is_verifying = progress.has_converged() && !progress.updating;
        if timeout.has_expired(client, std::slice::from_ref(&snapshot)).await && !is_verifying {
            return Err(report_timeout(client, &[(&snapshot, timeout_headline(&snapshot, &timeout))]).await.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Shows progress as bars on a terminal, and otherwise as one line per change.
struct ProgressOutput {
    quiet: bool,
    bars: Option<ProgressDisplay>,
    last_summary: Option<String>,
    last_wait: Option<String>,
    last_error: Option<String>,
}

impl ProgressOutput {
    fn new(quiet: bool) -> Self {
        let bars = (!quiet && terminal::output_is_terminal()).then(ProgressDisplay::new);
        Self { quiet, bars, last_summary: None, last_wait: None, last_error: None }
    }

    fn show_progress(&mut self, ServiceSnapshot { progress, .. }: &ServiceSnapshot) {
        if self.quiet {
            return;
        }
        let summary = progress.format_summary();
        let new_wait = progress.wait.as_ref().filter(|_| self.last_wait != progress.wait);
        // An error that is there at the first observation may be from an old task.
        let new_error =
            progress.error.as_ref().filter(|_| self.last_summary.is_some() && self.last_error != progress.error);
        match &self.bars {
            Some(bars) => {
                new_wait.into_iter().for_each(|wait| bars.show_stability_countdown(wait));
                bars.show(&summary, progress);
            }
            None => {
                new_wait.or(new_error).into_iter().for_each(|reason| eprintln!("{reason}"));
                if self.last_summary.as_ref() != Some(&summary) {
                    println!("{summary}");
                }
            }
        }
        self.last_summary = Some(summary);
        self.last_wait.clone_from(&progress.wait);
        self.last_error.clone_from(&progress.error);
    }

    fn show_countdown(&self, left: Duration) {
        if let Some(bars) = &self.bars {
            let seconds = left.as_secs() + 1;
            bars.show_stability_countdown(&format!(
                "verify: Waiting {seconds} seconds to verify that tasks are stable..."
            ));
        }
    }

    fn show_result(&self, line: &str) {
        match &self.bars {
            Some(bars) => bars.show_stability_countdown(line),
            None if !self.quiet => println!("{line}"),
            None => {}
        }
    }
}
