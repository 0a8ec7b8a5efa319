//! The identity of the peer behind a gRPC request.

use skep_identity::Peer;
use std::net::SocketAddr;

/// The other end of a connection, put into every request on it by the listener.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// The peer's identity, or `None` if it presented no certificate.
    pub(crate) peer: Option<Peer>,
    pub(crate) address: SocketAddr,
}
