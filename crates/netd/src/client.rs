//! The daemon's client for netd's gRPC socket.

use hyper_util::rt::TokioIo;
use skep_model::id::{ContainerId, EndpointId, NetworkId};
use skep_model::network_state::closed_ports::ClosedPort;
use skep_model::network_state::state_delta::ClusterNetDelta;
use skep_model::network_state::{
    ClusterNetState, ConnectContainerRequest, DesiredNetwork, DnsNamesByEndpoint, LocalNetState, NetdStatus,
};
use skep_model::packet_path_trace::ServicePathTrace;
use skep_model::{Error, ErrorKind, Result};
use skep_proto::codec;
use skep_proto::netd::netd_client::NetdClient as Rpc;
use skep_proto::netd::{Caller, Empty, ObjectId, Silence, State};
use std::future::Future;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Timeout for a call that only reads.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a call that changes the kernel. A slow netd must fail no start, and the daemon replaces one that hangs
/// before this time, which ends the call.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a call keeps retrying while netd is being restarted by its supervisor.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a ping, which waits for no other work.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum size of a message to or from netd.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A client for netd that reconnects automatically and has a timeout on every call. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NetdClient {
    inner: Arc<NetdClientInner>,
}

#[derive(Debug)]
struct NetdClientInner {
    path: PathBuf,
    channel: OnceLock<Channel>,
    /// The swarm network state that netd last accepted. The next state is sent as a delta against it.
    cluster: Mutex<Option<ClusterNetState>>,
}

impl NetdClient {
    /// A client for the socket at `path`; connects at first use.
    pub fn new(path: &Path) -> Self {
        Self {
            inner: Arc::new(NetdClientInner {
                path: path.to_owned(),
                channel: OnceLock::new(),
                cluster: Mutex::default(),
            }),
        }
    }

    pub(crate) fn socket_path(&self) -> &Path {
        &self.inner.path
    }

    pub async fn replace_local_state(&self, state: LocalNetState) -> Result<()> {
        let body = codec::encode(&state);
        self.call_with_retry(|mut rpc| {
            let state = State { body: body.clone() };
            async move { rpc.sync_local(state).await.map(|_| ()) }
        })
        .await
    }

    pub async fn put_network(&self, network: DesiredNetwork) -> Result<()> {
        let body = codec::encode(&network);
        self.call_with_retry(|mut rpc| {
            let state = State { body: body.clone() };
            async move { rpc.put_network(state).await.map(|_| ()) }
        })
        .await
    }

    pub async fn remove_network(&self, id: &NetworkId) -> Result<()> {
        self.call_with_retry(|mut rpc| {
            let id = ObjectId { id: id.to_string() };
            async move { rpc.remove_network(id).await.map(|_| ()) }
        })
        .await
    }

    pub async fn connect_container(&self, request: ConnectContainerRequest) -> Result<()> {
        let body = codec::encode(&request);
        self.call_with_retry(|mut rpc| {
            let state = State { body: body.clone() };
            async move { rpc.attach(state).await.map(|_| ()) }
        })
        .await
    }

    pub async fn disconnect_container(&self, container: &ContainerId) -> Result<()> {
        self.call_with_retry(|mut rpc| {
            let id = ObjectId { id: container.to_string() };
            async move { rpc.detach(id).await.map(|_| ()) }
        })
        .await
    }

    pub async fn disconnect_endpoint(&self, endpoint: &EndpointId) -> Result<()> {
        self.call_with_retry(|mut rpc| {
            let id = ObjectId { id: endpoint.to_string() };
            async move { rpc.detach_endpoint(id).await.map(|_| ()) }
        })
        .await
    }

    pub async fn set_endpoint_dns_names(&self, names: &DnsNamesByEndpoint) -> Result<()> {
        let body = codec::encode(names);
        self.call_with_retry(|mut rpc| {
            let state = State { body: body.clone() };
            async move { rpc.rename_endpoints(state).await.map(|_| ()) }
        })
        .await
    }

    /// Replaces the cluster state, and returns once the kernel has it. Sends only a delta if netd has the previous
    /// state.
    pub async fn set_cluster_state(&self, mut state: ClusterNetState) -> Result<()> {
        state.sort();
        let known = self.last_sent_cluster_state().take();
        let change = known.filter(|known| known.generation < state.generation);
        let change = change.map(|known| codec::encode(&ClusterNetDelta::between(&known, &state)));
        let changed = match change {
            Some(body) => self.send_cluster_delta(&body).await,
            None => Err(Error::conflict("nothing is known")),
        };
        match changed {
            Err(error) if error.kind == ErrorKind::Conflict => self.send_full_cluster_state(&state).await?,
            changed => changed?,
        }
        *self.last_sent_cluster_state() = Some(state);
        Ok(())
    }

    fn last_sent_cluster_state(&self) -> MutexGuard<'_, Option<ClusterNetState>> {
        self.inner.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send_cluster_delta(&self, body: &[u8]) -> Result<()> {
        self.call_with_retry(|mut rpc| {
            let state = State { body: body.to_vec() };
            async move { rpc.change_cluster(state).await.map(|_| ()) }
        })
        .await
    }

    async fn send_full_cluster_state(&self, state: &ClusterNetState) -> Result<()> {
        let body = codec::encode(state);
        self.call_with_retry(|mut rpc| {
            let state = State { body: body.clone() };
            async move { rpc.set_cluster(state).await.map(|_| ()) }
        })
        .await
    }

