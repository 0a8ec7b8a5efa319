//! A TCP connection to another node that fails when that node is lost. This ends the requests, streams and WebSockets on
//! it, so that their clients reconnect.

use crate::budget::MeteredSocket;
use crate::peer_monitor::PeerMonitor;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) struct PeerStream {
    stream: MeteredSocket,
    monitor: Weak<PeerMonitor>,
    /// Whether the last read found no data. If so, the next data that arrives proves that the other node is alive. Data
    /// that was already buffered proves nothing, because it could be old.
    is_drained: bool,
    /// A future that completes when the other node is considered lost because it has stopped responding. `None` once
    /// that has happened.
    loss: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl PeerStream {
    pub(crate) fn new(stream: MeteredSocket, monitor: &Arc<PeerMonitor>) -> Self {
        Self {
            stream,
            monitor: Arc::downgrade(monitor),
            is_drained: false,
            loss: Some(Box::pin(monitor.wait_until_peer_lost())),
        }
    }

    /// Turns a pending read or write into an error once the other node is considered lost because it has stopped
    /// responding.
    fn fail_if_peer_lost<T>(
        &mut self,
        operation: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if operation.is_ready() || self.loss.as_mut().is_some_and(|loss| loss.as_mut().poll(context).is_pending()) {
            return operation;
        }
        self.loss = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, "the node has not responded for 5 s")))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let was_drained = std::mem::replace(&mut self.is_drained, read.is_pending());
        if was_drained
            && matches!(read, Poll::Ready(Ok(())))
            && let Some(monitor) = self.monitor.upgrade()
        {
            monitor.record_response();
        }
        self.fail_if_peer_lost(read, context)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.fail_if_peer_lost(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
