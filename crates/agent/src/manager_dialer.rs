//! Connections to managers, for sessions and tunnels.

use async_trait::async_trait;
use skep_identity::Identity;
use skep_model::Error;
use skep_model::node::NodeDescription;
use tokio::sync::watch;
use tonic::transport::Channel;

/// Opens a channel to a manager.
#[async_trait]
pub(crate) trait ManagerDialer: Send + Sync + 'static {
    async fn dial(&self, address: &str) -> Result<Channel, Error>;

    /// Adds the node's trust roots and certificate issuer to its description.
    fn add_tls_info_to_description(&self, _description: &mut NodeDescription) {}

    /// Returns a channel that is notified when the node's trusted root CAs or its certificate's issuer change.
    fn watch_tls_info(&self) -> Option<watch::Receiver<u64>> {
        None
    }
}

#[async_trait]
impl ManagerDialer for Identity {
    async fn dial(&self, address: &str) -> Result<Channel, Error> {
        self.connect_to_manager(address).await.map_err(Error::from)
    }

    fn add_tls_info_to_description(&self, description: &mut NodeDescription) {
        description.trust_root_pem = self.root_pem().to_string();
        if let Some(issuer) = self.issuer() {
            description.cert_issuer_subject_der = issuer.subject_der;
            description.cert_issuer_public_key_der = issuer.public_key_der;
        }
    }

    fn watch_tls_info(&self) -> Option<watch::Receiver<u64>> {
        Some(Identity::subscribe_to_changes(self))
    }
}
