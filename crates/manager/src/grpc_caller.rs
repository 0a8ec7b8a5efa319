//! The identity of the peer behind a gRPC request.

use skep_identity::PeerIdentity;
use std::net::SocketAddr;

/// The other end of a connection, put into every request on it by the listener.
#[derive(Debug, Clone)]
pub(crate) struct GrpcCaller {
    /// The peer's identity, or `None` if it presented no certificate.
    pub(crate) peer: Option<PeerIdentity>,
    pub(crate) address: SocketAddr,
}
