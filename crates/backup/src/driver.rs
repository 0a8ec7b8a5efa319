//! The loop that runs every backup plan on the leader, and the rules for when a backup is due or retried.

use crate::known_destinations::ensure_not_paused;
use async_trait::async_trait;
use skep_jobs::TICK;
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::{Error, Timestamp};
use skep_recurring::Backoff;
use std::time::Duration;

const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));

/// Backs up `source` whenever that is due, until it has no more plan. A backup is recorded only when it finishes, so a
/// new leader repeats an interrupted one.
pub(crate) async fn run(control: &ControlApi, mut source: impl Source) {
    let mut last_plan: Option<VolumeBackupPlan> = None;
    while let Some(plan) = source.read_plan().await {
        if last_plan.is_some_and(|last| !last.eq_ignoring_schedule(&plan)) {
            source.forget_earlier_plan();
        }
        if let Err(reason) = ensure_not_paused(control) {
            source.pause(reason).await;
        } else if let Some(due) = source.prepare(&plan).await {
            let finished = source.back_up(&plan, due).await;
            source.record(finished).await;
        }
        last_plan = Some(plan);
        tokio::time::sleep(TICK).await;
    }
}

/// What a plan backs up: the volumes of a service, or the swarm.
#[async_trait]
pub(crate) trait Source {
    /// A backup that is about to run.
    type Due;
    /// A backup that has succeeded or failed.
    type Finished;

    /// Returns the current plan, or `None` to end the driver.
    async fn read_plan(&mut self) -> Option<VolumeBackupPlan>;
    /// Drops what is known about the destination, because the plan now writes other backups or writes them elsewhere.
    fn forget_earlier_plan(&mut self);
    /// Shows the user why no backup runs.
    async fn pause(&mut self, reason: Error);
    /// Runs the checks that belong between backups, and returns the backup that is due, if any.
    async fn prepare(&mut self, plan: &VolumeBackupPlan) -> Option<Self::Due>;
    /// Writes the backup, and then removes those that have expired.
    async fn back_up(&mut self, plan: &VolumeBackupPlan, due: Self::Due) -> Self::Finished;
    /// Stores the result for users, and for the decision when the next backup is due.
    async fn record(&mut self, finished: Self::Finished);
}

/// The reason why a backup is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupTrigger {
    Schedule,
    Request,
    Retry,
}

/// The past attempts of a plan, which determine the time of the next one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Attempts {
    pub(crate) last_at: Timestamp,
    /// How many attempts have failed since the last success.
    pub(crate) failures: u32,
}

impl Attempts {
    /// Returns why a backup is due at `now` without a request, if one is.
    pub(crate) fn due_trigger(self, plan: &VolumeBackupPlan, now: Timestamp) -> Option<BackupTrigger> {
        if plan.timetable.next_run_after(self.last_at).is_some_and(|time| time <= now) {
            return Some(BackupTrigger::Schedule);
        }
        let delay = RETRY.delay_after_failures(self.failures.checked_sub(1)?);
        (self.last_at.saturating_add(delay) <= now).then_some(BackupTrigger::Retry)
    }

    pub(crate) fn with_result(self, ended_at: Timestamp, has_succeeded: bool) -> Self {
        Self { last_at: ended_at, failures: if has_succeeded { 0 } else { self.failures.saturating_add(1) } }
    }
}
