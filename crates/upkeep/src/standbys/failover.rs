//! Begins, executes and cancels failovers.

use super::StandbyContext;
use super::leases::observe_lease;
use crate::job_context::TICK;
use crate::node_requests::node_hostname;
use crate::volume_moves::wait_for_store_condition;
use skep_model::lease::EXPIRY_WAIT;
use skep_model::standby::{FailoverCause, LeaseState, Standby};
use skep_model::volume_mirror::PromotionNames;
use skep_model::{Error, ErrorKind, Result};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const JOB: &str = "the failover";
const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const KEEP_ASIDE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long the standby's node may take to report the new volumes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Begins an automatic failover once the standby's node has lost contact with the primary node too. Until then the
/// task still runs and may acknowledge writes, which a failover would lose.
pub(super) async fn begin_when_primary_is_silent(context: &StandbyContext<'_>) {
    let control = context.control;
    let begun = async {
        while !observe_lease(context).await?.is_zero() {
            sleep(SILENCE_POLL_INTERVAL).await;
        }
        control.begin_failover(context.id(), FailoverCause::Automatic).await
    };
    let outcome = Box::pin(begun).await;
    if outcome.is_err() {
        context.record_outcome(JOB, &outcome).await;
    }
    sleep(TICK).await;
}

pub(super) async fn execute(context: &StandbyContext<'_>) {
    // The job was chosen from an earlier state of the store.
    if context.standby.failover.is_none() {
        return;
    }
    let volumes = context.volume_names();
    let to = node_hostname(context.control, &context.standby.node);
    tracing::warn!(volumes, to, cause = ?context.standby.failover, "failing over to a standby");
    // Every leader's renewals count from before the failover began, which was before now.
    let leader_lease_ends = Instant::now() + EXPIRY_WAIT;
    loop {
        let outcome = Box::pin(fence_and_promote(context, leader_lease_ends)).await;
        let Err(error) = &outcome else { return tracing::warn!(volumes, to, "a failover is complete") };
        context.record_outcome(JOB, &outcome).await;
        // Only a node that is unreachable for a moment is worth waiting for. Otherwise the user gets the error.
        if error.kind != ErrorKind::Unavailable || context.control.is_node_down(&context.standby.node) {
            return cancel(context).await;
        }
        sleep(TICK).await;
    }
}

async fn fence_and_promote(context: &StandbyContext<'_>, leader_lease_ends: Instant) -> Result<()> {
    if context.standby.lease != LeaseState::Absent {
        sleep(observe_lease(context).await?).await;
        sleep_until(leader_lease_ends).await;
    }
    let mirror = context.mirror();
    // The id is the same in each epoch, so that a later failover can complete a promotion that has failed halfway.
    let promoted = mirror.promote(context.id(), PromotionNames::Own).await?;
    let nodes = [&mirror.target];
    let reported = wait_for_store_condition(context.control, &nodes, || mirror.has_reported(&promoted));
    let late = |_| Error::unavailable("the standby's node has not reported the new volumes");
    timeout(REPORT_TIMEOUT, reported).await.map_err(late)??;
    context.control.complete_failover(context.standby, &promoted).await
}

/// Leaves the volumes on the primary node. That is safe at any time, because no task starts on the standby's node until
/// the failover is complete.
pub(super) async fn cancel(context: &StandbyContext<'_>) {
    if context.standby.failover.is_none() {
        return;
    }
    match context.update(Standby::cancel_failover).await {
        Ok(()) => tracing::warn!(volumes = context.volume_names(), "a failover is cancelled"),
        Err(error) => tracing::debug!(%error, "cannot cancel a failover"),
    }
}

/// Turns a standby that services no longer need into ordinary volumes, because it may be the newest copy there is.
pub(super) async fn keep_aside(context: &StandbyContext<'_>) {
    let promotion = format!("{}-aside", context.id());
    let kept = async {
        match context.mirror().promote(&promotion, PromotionNames::Dated).await {
            // A failover has made volumes of the copy already.
            Err(error) if error.kind == ErrorKind::Conflict => tracing::debug!(%error, "a standby has no copy to keep"),
            promoted => {
                let volumes: Vec<String> = promoted?.volumes.into_keys().collect();
                let node = node_hostname(context.control, &context.standby.node);
                tracing::warn!(?volumes, node, "the standby of replaced volumes is kept under new names");
            }
        }
        context.update(|standby| standby.snapshot = None).await
    };
    let outcome = Box::pin(kept).await;
    if outcome.is_err() {
        context.record_outcome("keeping the copy", &outcome).await;
    }
    sleep(KEEP_ASIDE_RETRY_DELAY).await;
}

/// Removes the error of an earlier failover from a standby whose primary node is in use again.
pub(super) fn clear_error(standby: &mut Standby) {
    standby.errors.remove(JOB);
}
