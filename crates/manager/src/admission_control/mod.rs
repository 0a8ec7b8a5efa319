//! Admission control for the cluster port. TLS handshakes have a timeout and a concurrency limit, in total and per
//! address. Guests (callers without a certificate) are limited in number and in connection time. Removed nodes are
//! disconnected and can reconnect only as guests, whose calls are rejected with the reason.

mod accepted_connection;
mod connection_quota;
mod node_connections;
mod rejection_log;

pub(crate) use accepted_connection::AcceptedConnection;
pub(crate) use rejection_log::RejectionLog;

use crate::store_handle::{StoreChangeEvent, StoreHandle};
use accepted_connection::ConnectionLimits;
use connection_quota::{ConnectionQuota, QuotaPermit};
use node_connections::NodeConnections;
use skep_cluster::edit::is_node_blocklisted;
use skep_cluster::store_command::ObjectKind;
use skep_identity::tokio_or_simulated_tcp::{TcpListener, TcpStream};
use skep_identity::{Identity, PeerIdentity};
use skep_recurring::LogLimiter;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of open connections, including handshakes. A swarm of 10,000 nodes keeps one per node.
const CONNECTIONS_MAX: usize = 12_000;
/// Maximum number of concurrent TLS handshakes. Each costs a socket, a Tokio task and a signing operation.
const HANDSHAKES_MAX: usize = 512;
/// Maximum number of concurrent handshakes per IP address, so that one idle client cannot use up the total. If more
/// nodes than this reconnect at once from behind one NAT address, the excess ones retry.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 256;
/// Maximum number of established connections from non-members: joining and removed nodes.
const GUESTS_MAX: usize = 256;
/// Maximum number of connections per IP address from peers that are not in the swarm. It is enough for a rack of hosts
/// that join together from behind one router.
const GUESTS_PER_ADDRESS_MAX: usize = 128;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept (no file descriptors left), so as not to spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections to the port on which this manager serves other nodes, and enforces the limits on their number.
pub(crate) struct ClusterPortAcceptor {
    identity: Identity,
    store: StoreHandle,
    refusals: Arc<RejectionLog>,
    connections: NodeConnections,
    handshakes: ConnectionQuota,
    guests: ConnectionQuota,
}

impl ClusterPortAcceptor {
    pub(crate) fn new(identity: Identity, store: StoreHandle, refusals: Arc<RejectionLog>) -> Arc<Self> {
        let handshakes = ConnectionQuota::new(HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX);
        let guests = ConnectionQuota::new(GUESTS_MAX, GUESTS_PER_ADDRESS_MAX);
        Arc::new(Self { identity, store, refusals, connections: NodeConnections::default(), handshakes, guests })
    }

    /// Accepts connections until `stop` is cancelled. Handshakes run concurrently.
    pub(crate) async fn run_accept_loop(
        self: Arc<Self>,
        listener: TcpListener,
        accepted: mpsc::Sender<io::Result<AcceptedConnection>>,
        stop: &CancellationToken,
    ) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let tasks = TaskTracker::new();
        let troubles = LogLimiter::default();
        loop {
            let connection = async {
                // The semaphore is never closed.
                let permit = permits.clone().acquire_owned().await.ok();
                (permit, listener.accept().await)
            };
            let (permit, stream) = tokio::select! {
                () = stop.cancelled() => return,
                connection = connection => connection,
            };
            let (stream, address) = match stream {
                Ok((stream, from)) => (stream, SocketAddr::new(from.ip().to_canonical(), from.port())),
                Err(error) => {
                    if troubles.record_failure(&error, std::time::Instant::now()).is_some() {
                        tracing::warn!(%error, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(trying) = self.handshakes.try_acquire(address.ip()) else {
                self.refusals.log_rejection(address.ip(), "too many TLS handshakes at once");
                continue;
            };
            let admission = self.clone();
            let accepted = accepted.clone();
            tasks.spawn(async move {
                let entered = admission.admit_peer(stream, address).await;
                drop(trying);
                match entered {
                    // Sending fails only if the server has stopped.
                    Ok((stream, limits)) => {
                        let _ = accepted.send(Ok(AcceptedConnection::new(stream, limits.with_permit(permit)))).await;
                    }
                    Err(reason) => admission.refusals.log_rejection(address.ip(), &reason),
                }
            });
        }
    }

    /// Performs the TLS handshake, and applies the connection limits for either a swarm node or an outside peer.
    /// Returns the reason if the peer is rejected.
    async fn admit_peer(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> Result<(tokio_rustls::server::TlsStream<TcpStream>, ConnectionLimits), String> {
        stream.set_nodelay(true).map_err(|e| e.to_string())?;
        let acceptor = TlsAcceptor::from(self.identity.tls_server_config());
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
        let stream = stream.map_err(|_| "the TLS handshake timed out".to_owned())?;
        let stream = stream.map_err(|e| format!("TLS handshake failed: {e}"))?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let peer = certificate.map(|der| PeerIdentity::from_der(der)).transpose().map_err(|e| e.to_string())?;
        let Some(peer) = peer else {
            return Ok((
                stream,
                ConnectionLimits::for_non_member(address, None, self.acquire_non_member_permit(address)?),
            ));
        };
        let entry = self.connections.register(&peer.node_id);
        // Check after registering the connection, so that any later removal finds it.
        if is_node_blocklisted(&self.store.snapshot(), &peer.node_id) {
            return Ok((
                stream,
                ConnectionLimits::for_non_member(address, Some(peer), self.acquire_non_member_permit(address)?),
            ));
        }
        Ok((stream, ConnectionLimits::for_swarm_node(address, peer, entry)))
    }

    fn acquire_non_member_permit(&self, address: SocketAddr) -> Result<QuotaPermit, String> {
        self.guests
            .try_acquire(address.ip())
            .ok_or_else(|| "too many connections from peers that are not members".to_owned())
    }

    /// Closes the connections of nodes as they are removed. Never returns.
    pub(crate) async fn disconnect_removed_nodes(&self) {
        let mut changes = self.store.subscribe_to_changes();
        loop {
            let concerns_us = match changes.recv().await {
                Ok(StoreChangeEvent::Keys(_, keys, _)) => keys.iter().any(|key| key.kind == ObjectKind::Cluster),
                Ok(StoreChangeEvent::All) | Err(RecvError::Lagged(_)) => true,
                Err(RecvError::Closed) => return std::future::pending().await,
            };
            if concerns_us && let Some(cluster) = self.store.snapshot().cluster() {
                self.connections.disconnect_nodes(cluster.removed_nodes.keys());
            }
        }
    }
}
