//! Chooses between the two addresses of another node's proxy: the node's own, and the one inside the link.

use skep_framing::fallback::connect_with_fallback;
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::sync::watch;

pub(crate) struct PeerAddresses {
    pub(crate) first: SocketAddr,
    fallback: Option<SocketAddr>,
    /// Connections and probes keep to one address, so that the probes tell whether the connections work.
    chosen: watch::Sender<Option<SocketAddr>>,
}

impl PeerAddresses {
    pub(crate) fn new(first: SocketAddr, fallback: Option<SocketAddr>) -> Self {
        Self { first, fallback, chosen: watch::Sender::default() }
    }

    pub(crate) async fn connect(&self) -> io::Result<TcpStream> {
        let chosen = *self.chosen.borrow();
        if let Some(chosen) = chosen.filter(|_| self.fallback.is_some())
            && let Ok(stream) = TcpStream::connect(chosen).await
        {
            return Ok(stream);
        }
        let stream = Box::pin(connect_with_fallback(self.first, self.fallback, TcpStream::connect)).await?;
        self.chosen.send_replace(Some(stream.peer_addr()?));
        Ok(stream)
    }

    /// Lets the next connection try both addresses.
    pub(crate) fn forget_choice(&self) {
        self.chosen.send_replace(None);
    }
}
