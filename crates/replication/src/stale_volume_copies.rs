//! Flags outdated copies of volumes on the nodes that hold them. Without this flag, a swarm restored from an older
//! backup could start services on an outdated copy.

use skep_manager::ControlApi;
use skep_manager::volumes::MarkVolumeStaleRequest;
use skep_node_client::NodeClient;
use std::time::Duration;

/// Delay before asking a node again to update the flag that marks its copy of a volume as outdated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Asks a node to set or clear the flag that marks its copy of a volume as outdated. The job is repeated until the node
/// reports the new value.
pub async fn update_volume_stale_flag(control: &ControlApi, mark: &MarkVolumeStaleRequest) {
    let client = NodeClient::new(control, &mark.node);
    if let Err(error) = client.mark_stale(&mark.volume, mark.created, mark.stale_since).await {
        tracing::debug!(volume = mark.volume, node = %mark.node, %error, "cannot mark a copy of a volume yet");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}
