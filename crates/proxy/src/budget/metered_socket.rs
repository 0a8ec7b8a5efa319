//! The streams that keep a [`SocketClaim`] up to date.

use super::limits::{DESCRIPTOR_BYTES, KIB};
use super::socket_claim::{Protocol, SocketClaim, SocketState};
use super::{AUDIT_INTERVAL, Budget, STALLED_MAX, register, socket_options};
use rustix::net::{Shutdown, sockopt};
use skep_os::lock_ignoring_poison as lock;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A shorter read fits into the initial buffers. Not counting it keeps the threads off their shared counter.
const GROWTH_BYTES_MIN: usize = 2 * KIB;
/// A socket with no more than this to send is left to the kernel when it is closed.
const ORPHAN_BYTES_MAX: usize = 8 * KIB;
/// The most that is read from a backend at once, normally and when the budget is tight. hyper doubles its buffer after
/// a read that fills it, so both are just below a power of two.
const READ_BYTES_MAX: usize = 128 * KIB - 1;
const TIGHT_READ_BYTES_MAX: usize = 16 * KIB - 1;

/// A TCP connection that counts against the budget.
pub(crate) struct MeteredSocket {
    pub(crate) claim: Arc<SocketClaim>,
    /// Whether the socket has been dropped once, and only sends what it has queued.
    is_closing: bool,
}

impl MeteredSocket {
    pub(crate) fn new(budget: &Arc<Budget>, stream: TcpStream) -> io::Result<Self> {
        socket_options::limit_unsent_bytes(&stream)?;
        budget.record_growth(DESCRIPTOR_BYTES);
        let claim = Arc::new(SocketClaim { budget: budget.clone(), state: Mutex::new(SocketState::new(stream)) });
        register(&mut lock(budget.own_registry()).sockets, &claim);
        Ok(Self { claim, is_closing: false })
    }

    pub(crate) fn with_stream<T>(&self, action: impl FnOnce(Pin<&mut TcpStream>) -> T) -> T {
        action(open_stream(&mut lock(&self.claim.state)))
    }

    /// Waits for data, and copies it without consuming it.
    pub(crate) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(buffer);
        std::future::poll_fn(|context| self.with_stream(|stream| stream.poll_peek(context, &mut buffer))).await
    }

    fn write_with<T>(&self, write: impl FnOnce(Pin<&mut TcpStream>) -> Poll<T>) -> Poll<T> {
        let mut state = lock(&self.claim.state);
        let written = write(open_stream(&mut state));
        state.record_write(written.is_pending());
        written
    }

    fn has_much_to_send(&self) -> bool {
        self.with_stream(|stream| socket_options::queued_bytes(&stream).1 > ORPHAN_BYTES_MAX)
    }

    async fn close_when_sent(self) {
        let _not_connected = self.with_stream(|stream| rustix::net::shutdown(&*stream, Shutdown::Write));
        while self.has_much_to_send() {
            tokio::time::sleep(AUDIT_INTERVAL).await;
        }
    }
}

fn open_stream(state: &mut SocketState) -> Pin<&mut TcpStream> {
    Pin::new(state.stream.as_mut().expect("only dropping the socket closes its stream"))
}

/// The kernel keeps the queue of a closed socket, where no audit would find it. So a socket stays open until it has
/// sent its queue, and one that the budget has ended is reset.
impl Drop for MeteredSocket {
    fn drop(&mut self) {
        let is_ended = lock(&self.claim.state).is_ended;
        if is_ended {
            let _not_connected = self.with_stream(|stream| sockopt::set_socket_linger(&*stream, Some(Duration::ZERO)));
        } else if !self.is_closing
            && self.has_much_to_send()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            lock(&self.claim.state).protocol = Protocol::Unknown;
            let closing = Self { claim: self.claim.clone(), is_closing: true }.close_when_sent();
            self.claim.set_task(runtime.spawn(tokio::time::timeout(STALLED_MAX, closing)).abort_handle());
            return;
        }
        lock(&self.claim.state).stream = None;
    }
}

impl AsyncRead for MeteredSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let mut state = lock(&self.claim.state);
        let read = open_stream(&mut state).poll_read(context, buffer);
        let bytes = buffer.filled().len() - before;
        state.record_read(bytes);
        drop(state);
        if bytes >= GROWTH_BYTES_MIN {
            self.claim.budget.record_growth(bytes);
        }
        read
    }
}

impl AsyncWrite for MeteredSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write_with(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_with(|stream| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_stream(|stream| stream.poll_shutdown(context))
    }
}

/// A backend's stream above TLS. A response holds about three reads while its client is slow, so they are limited.
pub(crate) struct LimitedReads<S> {
    stream: S,
    claim: Arc<SocketClaim>,
}

impl<S> LimitedReads<S> {
    pub(crate) fn new(stream: S, claim: Arc<SocketClaim>) -> Self {
        lock(&claim.state).backend_reads = Some((0, 0));
        Self { stream, claim }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedReads<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes_max = if self.claim.budget.is_tight() { TIGHT_READ_BYTES_MAX } else { READ_BYTES_MAX };
        let before = buffer.filled().len();
        ready!(Pin::new(&mut (&mut self.stream).take(bytes_max as u64)).poll_read(context, buffer))?;
        if let Some((last, largest)) = &mut lock(&self.claim.state).backend_reads {
            *last = buffer.filled().len() - before;
            *largest = (*last).max(*largest);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedReads<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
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
