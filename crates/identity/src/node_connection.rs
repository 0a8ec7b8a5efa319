//! Direct node-to-node connections over mutual TLS.

use crate::tokio_or_simulated_tcp::TcpStream;
use crate::{Identity, PeerIdentity};
use rustls::pki_types::ServerName;
use skep_model::id::NodeId;
use std::io;
use std::net::SocketAddr;
use tokio::io::BufReader;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Size of the read buffer. Without one, rustls reads only 4 KiB per system call.
const READ_BYTES: usize = 64 * 1024;

pub type NodeTlsStream = tokio_rustls::TlsStream<BufReader<TcpStream>>;

/// Connects to `node` and verifies that the peer has that node's certificate.
///
/// # Errors
/// The connection fails, or the peer is not that node.
pub async fn connect_to_node(identity: &Identity, node: &NodeId, address: SocketAddr) -> io::Result<NodeTlsStream> {
    let name = ServerName::try_from(node.0.clone()).map_err(io::Error::other)?;
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let stream = BufReader::with_capacity(READ_BYTES, stream);
    Ok(Box::pin(TlsConnector::from(identity.tls_client_config()).connect(name, stream)).await?.into())
}

/// Accepts a TLS connection from a node of this swarm, and returns who that node is.
///
/// # Errors
/// The peer is not a node of this swarm.
pub async fn accept_from_node(identity: &Identity, stream: TcpStream) -> io::Result<(PeerIdentity, NodeTlsStream)> {
    stream.set_nodelay(true)?;
    let stream = BufReader::with_capacity(READ_BYTES, stream);
    let stream = Box::pin(TlsAcceptor::from(identity.tls_server_config()).accept(stream)).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    match leaf
        .and_then(|leaf| PeerIdentity::from_der(leaf).ok())
        .filter(|caller| caller.cluster_id == identity.cluster_id())
    {
        Some(caller) => Ok((caller, stream.into())),
        None => Err(io::Error::new(io::ErrorKind::PermissionDenied, "the caller is not a node of this swarm")),
    }
}
