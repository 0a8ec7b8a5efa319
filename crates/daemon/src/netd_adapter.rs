//! Forwards the networking calls of the engine and the API to netd, skep's network daemon, over its Unix socket.

use async_trait::async_trait;
use skep_agent::ProxyCommand;
use skep_api::backend::NodeNetwork;
use skep_engine::Netd;
use skep_model::Result;
use skep_model::https::{ProxyStatus, RequestCounts};
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::net_trace::ServiceTrace;
use skep_model::netstate::{ConnectRequest, DesiredNetwork, EndpointNames, LocalNetState, NetdStatus};
use skep_netd::client::NetdClient;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::net::UnixStream;

const PROXY_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Implements [`Netd`] and [`NodeNetwork`] with [`NetdClient`] and the proxy's control socket.
pub(crate) struct NetdAdapter(pub(crate) NetdClient, pub(crate) ProxyCommand);

#[async_trait]
impl Netd for NetdAdapter {
    async fn sync(&self, state: LocalNetState) -> Result<()> {
        self.0.sync_local(state).await?;
        // netd has a separate log, so repeat here the failures that it cannot repair.
        for what in self.0.status().await.unwrap_or_default().failing {
            tracing::warn!("network: {what}");
        }
        Ok(())
    }

    async fn put_network(&self, network: DesiredNetwork) -> Result<()> {
        self.0.put_network(network).await
    }

    async fn remove_network(&self, id: &NetworkId) -> Result<()> {
        self.0.remove_network(id).await
    }

    async fn connect(&self, request: ConnectRequest) -> Result<()> {
        self.0.connect(request).await
    }

    async fn disconnect(&self, container: &ContainerId) -> Result<()> {
        self.0.disconnect(container).await
    }

    async fn rename(&self, names: EndpointNames) -> Result<()> {
        self.0.rename_endpoints(&names).await
    }

    async fn disconnect_endpoint(&self, endpoint: &EndpointId) -> Result<()> {
        self.0.disconnect_endpoint(endpoint).await
    }
}

#[async_trait]
impl NodeNetwork for NetdAdapter {
    async fn status(&self) -> Result<NetdStatus> {
        self.0.status().await
    }

    async fn verify(&self) -> Result<Vec<String>> {
        self.0.verify().await
    }

    async fn trace(&self, service: &str) -> Result<ServiceTrace> {
        self.0.trace(service).await
    }

    async fn requests(&self) -> BTreeMap<String, RequestCounts> {
        let read =
            async { skep_proxy::control::read::<ProxyStatus>(&mut UnixStream::connect(self.1.socket()).await?).await };
        tokio::time::timeout(PROXY_STATUS_TIMEOUT, read).await.ok().and_then(Result::ok).unwrap_or_default().requests
    }
}
