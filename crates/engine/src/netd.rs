//! The interface through which the engine configures the network.

use async_trait::async_trait;
use skep_model::Result;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::network_state::{ConnectContainerRequest, DesiredNetwork, DnsNamesByEndpoint, LocalNetState};

/// The engine's interface to the network daemon (netd), which applies networks and endpoints to the kernel. Implemented
/// by netd's client, and in tests by a mock that records calls. Every call is idempotent and returns once the change is
/// in effect.
#[async_trait]
pub trait Netd: Send + Sync + 'static {
    /// Replaces the network daemon's whole set of local networks and endpoints with `state`. The engine calls this
    /// after it starts.
    async fn replace_local_state(&self, state: LocalNetState) -> Result<()>;

    /// Creates or changes a network.
    async fn upsert_network(&self, network: DesiredNetwork) -> Result<()>;

    /// Removes a network, its bridge and rules.
    async fn remove_network(&self, id: &NetworkId) -> Result<()>;

    /// Atomically adds all endpoints of a container. A port in use fails with `Conflict`.
    async fn connect_container(&self, request: ConnectContainerRequest) -> Result<()>;

    /// Removes all endpoints of a container.
    async fn disconnect_container(&self, container: &ContainerId) -> Result<()>;

    /// Changes the DNS names of endpoints.
    async fn set_endpoint_dns_names(&self, names: DnsNamesByEndpoint) -> Result<()>;

    /// Removes one endpoint.
    async fn disconnect_endpoint(&self, endpoint: &EndpointId) -> Result<()>;
}

/// A [`Netd`] that accepts everything and does nothing, for tests that need no network.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoopNetd;

#[async_trait]
impl Netd for NoopNetd {
    async fn replace_local_state(&self, _: LocalNetState) -> Result<()> {
        Ok(())
    }

    async fn upsert_network(&self, _: DesiredNetwork) -> Result<()> {
        Ok(())
    }

    async fn remove_network(&self, _: &NetworkId) -> Result<()> {
        Ok(())
    }

    async fn connect_container(&self, _: ConnectContainerRequest) -> Result<()> {
        Ok(())
    }

    async fn disconnect_container(&self, _: &ContainerId) -> Result<()> {
        Ok(())
    }

    async fn disconnect_endpoint(&self, _: &EndpointId) -> Result<()> {
        Ok(())
    }

    async fn set_endpoint_dns_names(&self, _: DnsNamesByEndpoint) -> Result<()> {
        Ok(())
    }
}
