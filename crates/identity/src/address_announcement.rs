//! Announcement of a manager's new address, the only connection that goes from a manager to a worker. It uses mutual
//! TLS and transfers only `host:port`.

use crate::tokio_or_simulated_tcp::TcpStream;
use crate::{Identity, PeerIdentity};
use rustls::pki_types::ServerName;
use skep_model::node::Role;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Timeout for announcing a manager's address to a worker node, including connecting and the TLS handshake. It allows
/// for ten intercontinental round trips.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum message size, more than the longest IPv6 address with zone and port.
const NOTICE_BYTES_MAX: u64 = 128;

/// Tells the worker node that listens at `worker` that this manager's address is now `address`.
///
/// # Errors
/// No worker node of this swarm listens there.
pub async fn announce_manager_address(identity: &Identity, worker: SocketAddr, address: SocketAddr) -> io::Result<()> {
    let sent = async {
        let name = ServerName::try_from(Role::Worker.certificate_org_unit()).map_err(io::Error::other)?;
        let stream = TcpStream::connect(worker).await?;
        let mut stream = TlsConnector::from(identity.tls_client_config()).connect(name, stream).await?;
        stream.write_all(address.to_string().as_bytes()).await?;
        stream.shutdown().await
    };
    timeout(NOTICE_TIMEOUT, Box::pin(sent)).await?
}

/// Reads the address that a manager announces on a connection.
///
/// # Errors
/// The peer is not a manager of this swarm, or sends no address in time.
pub async fn receive_manager_address(identity: &Identity, stream: TcpStream) -> io::Result<SocketAddr> {
    let received = async {
        let stream = TlsAcceptor::from(identity.tls_server_config()).accept(stream).await?;
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let caller = leaf.and_then(|leaf| PeerIdentity::from_der(leaf).ok());
        if !caller.is_some_and(|caller| caller.role == Role::Manager && caller.cluster_id == identity.cluster_id()) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the caller is not a manager of this swarm"));
        }
        let mut text = String::new();
        stream.take(NOTICE_BYTES_MAX).read_to_string(&mut text).await?;
        text.parse().map_err(io::Error::other)
    };
    timeout(NOTICE_TIMEOUT, Box::pin(received)).await?
}
