//! Forwards the networking calls of the engine and the API to netd, skep's network daemon, over its Unix socket.

use async_trait::async_trait;
use skep_agent::ProxyCommand;
use skep_api::backend::NetworkDiagnostics;
use skep_engine::Netd;
use skep_model::access_log::{AccessLogPage, AccessLogQuery};
use skep_model::container::ContainerInfo;
use skep_model::https_routing::ProxyStatus;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::network_state::closed_ports::ClosedPort;
use skep_model::network_state::{
    ConnectContainerRequest, DesiredNetwork, DnsNamesByEndpoint, LocalNetState, NetdStatus,
};
use skep_model::packet_path_trace::ServicePathTrace;
use skep_model::request_watch::{RequestSample, SampleQuery};
use skep_model::{Error, Result};
use skep_netd::client::NetdClient;
use skep_netd::kernel::netns::ContainerNamespace;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::{TcpSocket, UnixStream};

const PROXY_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Implements [`Netd`] and [`NetworkDiagnostics`] with [`NetdClient`] and the proxy's control socket.
pub(crate) struct NetdAdapter(pub(crate) NetdClient, pub(crate) ProxyCommand);

#[async_trait]
impl Netd for NetdAdapter {
    async fn replace_local_state(&self, state: LocalNetState) -> Result<()> {
        self.0.replace_local_state(state).await?;
        // netd has a separate log, so repeat here the failures that it cannot repair.
        for what in self.0.status().await.unwrap_or_default().failing {
            tracing::warn!("network: {what}");
        }
        Ok(())
    }

    async fn upsert_network(&self, network: DesiredNetwork) -> Result<()> {
        self.0.put_network(network).await
    }

    async fn remove_network(&self, id: &NetworkId) -> Result<()> {
        self.0.remove_network(id).await
    }

    async fn connect_container(&self, request: ConnectContainerRequest) -> Result<()> {
        self.0.connect_container(request).await
    }

    async fn disconnect_container(&self, container: &ContainerId) -> Result<()> {
        self.0.disconnect_container(container).await
    }

    async fn set_endpoint_dns_names(&self, names: DnsNamesByEndpoint) -> Result<()> {
        self.0.set_endpoint_dns_names(&names).await
    }

    async fn disconnect_endpoint(&self, endpoint: &EndpointId) -> Result<()> {
        self.0.disconnect_endpoint(endpoint).await
    }
}

#[async_trait]
impl NetworkDiagnostics for NetdAdapter {
    async fn netd_status(&self) -> Result<NetdStatus> {
        // The ping reports a frozen netd long before the request would time out.
        tokio::try_join!(self.0.status(), self.0.ping()).map(|(status, ())| status)
    }

    async fn verify_kernel_state(&self) -> Result<Vec<String>> {
        tokio::try_join!(self.0.verify_kernel_state(), self.0.ping()).map(|(lines, ())| lines)
    }

    async fn trace_service(&self, service: &str) -> Result<ServicePathTrace> {
        self.0.trace_service(service).await
    }

    async fn find_closed_ports(&self, peers: &[IpAddr]) -> Result<Vec<ClosedPort>> {
        self.0.find_closed_ports(peers).await
    }

    fn create_socket_in(&self, container: &ContainerInfo, address: IpAddr) -> io::Result<TcpSocket> {
        let create = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        if container.host.network_mode == "host" {
            return create();
        }
        let namespace = ContainerNamespace {
            path: container.sandbox_key.clone().into(),
            start_ticks: container.sandbox_start_ticks,
        };
        namespace.open()?.ok_or_else(|| io::Error::other("the container has no network"))?.run_inside_netns(create)
    }

    async fn proxy_status(&self) -> ProxyStatus {
        let read = async {
            skep_proxy::control_protocol::read_message::<ProxyStatus>(&mut UnixStream::connect(self.1.socket()).await?)
                .await
        };
        tokio::time::timeout(PROXY_STATUS_TIMEOUT, read).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    async fn request_samples(&self, query: &SampleQuery) -> Result<Vec<RequestSample>> {
        let socket = self.1.socket();
        let read = skep_proxy::sample_socket::read_samples(&socket, query);
        let late = |_| skep_model::Error::unavailable("the HTTPS proxy does not respond");
        Ok(tokio::time::timeout(PROXY_STATUS_TIMEOUT, read).await.map_err(late)??)
    }

    async fn wait_for_held_request(&self, known: &BTreeSet<String>) {
        // Without a proxy, no request is held.
        let Ok(mut proxy) = UnixStream::connect(self.1.socket()).await else { return std::future::pending().await };
        while let Ok(status) = skep_proxy::control_protocol::read_message::<ProxyStatus>(&mut proxy).await {
            if !status.awaited.is_subset(known) {
                return;
            }
        }
        std::future::pending().await
    }

    fn proxy_failure(&self) -> Option<String> {
        self.1.failure.borrow().clone()
    }

    async fn read_access_log(&self, query: AccessLogQuery) -> Result<AccessLogPage> {
        let directory = self.1.log_directory.clone();
        let read = tokio::task::spawn_blocking(move || skep_proxy::access_log::read_page(&directory, &query)).await;
        let page = read.map_err(io::Error::other).flatten();
        page.map_err(|error| Error::internal(format!("{}: {error}", self.1.log_directory.display())))
    }
}
