//! The leader's job that removes the history of removed services and stacks from all nodes, also from those that return later.

use futures_util::StreamExt;
use skep_manager::control::{ChangedObjects, ObjectKind};
use skep_manager::{ControlApi, ReadFreshness};
use skep_model::feature_level::FeatureLevel;
use skep_model::history::{FORGET_PATH, HistoryOwners, OWNERS_PATH};
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Lets one round serve all services of a removed stack.
const ROUND_DELAY: Duration = Duration::from_secs(2);
/// How long a stack that has lost its last service, but not its network, keeps its timeline.
const NEXT_SERVICE_DELAY: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Catches a container that was created while its service was being removed.
const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(3600);
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_NODES_MAX: usize = 16;

/// Runs until the future is dropped.
pub async fn run(control: &ControlApi) {
    let mut changes = control.subscribe_to_changes();
    let mut clean_nodes = BTreeSet::new();
    let mut last_full_round = Instant::now();
    loop {
        sleep(ROUND_DELAY).await;
        let mut nodes = control.nodes();
        nodes.retain(|node| node.status.state == NodeState::Ready && !clean_nodes.contains(&node.id));
        nodes.retain(|node| node.feature_level() >= Some(FeatureLevel::HISTORY));
        let rounds = Vec::from_iter(nodes.iter().map(|node| try_to_clean(control, node.id.clone())));
        let cleaned: Vec<_> = futures_util::stream::iter(rounds).buffer_unordered(CONCURRENT_NODES_MAX).collect().await;
        clean_nodes.extend(cleaned.into_iter().flatten());

        let changed = timeout(RETRY_INTERVAL, changes.next()).await;
        if changed.is_ok_and(|changed| may_remove_service(control, &changed))
            || last_full_round.elapsed() > FULL_ROUND_INTERVAL
        {
            clean_nodes.clear();
            last_full_round = Instant::now();
        }
    }
}

fn may_remove_service(control: &ControlApi, changed: &ChangedObjects) -> bool {
    let ChangedObjects::These(keys) = changed else { return true };
    let is_removed = |id: &str| control.service(id).is_err();
    keys.iter().any(|(kind, id)| match kind {
        ObjectKind::Service => is_removed(id),
        // A release keeps a stack without services alive, and may be stored as a secret.
        ObjectKind::Release | ObjectKind::Stack => true,
        ObjectKind::Secret => control.secret(id).is_err(),
        _ => false,
    })
}

/// Returns the node if it has no history of removed services any more.
async fn try_to_clean(control: &ControlApi, node: NodeId) -> Option<NodeId> {
    let cleaned = timeout(NODE_TIMEOUT, clean(control, &node)).await;
    match cleaned.unwrap_or_else(|_| Err(Error::unavailable("it did not respond in time"))) {
        Ok(()) => Some(node),
        Err(error) => {
            tracing::debug!(%node, %error, "cannot remove the history of removed services; retrying");
            None
        }
    }
}

async fn clean(control: &ControlApi, node: &NodeId) -> Result<()> {
    let client = NodeClient::new(control, node);
    let kept: HistoryOwners = client.get(OWNERS_PATH, &[]).await?;
    let owners = control.history_owners();
    if kept.services.is_subset(&owners.services) && kept.stacks.is_subset(&owners.stacks) {
        return Ok(());
    }
    // A service is stored before a node runs it. So one that is missing from a store that is newer than the node's
    // list has been removed.
    if control.catch_up_for_read().await != ReadFreshness::Current {
        return Err(Error::unavailable("this manager may lack the latest services"));
    }
    if kept.stacks.iter().any(|stack| control.is_between_services(stack)) {
        sleep(NEXT_SERVICE_DELAY).await;
    }
    let owners = control.history_owners();
    for service in kept.services.difference(&owners.services) {
        client.post_query(FORGET_PATH, &[("service", service)]).await?;
    }
    for stack in kept.stacks.difference(&owners.stacks) {
        client.post_query(FORGET_PATH, &[("stack", stack)]).await?;
    }
    Ok(())
}
