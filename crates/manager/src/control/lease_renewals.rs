//! What the leader needs to renew leases.

use super::ControlApi;
use skep_cluster::volumes::disk_restore::are_volumes_confirmed;
use skep_model::feature_level::FeatureLevel;
use skep_model::node::Node;
use skep_model::standby::Standby;
use skep_model::{Error, Result};
use tokio::io::DuplexStream;

/// The first level whose agents connect a tunnel to their lease process.
const TUNNEL_LEVEL: FeatureLevel = FeatureLevel(0, 5);

impl ControlApi {
    /// Opens a tunnel to a node's lease process for one renewal. Works only on the leader.
    ///
    /// # Errors
    /// The node is too old, or has no session.
    pub async fn open_tunnel_to_lease_process(&self, node: &Node) -> Result<DuplexStream> {
        if node.feature_level() < Some(TUNNEL_LEVEL) {
            return Err(Error::unavailable(format!("the node is older than {TUNNEL_LEVEL}")));
        }
        self.inventories.tunnels().open_to_lease_process(&node.id).await
    }

    /// Whether it is certain that no failover has replaced a standby's volumes. A store that was restored from a disk
    /// snapshot would not know of one.
    pub fn are_volumes_confirmed(&self, standby: &Standby) -> bool {
        self.has_heard_all_nodes() && are_volumes_confirmed(&self.store_snapshot(), standby)
    }

    /// Returns `false` from the start of the only manager until each worker has reported or is down. Until then the
    /// store may be an old one without that being known.
    pub fn has_heard_all_nodes(&self) -> bool {
        self.inventories.has_heard_all_workers()
    }
}
