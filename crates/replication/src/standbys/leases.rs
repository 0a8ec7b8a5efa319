//! Sets up, renews, checks and releases the lease of a standby with automatic failover.

use super::StandbyContext;
use skep_lease::renewal::{self, Challenge, Grantor, Holder};
use skep_manager::ReadFreshness;
use skep_model::id::NodeId;
use skep_model::lease::{LEASE_PORT, RENEWAL_INTERVAL, WitnessStatus};
use skep_model::standby::{LeaseState, Standby};
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::node_hostname;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const JOB: &str = "the lease";
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a renewal on the lease port may take before one through the node's session is tried too.
const TUNNEL_DELAY: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the standby's node may take to renew the lease once.
const WITNESS_WAIT_MAX: Duration = Duration::from_secs(5);
const WITNESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn keep_renewed(context: &StandbyContext<'_>) {
    loop {
        let next = sleep(RENEWAL_INTERVAL);
        // The check of the lease reports lasting failures.
        if let Err(error) = renew(context).await {
            tracing::debug!(%error, "cannot renew a lease");
        }
        next.await;
    }
}

/// Returns the terms that the primary node has, if it has any.
async fn renew(context: &StandbyContext<'_>) -> Result<Option<Challenge>> {
    let control = context.control;
    let primary = control.node(context.standby.primary.as_str())?;
    let lease = (context.id(), Grantor::Leader);
    let may_grant = |challenge| may_grant(context, challenge);
    let holder =
        Holder { node: &primary.id, address: &primary.status.address, link_address: control.link_address(&primary.id) };
    let mut direct = Box::pin(renewal::renew(context.identity, holder, lease, may_grant));
    let tunnel = async { control.open_tunnel_to_lease_process(&primary).await.map_err(io::Error::other) };
    let mut tunnelled = Box::pin(renewal::renew_through(tunnel, lease, may_grant));
    let renewed = match timeout(TUNNEL_DELAY, &mut direct).await {
        Ok(Ok(challenge)) => Ok(challenge),
        Ok(Err(error)) => tunnelled.await.or(Err(error)),
        Err(_slow) => tokio::select! {
            renewed = &mut direct => match renewed {
                Err(error) => tunnelled.await.or(Err(error)),
                renewed => renewed,
            },
            renewed = &mut tunnelled => if renewed.is_ok() { renewed } else { direct.await },
        },
    };
    renewed.map_err(|error| unreachable_error(context, "the leader", &format!(" ({error})")))
}

/// This read begins after the challenge, and is confirmed by a quorum. So every renewal counts from a time before the
/// failover began, however long this manager is paused afterwards.
async fn may_grant(context: &StandbyContext<'_>, challenge: Challenge) -> bool {
    let control = context.control;
    control.catch_up_for_read().await == ReadFreshness::Current
        && control.standby(context.id()).is_some_and(|standby| {
            standby.may_renew_lease() && (challenge.is_valid || control.are_volumes_confirmed(&standby))
        })
}

/// Waits until the store cannot be an old one that has missed a failover. The witness renews on any terms that it gets.
async fn wait_until_volumes_are_confirmed(context: &StandbyContext<'_>) {
    while !context.control.are_volumes_confirmed(context.standby) {
        sleep(WITNESS_POLL_INTERVAL).await;
    }
}

fn unreachable_error(context: &StandbyContext<'_>, grantor: &str, detail: &str) -> Error {
    let primary = node_hostname(context.control, &context.standby.primary);
    Error::unavailable(format!(
        "{grantor} cannot renew it on node {primary}{detail}: if that node is up, open {LEASE_PORT}/tcp between the nodes, \
         or repair their link"
    ))
}

/// Enforces the lease only after both renewals have been seen to arrive, so that a closed port freezes no task.
pub(super) async fn set_up(context: &StandbyContext<'_>) {
    wait_until_volumes_are_confirmed(context).await;
    let enforced = async {
        set_holder_terms(context, false).await?;
        renew(context).await?;
        require_witness_renews(context).await?;
        set_holder_terms(context, true).await?;
        context.update(|standby| standby.lease = LeaseState::Enforced).await
    };
    finish_step(context, Box::pin(enforced).await, RETRY_DELAY).await;
}

