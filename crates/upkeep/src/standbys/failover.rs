//! Begins, executes and cancels failovers.

use super::StandbyContext;
use super::leases::set_witness_terms;
use crate::job_context::TICK;
use crate::node_requests::node_hostname;
use crate::volume_moves::wait_for_store_condition;
use skep_model::lease::EXPIRY_WAIT;
use skep_model::standby::{FailoverCause, LeaseState, Standby};
use skep_model::{Error, ErrorKind, Result};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const JOB: &str = "the failover";
/// How long a node may be down while its standby's node still renews its lease, as when only its daemon has stopped.
/// Its tasks get no traffic meanwhile, so the failover is not put off for ever.
const DOWN_WITH_LEASE_MAX: Duration = Duration::from_secs(120);
const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the standby's node may take to report the new volumes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Begins an automatic failover once the standby's node has lost contact with the primary node too.
pub(super) async fn begin_when_primary_is_silent(context: &StandbyContext<'_>) {
    let control = context.control;
    let begun = async {
        let is_overdue = || {
            let primary = control.node(context.standby.primary.as_str());
            primary.is_ok_and(|node| skep_os::now().duration_since(node.status.since) >= DOWN_WITH_LEASE_MAX)
        };
        while set_witness_terms(context).await?.remaining_ms > 0 && !is_overdue() {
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
        sleep(Duration::from_millis(set_witness_terms(context).await?.remaining_ms)).await;
        sleep_until(leader_lease_ends).await;
    }
    let mirror = context.mirror();
    // The id is the same in each epoch, so that a later failover can complete a promotion that has failed halfway.
    let promoted = mirror.promote(context.id()).await?;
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

/// Removes the error of an earlier failover from a standby whose primary node is in use again.
pub(super) fn clear_error(standby: &mut Standby) {
    standby.errors.remove(JOB);
}
