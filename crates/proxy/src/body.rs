//! Body wrappers. A request body counts its bytes, and a response body keeps its backend connection alive.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// How long the proxy keeps reading and discarding a request body after responding early. This gives a client that is
/// still uploading time to notice the response.
const LINGER_MAX: Duration = Duration::from_secs(5);

type FramePoll<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// A request body. The default is an empty body.
#[derive(Default)]
pub(crate) struct RequestBody(Option<(Incoming, Arc<ByteCounter>)>);

/// Counts the forwarded bytes of a request body against a limit.
#[derive(Default)]
pub(crate) struct ByteCounter {
    passed: AtomicU64,
    /// The size limit. 0 means unlimited.
    bytes_max: u64,
}

impl ByteCounter {
    pub(crate) fn bytes_forwarded(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }

    pub(crate) fn exceeds_limit(&self) -> bool {
        self.bytes_max > 0 && self.bytes_forwarded() > self.bytes_max
    }
}

impl RequestBody {
    pub(crate) fn new(body: Incoming) -> Self {
        Self((!body.is_end_stream()).then(|| (body, Arc::default())))
    }

    /// Sets the size limit and returns the byte counter, or `None` if there is no body.
    pub(crate) fn set_size_limit(&mut self, bytes_max: u64) -> Option<Arc<ByteCounter>> {
        let (_, meter) = self.0.as_mut()?;
        *meter = Arc::new(ByteCounter { passed: AtomicU64::new(0), bytes_max });
        Some(meter.clone())
    }
}

/// Drains the rest of a body after an early response. Otherwise the stream or connection is reset, and clients report
/// the reset instead of the response.
impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some((mut body, _)) = self.0.take().filter(|(body, _)| !body.is_end_stream()) {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            tokio::spawn(tokio::time::timeout(LINGER_MAX, discard));
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll<Self::Error> {
        let Some((body, meter)) = &mut self.0 else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context)).transpose()?;
        let bytes = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        meter.passed.fetch_add(bytes as u64, Ordering::Relaxed);
        Poll::Ready(if meter.exceeds_limit() { Some(Err("the body is too large".into())) } else { frame.map(Ok) })
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

/// A response body that keeps a guard of type `T`, such as the lease on the backend connection, alive until the body is
/// dropped.
pub(crate) struct ResponseBody<T> {
    pub(crate) body: Incoming,
    pub(crate) _held: T,
}

impl<T: Unpin> Body for ResponseBody<T> {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll<hyper::Error> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
