//! What differs for nodes before version 0.5.

use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::{ErrorKind, Result};
use skep_node_client::{MirrorClient, NodeClient};

/// The first level whose nodes confirm their copies, and check a standby's tasks.
const MIRROR_CHECKS: FeatureLevel = FeatureLevel(0, 5);

pub(crate) fn has_mirror_checks(control: &ControlApi, node: &NodeId) -> bool {
    NodeClient::new(control, node).has_level(MIRROR_CHECKS)
}

/// Any response shows that the node is up, so that its last report of its volumes holds.
pub(crate) async fn confirm_copy_by_any_response(mirror: MirrorClient<'_>) -> Result<bool> {
    match mirror.status().await {
        Err(error) if error.kind != ErrorKind::NotFound => Err(error),
        _ => Ok(true),
    }
}