pub(super) async fn keep_checked(context: &StandbyContext<'_>) {
    sleep(CHECK_INTERVAL).await;
    wait_until_volumes_are_confirmed(context).await;
    let checked = async {
        let renewed = renew(context).await;
        if renewed.is_err() && set_witness_terms(context).await.is_ok_and(|witness| witness.remaining_ms == 0) {
            let grantors = "its task is frozen, because the standby's node cannot renew the lease, and the leader";
            return Err(unreachable_error(context, grantors, ""));
        }
        let held = renewed?.filter(|held| held.is_enforced && held.epoch <= context.standby.epoch);
        let held = held.ok_or_else(|| Error::conflict("the node has lost the terms of its lease"))?;
        // A failover was cancelled since.
        if held.epoch < context.standby.epoch {
            set_holder_terms(context, true).await?;
        }
        require_witness_renews(context).await
    };
    finish_step(context, Box::pin(checked).await, Duration::ZERO).await;
}

pub(super) async fn release(context: &StandbyContext<'_>) {
    let standby = context.standby;
    let released = async {
        set_holder_terms(context, false).await?;
        remove_lease(context, &standby.primary).await?;
        // A witness that misses this renews in vain until the standby is removed.
        if let Err(error) = remove_lease(context, &standby.node).await {
            tracing::debug!(%error, "cannot tell a standby's node to stop renewing a lease");
        }
        context.update(|standby| standby.lease = LeaseState::Absent).await
    };
    finish_step(context, Box::pin(released).await, RETRY_DELAY).await;
}

/// Records the outcome of a job, which is started again after `delay` if it is still needed.
async fn finish_step(context: &StandbyContext<'_>, outcome: Result<()>, delay: Duration) {
    // A node's terms do not fit the store, as after the swarm has been restored. Those of a later epoch replace them.
    if outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict) {
        if let Err(error) = context.update(Standby::begin_epoch).await {
            tracing::debug!(%error, "cannot set a lease up again");
        }
    } else {
        context.record_outcome(JOB, &outcome).await;
    }
    sleep(delay).await;
}

async fn set_holder_terms(context: &StandbyContext<'_>, is_enforced: bool) -> Result<()> {
    let terms = context.standby.lease_terms(is_enforced);
    context.on_node(&context.standby.primary).set_lease(&terms).await
}

async fn remove_lease(context: &StandbyContext<'_>, node: &NodeId) -> Result<()> {
    context.on_node(node).remove_lease(context.standby.epoch).await
}

/// Keeps the time up to which the task of an unreachable node can write current.
pub(super) async fn keep_observed(context: &StandbyContext<'_>) {
    wait_until_volumes_are_confirmed(context).await;
    if let Err(error) = observe_lease(context).await {
        tracing::debug!(%error, "cannot ask a standby's node about the lease");
    }
    sleep(RETRY_DELAY).await;
}

/// Returns how much longer the task may run on the renewals of the standby's node, and stores when that ends.
pub(super) async fn observe_lease(context: &StandbyContext<'_>) -> Result<Duration> {
    let witness = set_witness_terms(context).await?;
    let remaining = Duration::from_millis(witness.remaining_ms);
    let ends_at = skep_os::now().saturating_add(remaining);
    // Small steps are not worth a write each.
    let is_later = |standby: &Standby| ends_at.duration_since(standby.runs_until) >= RETRY_DELAY;
    // A witness that has just started assumes a renewal, although the task may have stopped long ago.
    if witness.is_renewing && context.control.standby(context.id()).is_some_and(|standby| is_later(&standby)) {
        context.update(|standby| standby.runs_until = ends_at).await?;
    }
    Ok(remaining)
}

/// Sends the standby's node its terms, which fence it during a failover.
async fn set_witness_terms(context: &StandbyContext<'_>) -> Result<WitnessStatus> {
    let standby = context.standby;
    // A node that was removed from the swarm has no address, and gets no more renewals.
    let address = context.control.node(standby.primary.as_str()).map(|node| node.status.address.clone());
    let mut terms = standby.witness_terms(&address.unwrap_or_default());
    terms.link_address = context.control.link_address(&standby.primary);
    context.on_node(&standby.node).set_witness(&terms).await
}

async fn require_witness_renews(context: &StandbyContext<'_>) -> Result<()> {
    let deadline = Instant::now() + WITNESS_WAIT_MAX;
    while !set_witness_terms(context).await?.is_renewing {
        if Instant::now() >= deadline {
            let witness = format!("node {}", node_hostname(context.control, &context.standby.node));
            return Err(unreachable_error(context, &witness, ""));
        }
        sleep(WITNESS_POLL_INTERVAL).await;
    }
    Ok(())
}
