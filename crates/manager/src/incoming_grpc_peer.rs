//! The identity of the peer behind a gRPC request.

use skep_identity::PeerIdentity;
use std::net::SocketAddr;

/// The peer that makes a gRPC call. The listener attaches this value to every request on the peer's connection.
#[derive(Debug, Clone)]
pub(crate) struct IncomingGrpcPeer {
    /// The peer's identity, or `None` if it presented no certificate.
    pub(crate) peer: Option<PeerIdentity>,
    pub(crate) address: SocketAddr,
}
