//! Tells the leader that this node has left the swarm.

use skep_identity::Identity;
use skep_proto::dispatcher::LeaveRequest;
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use std::time::Duration;
use tonic::Status;

/// A node must be able to leave a swarm whose managers are gone, so it waits only briefly.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the leader at `address` to mark this node as down, so that its tasks are replaced at once. The node's tasks
/// must have been removed. If the call fails, the leader does the same when the node's heartbeat deadline passes.
pub async fn announce_leaving(identity: &Identity, address: &str) {
    let call = async {
        let channel = identity.connect_to_manager(address).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        DispatcherClient::new(channel).leave(LeaveRequest {}).await
    };
    let response = tokio::time::timeout(TIMEOUT, call).await;
    if let Err(status) = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))) {
        tracing::debug!(address, %status, "cannot tell the leader that this node has left");
    }
}
