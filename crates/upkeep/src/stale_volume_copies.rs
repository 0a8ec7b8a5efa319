//! Flags outdated copies of volumes on the nodes that hold them. Without this flag, a swarm restored from an older
//! backup could start services on an outdated copy.

use crate::job_context::{JobContext, path_with_query};
use axum::body::Body;
use http::Method;
use skep_manager::volumes::MarkVolumeStaleRequest;
use skep_operations::node_client::call_node_api;
use std::time::Duration;

/// Delay before asking a node again to update the flag that marks its copy of a volume as outdated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Asks a node to set or clear the flag that marks its copy of a volume as outdated. The job is repeated until the node
/// reports the new value.
pub(crate) async fn update_volume_stale_flag(context: &JobContext, mark: &MarkVolumeStaleRequest) {
    let created = mark.created.0.to_string();
    let since = mark.stale_since.0.to_string();
    let path =
        path_with_query(&format!("/skep/volumes/{}/stale", mark.volume), &[("created", &created), ("since", &since)]);
    if let Err(error) = call_node_api(&context.control, &mark.node, Method::POST, &path, Body::empty()).await {
        tracing::debug!(volume = mark.volume, node = %mark.node, %error, "cannot mark a copy of a volume yet");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}
