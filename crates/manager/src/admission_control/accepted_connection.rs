//! An accepted TLS connection with its peer's identity and its lifetime limit.

use super::connection_quota::QuotaPermit;
use super::node_connections::ConnectionRegistration;
use crate::incoming_grpc_peer::IncomingGrpcPeer;
use skep_identity::PeerIdentity;
use skep_identity::tokio_or_simulated_tcp::TcpStream;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

/// Maximum lifetime of a connection from a peer that is not in the swarm. It must be long enough for a joining node to
/// fetch the root CA and get a certificate, which takes a Raft write.
const GUEST_LIFETIME_MAX: Duration = Duration::from_secs(30);

/// Resolves when the connection must end.
type CloseSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The peer of an accepted connection, and the permits that count the connection against the manager's limits while it
/// is open.
pub(crate) struct ConnectionLimits {
    caller: IncomingGrpcPeer,
    end: CloseSignal,
    _entry: Option<ConnectionRegistration>,
    _guest_permit: Option<QuotaPermit>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl ConnectionLimits {
    pub(super) fn for_swarm_node(address: SocketAddr, peer: PeerIdentity, entry: ConnectionRegistration) -> Self {
        let caller = IncomingGrpcPeer { peer: Some(peer), address };
        let end = Box::pin(entry.cut.clone().cancelled_owned());
        Self { caller, end, _entry: Some(entry), _guest_permit: None, _permit: None }
    }

    /// Creates the limits for a peer that is not a swarm node, because it has no certificate or was removed from the
    /// swarm.
    pub(super) fn for_non_member(address: SocketAddr, peer: Option<PeerIdentity>, permit: QuotaPermit) -> Self {
        let caller = IncomingGrpcPeer { peer, address };
        let end = Box::pin(tokio::time::sleep(GUEST_LIFETIME_MAX));
        Self { caller, end, _entry: None, _guest_permit: Some(permit), _permit: None }
    }

    pub(super) fn with_permit(self, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { _permit: permit, ..self }
    }
}

/// A TLS connection that fails once its node is removed from the swarm or, for a peer outside the swarm, after
/// [`GUEST_LIFETIME_MAX`].
pub(crate) struct AcceptedConnection {
    stream: TlsStream<TcpStream>,
    limits: ConnectionLimits,
    over: bool,
}

impl AcceptedConnection {
    pub(super) fn new(stream: TlsStream<TcpStream>, limits: ConnectionLimits) -> Self {
        Self { stream, limits, over: false }
    }

    fn fail_if_closed(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.over = self.over || self.limits.end.as_mut().poll(context).is_ready();
        if self.over { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

impl Connected for AcceptedConnection {
    type ConnectInfo = IncomingGrpcPeer;

    fn connect_info(&self) -> IncomingGrpcPeer {
        self.limits.caller.clone()
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.fail_if_closed(context)?;
        Pin::new(&mut self.stream).poll_read(context, buf)
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.fail_if_closed(context)?;
        Pin::new(&mut self.stream).poll_write(context, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.fail_if_closed(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