    pub async fn clear_cluster_state(&self) -> Result<()> {
        self.last_sent_cluster_state().take();
        self.call_with_retry(|mut rpc| async move { rpc.clear_cluster(Empty {}).await.map(|_| ()) }).await
    }

    /// Tells netd whether the managers have been unreachable for a while. If they have, this node might not know the
    /// newest services, so its DNS resolvers avoid answering NXDOMAIN for names that could belong to one.
    pub async fn set_managers_unreachable(&self, managers_are_silent: bool) -> Result<()> {
        self.call_with_retry(
            |mut rpc| async move { rpc.set_silence(Silence { managers_are_silent }).await.map(|_| ()) },
        )
        .await
    }

    /// Checks that the netd process runs, without waiting for its work on the kernel.
    pub async fn ping(&self) -> Result<()> {
        let call = self.call_with_retry(|mut rpc| async move { rpc.ping(Empty {}).await.map(|_| ()) });
        tokio::time::timeout(PING_TIMEOUT, call).await.unwrap_or_else(|_| Err(timeout_error()))
    }

    pub async fn status(&self) -> Result<NetdStatus> {
        let caller = || Caller { version: env!("CARGO_PKG_VERSION").to_owned() };
        let response = self.query(|mut rpc| async move { rpc.status(caller()).await }).await?;
        codec::decode(&response.into_inner().body).map_err(|error| Error::internal(error.to_string()))
    }

    /// Compares the desired state with the kernel, and returns one line per difference.
    pub async fn verify_kernel_state(&self) -> Result<Vec<String>> {
        let response = self.query(|mut rpc| async move { rpc.verify(Empty {}).await }).await?;
        Ok(response.into_inner().lines)
    }

    /// Traces the path of a service's packets on this node. `service` is an id or name.
    pub async fn trace_service(&self, service: &str) -> Result<ServicePathTrace> {
        let response = self
            .query(|mut rpc| {
                let id = ObjectId { id: service.to_owned() };
                async move { rpc.trace(id).await }
            })
            .await?;
        codec::decode(&response.into_inner().body).map_err(|error| Error::internal(error.to_string()))
    }

    /// Lists the ports that the host's firewall closes for clients, or for the nodes at `peers`.
    pub async fn find_closed_ports(&self, peers: &[IpAddr]) -> Result<Vec<ClosedPort>> {
        let response = self
            .query(|mut rpc| async move { rpc.find_closed_ports(State { body: codec::encode(&peers) }).await })
            .await?;
        codec::decode(&response.into_inner().body).map_err(|error| Error::internal(error.to_string()))
    }

    async fn query<T, F>(&self, attempt: impl Fn(Rpc<Channel>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let call = Box::pin(self.call_with_retry(attempt));
        tokio::time::timeout(QUERY_TIMEOUT, call).await.unwrap_or_else(|_| Err(timeout_error()))
    }

    /// Makes a call, retrying if the connection is lost. This is safe because netd's operations are idempotent.
    async fn call_with_retry<T, F>(&self, attempt: impl Fn(Rpc<Channel>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let give_up = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            let rpc = Rpc::new(self.channel())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            let status = match tokio::time::timeout(CHANGE_TIMEOUT, attempt(rpc)).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(status)) => status,
                Err(_) => return Err(timeout_error()),
            };
            if !is_connection_loss(&status) {
                return Err(status_to_error(&status));
            }
            if Instant::now() >= give_up {
                return Err(Error::unavailable(format!("cannot reach the network daemon: {}", status.message())));
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    fn channel(&self) -> Channel {
        let connect = || {
            let path = self.inner.path.clone();
            // The URI is unused; the connector opens the socket path.
            Endpoint::from_static("http://netd").connect_with_connector_lazy(tower::service_fn(move |_| {
                let path = path.clone();
                async move { Ok::<_, std::io::Error>(TokioIo::new(UnixStream::connect(path).await?)) }
            }))
        };
        self.inner.channel.get_or_init(connect).clone()
    }
}

fn timeout_error() -> Error {
    Error::unavailable("the network daemon did not respond in time")
}

/// Whether the error is a connection failure rather than a response from netd.
fn is_connection_loss(status: &Status) -> bool {
    use std::error::Error as _;
    status.source().is_some() && matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
}

fn status_to_error(status: &Status) -> Error {
    let kind = match status.code() {
        Code::NotFound => ErrorKind::NotFound,
        Code::InvalidArgument => ErrorKind::InvalidArgument,
        Code::Aborted => ErrorKind::Conflict,
        Code::AlreadyExists => ErrorKind::NotModified,
        Code::PermissionDenied => ErrorKind::Forbidden,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::Unavailable => ErrorKind::Unavailable,
        Code::Unimplemented => ErrorKind::NotImplemented,
        _ => ErrorKind::Internal,
    };
    Error::new(kind, status.message())
}

/// Converts an error to a gRPC status; the inverse of [`status_to_error`].
pub(crate) fn error_to_status(error: &Error) -> Status {
    let code = match error.kind {
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::Conflict => Code::Aborted,
        ErrorKind::NotModified => Code::AlreadyExists,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::NotImplemented => Code::Unimplemented,
        ErrorKind::Internal => Code::Internal,
    };
    Status::new(code, error.message.clone())
}
