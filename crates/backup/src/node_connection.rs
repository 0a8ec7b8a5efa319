//! Waits for the node on which a backup or a check is to run.

use skep_jobs::TICK;
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::{Error, Result};
use std::time::{Duration, Instant};

/// How long a backup waits for the volumes' node to reconnect after a change of leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until this leader can reach `node`, which may still be reconnecting after an election. Fails if the node is
/// down or `CONNECT_TIMEOUT` passes.
pub(crate) async fn wait_for_node_connection(control: &ControlApi, node: &NodeId) -> Result<()> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    while let Err(error) = control.open_tunnel_to_node(node).await {
        if Instant::now() >= deadline || control.node(node.as_str())?.status.state == NodeState::Down {
            return Err(error);
        }
        tokio::time::sleep(TICK).await;
    }
    Ok(())
}

pub(crate) fn backup_interrupted_error(error: &dyn std::error::Error) -> Error {
    Error::unavailable(format!("the stream from the node was interrupted: {error}"))
}
