//! Begins, executes and cancels failovers.

use super::StandbyContext;
use super::leases::observe_lease;
use super::readiness::require_tasks_can_run;
use crate::mirror::Mirror;
use crate::volume_moves::wait_for_store_condition;
use skep_jobs::TICK;
use skep_manager::control::standbys::FAILOVER_JOB;
use skep_model::id::NodeId;
use skep_model::lease::EXPIRY_WAIT;
use skep_model::standby::{FailoverCause, LeaseState, Standby};
use skep_model::volume_mirror::PromotionNames;
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::node_hostname;
use skep_recurring::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
/// How long the standby's node may take to report the new volumes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Begins an automatic failover once the standby's node has lost contact with the primary node too. Until then the
/// task still runs and may acknowledge writes, which a failover would lose.
pub(super) async fn begin_when_primary_is_silent(context: &StandbyContext<'_>) {
    let control = context.control;
    let begun = async {
        while !observe_lease(context).await?.is_zero() {
            // The witness responds, so an earlier error is over.
            if control.standby(context.id()).is_some_and(|standby| standby.errors.contains_key(FAILOVER_JOB)) {
                context.record_outcome(FAILOVER_JOB, &Ok(())).await;
            }
            sleep(SILENCE_POLL_INTERVAL).await;
        }
        require_tasks_can_run(context, &find_target(context)?).await?;
        // The check can take as long as a pull, in which the node may have been heard from again.
        if !observe_lease(context).await?.is_zero() {
            return Ok(());
        }
        control.begin_failover(context.id(), FailoverCause::Automatic).await
    };
    let outcome = Box::pin(begun).await;
    if outcome.is_err() {
        context.record_outcome(FAILOVER_JOB, &outcome).await;
    }
    sleep(TICK).await;
}

/// Tries a failover until it is complete. The job is stopped when the primary node returns.
pub(super) async fn execute(context: &StandbyContext<'_>) {
    // The job was chosen from an earlier state of the store.
    if context.standby.failover.is_none() {
        return;
    }
    let volumes = context.volume_names();
    tracing::warn!(volumes, cause = ?context.standby.failover, "failing over to a standby");
    // Every leader's renewals count from before the failover began, which was before now.
    let leader_lease_ends = Instant::now() + EXPIRY_WAIT;
    let mut backoff = RETRY_BACKOFF;
    loop {
        let outcome = Box::pin(fence_and_promote(context, leader_lease_ends)).await;
        if let Ok(node) = &outcome {
            return tracing::warn!(volumes, to = node_hostname(context.control, node), "a failover is complete");
        }
        context.record_outcome(FAILOVER_JOB, &outcome).await;
        sleep(backoff.next_delay()).await;
    }
}

/// Returns the node whose copy takes over, unless something prevents the failover now.
fn find_target(context: &StandbyContext<'_>) -> Result<NodeId> {
    let work = context.control.standby_work(context.id()).ok_or_else(|| Error::conflict("the standby is gone"))?;
    match (work.obstacle, work.failover_node) {
        (None, Some(node)) => Ok(node),
        (reason, _) => Err(Error::conflict(reason.unwrap_or_default())),
    }
}

/// Fences the witness, and returns how much longer its renewals are valid. A `target` with a previous copy was the
/// witness before, and the primary node may not have heard of the change, so it is fenced too.
async fn fence(context: &StandbyContext<'_>, target: &NodeId) -> Result<Duration> {
    let remaining = observe_lease(context).await?;
    if *target == context.standby.node || context.standby.lease == LeaseState::Enforced {
        return Ok(remaining);
    }
    let standby = Standby { node: target.clone(), ..context.standby.clone() };
    Ok(remaining.max(observe_lease(&StandbyContext { standby: &standby, ..*context }).await?))
}

/// Returns the node that has the volumes now.
async fn fence_and_promote(context: &StandbyContext<'_>, leader_lease_ends: Instant) -> Result<NodeId> {
    if context.standby.lease != LeaseState::Absent {
        let fenced = fence(context, &find_target(context)?).await;
        // The witness has terms that the store does not know, as after a restore of the swarm. Only a user can decide
        // on a failover then. Those of a later epoch replace them, and the job starts again in it.
        let is_outdated = fenced.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict);
        if is_outdated && context.standby.failover == Some(FailoverCause::Manual) {
            context.update(Standby::begin_epoch).await?;
        }
        sleep(fenced?).await;
        sleep_until(leader_lease_ends).await;
    }
    let mirror = Mirror { target: find_target(context)?, ..context.mirror() };
    if context.standby.failover == Some(FailoverCause::Automatic) {
        require_tasks_can_run(context, &mirror.target).await?;
    }
    // The id is the same in each epoch, so that a later failover can complete a promotion that has failed halfway.
    let promoted = mirror.promote(context.id(), PromotionNames::Own).await?;
    let nodes = [&mirror.target];
    let reported = wait_for_store_condition(context.control, &nodes, || mirror.has_reported(&promoted));
    let late = |_| Error::unavailable("the standby's node has not reported the new volumes");
    timeout(REPORT_TIMEOUT, reported).await.map_err(late)??;
    context.control.complete_failover(context.standby, &promoted).await?;
    Ok(mirror.target.clone())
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
