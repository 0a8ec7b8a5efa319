//! Upgrades a tunnel through the leader to a direct connection, if the network allows one.
//!
//! The sender writes a random token into the tunnel and listens on port 7946. The receiver connects to that port and
//! presents the token, or writes a byte into the tunnel if it cannot. The port is thus open only while an image or
//! a round of a volume's mirror is offered, and only to the node that the leader named.

use skep_framing::fallback::connect_with_fallback;
use skep_identity::Identity;
use skep_identity::node_connection::{self, NodeTlsStream};
use skep_identity::tokio_or_simulated_tcp::TcpListener;
use skep_model::id::NodeId;
use skep_model::node_images_and_volumes::IMAGE_PORT;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// Timeout for connecting directly to the node that sends an image, including the handshake. If a firewall drops the
/// packets, each transfer waits this long before it falls back to the tunnel that the leader relays.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// How long an image's sender may take to offer the receiver a direct connection and get its answer. The offer is a
/// random token, sent through the tunnel that the leader relays.
const OFFER_MAX: Duration = Duration::from_secs(15);
const HANDSHAKES_MAX: usize = 32;
/// The value that an image's sender writes in place of a connection token when it cannot offer a direct connection,
/// because another program uses the port.
const NO_TOKEN: u128 = 0;

type AwaitedPeerConnections = Arc<Mutex<BTreeMap<(NodeId, u128), oneshot::Sender<NodeTlsStream>>>>;

pub(crate) struct ImageTransferListener {
    identity: Identity,
    address: SocketAddr,
    /// The listening socket, shared by all image transfers that are waiting for their receiver to connect.
    listener: tokio::sync::Mutex<Weak<TcpListener>>,
    expected: AwaitedPeerConnections,
    handshakes: Arc<Semaphore>,
}

impl ImageTransferListener {
    pub(super) fn new(identity: Identity, address: IpAddr) -> Self {
        let address = SocketAddr::new(address, IMAGE_PORT);
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        Self {
            identity,
            address,
            listener: Default::default(),
            expected: AwaitedPeerConnections::default(),
            handshakes,
        }
    }

    /// Offers the node that receives an image a direct connection, as an alternative to the `tunnel` that the leader
    /// relays. Returns the direct connection, if the receiver made one, and gives `tunnel` back.
    pub(crate) async fn offer_direct_connection(
        &self,
        receiver: &NodeId,
        mut tunnel: DuplexStream,
    ) -> io::Result<(Option<NodeTlsStream>, DuplexStream)> {
        let listener = self.ensure_listening().await;
        let token = if listener.is_some() { rand::random::<u128>().max(1) } else { NO_TOKEN };
        let (arrived, arrival) = oneshot::channel();
        {
            let mut expected = self.expected.lock().unwrap_or_else(PoisonError::into_inner);
            expected.retain(|_, offer| !offer.is_closed());
            expected.extend(listener.as_ref().map(|_| ((receiver.clone(), token), arrived)));
        }
        tunnel.write_u128(token).await?;
        let direct = async {
            tokio::select! {
                Ok(link) = arrival => Ok(Some(link)),
                read = tunnel.read_u8() => read.map(|_| None),
                error = self.accept_connections(listener.as_deref()) => Err(error),
            }
        };
        let mut direct = timeout(OFFER_MAX, Box::pin(direct)).await??;
        if let Some(link) = &mut direct {
            link.write_u8(1).await?;
            link.flush().await?;
        }
        Ok((direct, tunnel))
    }

    async fn ensure_listening(&self) -> Option<Arc<TcpListener>> {
        let mut shared = self.listener.lock().await;
        if let Some(listener) = shared.upgrade() {
            return Some(listener);
        }
        let listener = match TcpListener::bind(self.address).await {
            Ok(listener) => Arc::new(listener),
            Err(error) => {
                tracing::debug!(%error, address = %self.address, "cannot listen for direct image transfers");
                return None;
            }
        };
        *shared = Arc::downgrade(&listener);
        Some(listener)
    }

    /// Accepts connections from nodes that want to receive an image. Each node presents a token, which selects the
    /// waiting transfer that gets the connection.
    async fn accept_connections(&self, listener: Option<&TcpListener>) -> io::Error {
        let Some(listener) = listener else { return std::future::pending().await };
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => return error,
            };
            let Ok(place) = self.handshakes.clone().try_acquire_owned() else { continue };
            let identity = self.identity.clone();
            let expected = self.expected.clone();
            // A connection that fails here is closed, and the transfer falls back to the tunnel.
            tokio::spawn(timeout(CONNECT_MAX, async move {
                let _place = place;
                let (peer, mut link) = node_connection::accept_from_node(&identity, stream).await.ok()?;
                let key = (peer.node_id, link.read_u128().await.ok()?);
                let offer = expected.lock().unwrap_or_else(PoisonError::into_inner).remove(&key)?;
                offer.send(link).ok()
            }));
        }
    }

    /// Responds to the offer of a direct connection from the node that sends an image. Returns the connection, or
    /// `None` if the image must come through the tunnel that the leader relays.
    pub(crate) async fn respond_to_connection_offer(
        &self,
        sender: &NodeId,
        (sender_address, link_address): (&str, Option<IpAddr>),
        tunnel: &mut DuplexStream,
    ) -> io::Result<Option<NodeTlsStream>> {
        let token =
            timeout(OFFER_MAX, tunnel.read_u128()).await?.map_err(|_| io::Error::other("it cannot be reached"))?;
        let address = sender_address.parse().ok().filter(|_| token != NO_TOKEN);
        // After any failure, the image comes through the tunnel.
        let connect = async {
            let connect =
                |ip| node_connection::connect_to_node(&self.identity, sender, SocketAddr::new(ip, IMAGE_PORT));
            let mut link = connect_with_fallback(address?, link_address, connect).await.ok()?;
            link.write_u128(token).await.ok()?;
            link.flush().await.ok()?;
            Some(link)
        };
        // Once the token is sent, the sender may have chosen this connection, so allow more time for its confirmation.
        if let Ok(Some(mut link)) = timeout(CONNECT_MAX, Box::pin(connect)).await
            && matches!(timeout(OFFER_MAX, link.read_u8()).await, Ok(Ok(_)))
        {
            return Ok(Some(link));
        }
        tunnel.write_u8(0).await?;
        Ok(None)
    }
}
