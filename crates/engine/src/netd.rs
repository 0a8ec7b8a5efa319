//! The engine's only way to the network.

use async_trait::async_trait;
use skep_model::Result;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::netstate::{ConnectRequest, DesiredNetwork, EndpointNames, LocalNetState};

/// Makes desired networks and endpoints real. netd's client implements it; tests use a
/// recording one. Every call is idempotent and answers once the kernel agrees.
#[async_trait]
pub trait Netd: Send + Sync + 'static {
    /// Replaces all local networks and endpoints: what the engine knows after a start.
    async fn sync(&self, state: LocalNetState) -> Result<()>;

    /// Creates or changes a network.
    async fn put_network(&self, network: DesiredNetwork) -> Result<()>;

    /// Removes a network, its bridge and rules.
    async fn remove_network(&self, id: &NetworkId) -> Result<()>;

    /// Adds all legs of a container, or none. A port in use is `Conflict`.
    async fn connect(&self, request: ConnectRequest) -> Result<()>;

    /// Removes every leg of a container.
    async fn disconnect(&self, container: &ContainerId) -> Result<()>;

    /// Has legs answer to other names.
    async fn rename(&self, names: EndpointNames) -> Result<()>;

    /// Removes one leg.
    async fn disconnect_endpoint(&self, endpoint: &EndpointId) -> Result<()>;
}

/// Agrees to everything and does nothing: for tests of an engine that needs no network.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoNetwork;

#[async_trait]
impl Netd for NoNetwork {
    async fn sync(&self, _: LocalNetState) -> Result<()> {
        Ok(())
    }

    async fn put_network(&self, _: DesiredNetwork) -> Result<()> {
        Ok(())
    }

    async fn remove_network(&self, _: &NetworkId) -> Result<()> {
        Ok(())
    }

    async fn connect(&self, _: ConnectRequest) -> Result<()> {
        Ok(())
    }

    async fn disconnect(&self, _: &ContainerId) -> Result<()> {
        Ok(())
    }

    async fn disconnect_endpoint(&self, _: &EndpointId) -> Result<()> {
        Ok(())
    }

    async fn rename(&self, _: EndpointNames) -> Result<()> {
        Ok(())
    }
}
