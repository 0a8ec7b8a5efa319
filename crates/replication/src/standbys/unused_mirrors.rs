//! Disposes of the mirrors and leases that nodes keep although no standby or move needs them there.

use crate::mirror::{confirm_copy, keep_mirror_aside};
use skep_manager::ControlApi;
use skep_manager::control::standbys::MirrorFate;
use skep_model::id::NodeId;
use skep_model::standby::Standby;
use skep_model::volume_mirror::MirrorStatus;
use skep_model::{ErrorKind, Result};
use skep_node_client::{NodeClient, node_hostname};
use std::time::Duration;

/// Delay before a mirror that its node still reports is examined again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Describing a mirror takes a read of its list of files, so a lasting wait is checked less often.
const WAIT_DELAY: Duration = Duration::from_secs(15);
const FAILURE_DELAY: Duration = Duration::from_secs(60);

pub(super) async fn dispose(control: &ControlApi, node: &NodeId, id: &str) {
    let delay = match Box::pin(try_dispose(control, node, id)).await {
        Ok(delay) => delay,
        Err(error) if error.kind == ErrorKind::Unavailable => {
            tracing::debug!(%node, id, %error, "cannot dispose of an unused mirror yet");
            RETRY_DELAY
        }
        Err(error) => {
            tracing::warn!(%node, id, %error, "cannot dispose of an unused mirror");
            FAILURE_DELAY
        }
    };
    tokio::time::sleep(delay).await;
}

/// Returns the time until the next attempt, in case that the node goes on reporting the mirror.
async fn try_dispose(control: &ControlApi, node: &NodeId, id: &str) -> Result<Duration> {
    NodeClient::new(control, node).mirror(id).remove_lease(u64::MAX).await?;
    let status = NodeClient::new(control, node).mirror(id).status_with_content().await?;
    match control.decide_mirror_fate(node, id, &status) {
        MirrorFate::Wait => return Ok(if is_of_waiting_standby(control, id) { RETRY_DELAY } else { WAIT_DELAY }),
        MirrorFate::Delete(reason) => delete(control, (node, id), &status, reason).await?,
        MirrorFate::Adopt => adopt(control, (node, id), &status).await?,
        MirrorFate::KeepAside => keep_aside(control, (node, id), "the swarm has no newer copy of its volumes").await?,
        MirrorFate::DeleteOnceConfirmed(copies) => {
            for copy in &copies {
                if !confirm_copy(control, copy, id, node).await? {
                    let host = node_hostname(control, &copy.node);
                    let reason = format!("node {host} does not confirm a newer copy of volume {}", copy.name);
                    return keep_aside(control, (node, id), &reason).await.map(|()| RETRY_DELAY);
                }
            }
            delete(control, (node, id), &status, "a newer copy of each of its volumes is confirmed").await?;
        }
    }
    Ok(RETRY_DELAY)
}

/// Whether the mirror may be needed for a failover at any moment.
fn is_of_waiting_standby(control: &ControlApi, id: &str) -> bool {
    control.standby_work(id).is_some_and(|work| !work.is_replaced)
}

async fn delete(control: &ControlApi, (node, id): (&NodeId, &str), status: &MirrorStatus, reason: &str) -> Result<()> {
    NodeClient::new(control, node).mirror(id).remove(reason).await?;
    // The other mirrors held a lease, the source's snapshot, or a part of a first round.
    if status.taken_at.is_set() {
        tracing::info!(id, node = node_hostname(control, node), reason, "the mirror of a standby or a move is deleted");
    }
    Ok(())
}

async fn adopt(control: &ControlApi, (node, id): (&NodeId, &str), status: &MirrorStatus) -> Result<()> {
    let Some(standby) = control.standby(id) else { return Ok(()) };
    let adopt = |standby: &mut Standby| standby.adopt_copy(node.clone(), status.taken_at);
    match control.update_standby(&standby, &adopt).await {
        Ok(()) => tracing::info!(id, node = node_hostname(control, node), "a copy of a standby is found again"),
        Err(error) => tracing::debug!(id, %error, "cannot record a copy of a standby yet"),
    }
    Ok(())
}

async fn keep_aside(control: &ControlApi, (node, id): (&NodeId, &str), reason: &str) -> Result<()> {
    let expected = control.standby(id).map(|standby| standby.volumes.clone()).unwrap_or_default();
    keep_mirror_aside(control, (node, id), &expected, reason).await
}
