//! Keeps a standby's snapshot recent.

use super::StandbyContext;
use super::pause_budget::PauseBudget;
use crate::mirror::keep_mirror_aside;
use skep_manager::control::standbys::{FAILOVER_JOB, StandbyPolicy};
use skep_model::Result;
use skep_model::standby::{Standby, StandbySnapshot};
use skep_model::volume_mirror::SnapshotMode;
use skep_recurring::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const UPDATE_JOB: &str = "the update";
const LAST_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

fn to_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) async fn keep_updated(context: &StandbyContext<'_>, policy: StandbyPolicy) {
    let interval = policy.interval;
    let mut budget = PauseBudget::new(false);
    if let Some(last) = &context.standby.snapshot {
        let stretched = PauseBudget::new(true).next_interval(policy, Duration::from_millis(last.pause_ms));
        let next = stretched.min(Duration::from_millis(last.interval_ms)).max(interval);
        budget = PauseBudget::new(next > interval);
        sleep(next.saturating_sub(skep_os::now().duration_since(last.taken_at))).await;
    }
    let mut backoff = RETRY_BACKOFF;
    loop {
        let began = Instant::now();
        let mut next = interval;
        let schedule = |pause| {
            next = budget.next_interval(policy, pause);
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
    let snapshot = mirror.make_snapshot(SnapshotMode::Paused, false).await?;
    let interval = schedule(snapshot.pause);
    if !status.promotion.is_empty() {
        let reason = "a failover, a move or a user has begun to make volumes of it";
        keep_mirror_aside(context.control, (&mirror.target, &mirror.id), &mirror.volumes, reason).await?;
    } else if snapshot.is_behind(&status) {
        context.update(|standby| standby.snapshot = None).await?;
        mirror.keep_newer_round_aside().await?;
    }
    let sent_bytes = mirror.send(&snapshot).await?;
    // The first copy says nothing about the duration of later rounds.
    let is_first = !status.taken_at.is_set() || !status.promotion.is_empty() || snapshot.is_behind(&status);
    let duration = if is_first { Duration::ZERO } else { began.elapsed() };
    let stored = StandbySnapshot {
        taken_at: snapshot.taken_at,
        pause_ms: to_ms(snapshot.pause),
        sent_bytes,
        interval_ms: to_ms(interval.max(duration)),
        ..StandbySnapshot::default()
    };
    let store = |standby: &mut Standby| {
        standby.record_round(stored.clone());
        // The primary node is in use again.
        standby.errors.remove(FAILOVER_JOB);
    };
    context.update(store).await
}
