//! One renewal of a lease, over mutual TLS or the leader's tunnel: the grantor names the lease, the holder sends a challenge, the grantor
//! responds with the grant, and the holder confirms it.

use crate::messages::{read_message, write_message};
use serde::{Deserialize, Serialize};
use skep_framing::fallback::connect_with_fallback;
use skep_identity::Identity;
use skep_identity::node_connection::connect_to_node;
use skep_model::id::NodeId;
use skep_model::lease::LEASE_PORT;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Several attempts must fit into the duration of a lease.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3);

/// The holder's request for a renewal, with the terms that it has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Challenge {
    pub epoch: u64,
    pub is_enforced: bool,
    /// Whether the lease has not expired, so that no failover can have been completed. Unset before version 0.5.
    pub is_valid: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grantor {
    Leader,
    Witness,
}

/// The node that holds a lease.
#[derive(Debug, Clone, Copy)]
pub struct Holder<'a> {
    pub node: &'a NodeId,
    pub address: &'a str,
    pub link_address: Option<IpAddr>,
}

/// Renews the lease `id`, if `may_grant` says so after the challenge has arrived. Returns the challenge, or `None` if
/// the holder has no such lease.
///
/// # Errors
/// The holder is unreachable, or the lease was not renewed.
pub async fn renew<F: Future<Output = bool>>(
    identity: &Identity,
    holder: Holder<'_>,
    (id, grantor): (&str, Grantor),
    may_grant: impl FnOnce(Challenge) -> F,
) -> io::Result<Option<Challenge>> {
    let address = holder.address.parse().map_err(io::Error::other)?;
    let connect = |address| connect_to_node(identity, holder.node, SocketAddr::new(address, LEASE_PORT));
    renew_through(connect_with_fallback(address, holder.link_address, connect), (id, grantor), may_grant).await
}

/// Like [`renew`], over the connection that `connect` opens.
///
/// # Errors
/// As for [`renew`].
pub async fn renew_through<S: AsyncRead + AsyncWrite + Unpin, F: Future<Output = bool>>(
    connect: impl Future<Output = io::Result<S>>,
    (id, grantor): (&str, Grantor),
    may_grant: impl FnOnce(Challenge) -> F,
) -> io::Result<Option<Challenge>> {
    let exchange = async {
        let mut stream = connect.await?;
        write_message(&mut stream, &id).await?;
        let Some(challenge) = read_message(&mut stream).await? else { return Ok(None) };
        if !may_grant(challenge).await {
            return Err(io::Error::other("this node may not renew the lease"));
        }
        write_message(&mut stream, &grantor).await?;
        let is_accepted: bool = read_message(&mut stream).await?;
        if is_accepted { Ok(Some(challenge)) } else { Err(io::Error::other("the renewal was refused")) }
    };
    tokio::time::timeout(TIMEOUT, Box::pin(exchange)).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// The holder's side of [`renew`]. `challenge` returns the challenge for a lease and the present time, and `accept`
/// gets that time with the grant.
pub(crate) async fn serve_renewal(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    challenge: impl FnOnce(&str) -> Option<(Challenge, Duration)>,
    accept: impl FnOnce(&str, Grantor, Duration) -> bool,
) -> io::Result<()> {
    let id: String = read_message(&mut stream).await?;
    let challenge = challenge(&id);
    write_message(&mut stream, &challenge.map(|(challenge, _)| challenge)).await?;
    let Some((_, challenged_at)) = challenge else { return Ok(()) };
    let grantor = read_message(&mut stream).await?;
    write_message(&mut stream, &accept(&id, grantor, challenged_at)).await
}
