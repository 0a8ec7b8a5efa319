//! Keeps a standby ready for a failover: with a recent snapshot, and with the images of its tasks.

use super::StandbyContext;
use super::pause_budget::PauseBudget;
use crate::mirror::{instruct_node, remove_mirror_files};
use http::Method;
use skep_model::Result;
use skep_model::container::MountKind;
use skep_model::service::{TaskContainerSpec, TaskSpec};
use skep_model::standby::{Standby, StandbySnapshot};
use skep_model::task::Task;
use skep_model::volume_mirror::SnapshotMode;
use skep_recurring::Backoff;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const UPDATE_JOB: &str = "the update";
const IMAGES_JOB: &str = "fetching the image";
const LAST_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// How often the standby's node is asked again to have the images, which a user may have removed.
const IMAGE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// An attempt that has not failed after this time is taken to be transferring the image.
const SLOW_FETCH: Duration = Duration::from_secs(10);

fn to_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) async fn keep_updated(context: &StandbyContext<'_>, interval: Duration) {
    let mut budget = PauseBudget::new(false);
    if let Some(last) = &context.standby.snapshot {
        let stretched = PauseBudget::new(true).next_interval(interval, Duration::from_millis(last.pause_ms));
        let next = stretched.min(Duration::from_millis(last.interval_ms)).max(interval);
        budget = PauseBudget::new(next > interval);
        sleep(next.saturating_sub(skep_os::now().duration_since(last.taken_at))).await;
    }
    let mut backoff = RETRY_BACKOFF;
    loop {
        let began = Instant::now();
        let mut next = interval;
        let schedule = |pause| {
            next = budget.next_interval(interval, pause);
            next
        };
        let outcome = Box::pin(update_once(context, schedule)).await;
        context.record_outcome(UPDATE_JOB, &outcome).await;
        if outcome.is_ok() {
            backoff.reset();
            sleep_until(began + next).await;
        } else {
            sleep(backoff.next_delay().max(next - interval)).await;
        }
    }
}

/// Updates the standby of a node that is shutting down and has stopped its tasks. The node waits for this.
pub(super) async fn update_before_shutdown(context: &StandbyContext<'_>, interval: Duration) {
    if let Err(error) = Box::pin(update_once(context, |_| interval)).await {
        tracing::debug!(%error, "cannot update the standby of a node that is shutting down");
    }
    sleep(LAST_UPDATE_INTERVAL).await;
}

/// Runs one round. `schedule` gets the pause even if the round then fails, and returns the time until the next round.
async fn update_once(context: &StandbyContext<'_>, schedule: impl FnOnce(Duration) -> Duration) -> Result<()> {
    let began = Instant::now();
    let mirror = context.mirror();
    // Asking first also spares the containers a pause while the standby's node is unreachable.
    let status = mirror.status().await?;
    if !status.taken_at.is_set() || !status.promotion.is_empty() {
        context.update(|standby| standby.snapshot = None).await?;
    }
    // A failover or a move has used the copy up, and has then failed or been cancelled.
    if !status.promotion.is_empty() {
        remove_mirror_files(context.control, &mirror.target, &mirror.id).await?;
    }
    let snapshot = mirror.make_snapshot(SnapshotMode::Paused, false).await?;
    let interval = schedule(snapshot.pause);
    let sent_bytes = mirror.send(&snapshot).await?;
    // The first copy says nothing about the duration of later rounds.
    let duration = if status.taken_at.is_set() { began.elapsed() } else { Duration::ZERO };
    let stored = StandbySnapshot {
        taken_at: snapshot.taken_at,
        pause_ms: to_ms(snapshot.pause),
        sent_bytes,
        interval_ms: to_ms(interval.max(duration)),
        ..StandbySnapshot::default()
    };
    let store = |standby: &mut Standby| {
        standby.snapshot = Some(stored.clone());
        super::failover::clear_error(standby);
    };
    context.update(store).await
}

/// The lost node may be the only one that has an image, and a pull would lengthen the outage.
pub(super) async fn keep_images_ready(context: &StandbyContext<'_>) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let fetched = async {
            for task in context.control.standby_work(context.id()).into_iter().flat_map(|work| work.tasks) {
                let call = (Method::POST, context.id(), "images");
                instruct_node(context.control, &context.standby.node, call, &images_only(&task)).await?;
            }
            Ok(())
        };
        let mut fetched = pin!(fetched);
        let outcome: Result<()> = match timeout(SLOW_FETCH, &mut fetched).await {
            Ok(outcome) => outcome,
            Err(_still_running) => {
                // An earlier attempt's error no longer describes the situation.
                context.record_outcome(IMAGES_JOB, &Ok(())).await;
                fetched.await
            }
        };
        context.record_outcome(IMAGES_JOB, &outcome).await;
        sleep(if outcome.is_ok() { IMAGE_CHECK_INTERVAL } else { backoff.next_delay() }).await;
    }
}

/// Leaves out all that the standby's node need not know until it runs the task, such as the environment.
fn images_only(task: &Task) -> Task {
    let own = &task.spec.container;
    let container = TaskContainerSpec {
        image: own.image.clone(),
        image_pin: own.image_pin.clone(),
        pull_auth: own.pull_auth.clone(),
        mounts: own.mounts.iter().filter(|mount| mount.kind == MountKind::Image).cloned().collect(),
        ..TaskContainerSpec::default()
    };
    Task { id: task.id.clone(), spec: Arc::new(TaskSpec { container, ..TaskSpec::default() }), ..Task::default() }
}
