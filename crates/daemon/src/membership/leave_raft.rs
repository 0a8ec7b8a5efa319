//! Takes this node's manager out of Raft before the node leaves the swarm.

use super::JoinedNode;
use skep_manager::ReadFreshness;
use skep_model::Error;
use skep_model::node::Role;
use std::time::Duration;

/// How long a manager that is leaving the swarm waits for the other managers to remove it from Raft.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(10);
const RETIRE_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// If this node is being demoted from manager to worker, waits until that has finished, because the node is not allowed
/// to leave the swarm before then. A user can run `swarm leave` too early, since the node is listed as a worker shortly
/// before the demotion is complete.
pub(super) async fn wait_for_demotion(participant: &JoinedNode) {
    let stored = participant.manager_handle().and_then(|control| control.node(participant.node_id.as_str()).ok());
    // Raft may have removed this manager before it learned of the demotion, so check the agent's session too.
    let reported = participant.view.borrow().node.as_ref().map(|node| node.spec.role);
    if [stored.map(|node| node.spec.role), reported].contains(&Some(Role::Worker)) {
        let mut manager = participant.manager.clone();
        let worker = manager.wait_for(|manager| !manager.wanted);
        let _ended = tokio::time::timeout(RETIRE_TIMEOUT, worker).await;
    }
}

/// Asks the other managers to remove this manager from the Raft group before the node leaves the swarm. If the request
/// fails, this manager stays in the group and is listed there as unreachable.
pub(super) async fn leave_raft(participant: &JoinedNode) {
    let Some(control) = participant.manager_handle() else { return };
    let leaving = async {
        loop {
            let left = control.leave_raft().await;
            // A concurrent promotion or leadership transfer fails an attempt, and giving up could cost the quorum.
            let has_other_managers =
                control.nodes().iter().any(|node| node.spec.role == Role::Manager && node.id != participant.node_id);
            if left.is_ok() || !has_other_managers || control.catch_up_for_read().await == ReadFreshness::NoLeader {
                return left;
            }
            tracing::debug!(?left, "cannot leave Raft yet; retrying");
            tokio::time::sleep(RETIRE_RETRY_PAUSE).await;
        }
    };
    let retired = tokio::time::timeout(RETIRE_TIMEOUT, leaving).await;
    match retired.unwrap_or_else(|_| Err(Error::unavailable("the other managers did not remove it in time"))) {
        Ok(()) => {}
        Err(error) => tracing::warn!(%error, "this manager is leaving without being removed from Raft"),
    }
}
