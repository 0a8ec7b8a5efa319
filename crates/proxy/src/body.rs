//! Bodies as they pass: counted on the way in, and holding their connection on the way out.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Time that a client gets to notice an answer while it still sends.
const LINGER_MAX: Duration = Duration::from_secs(5);

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// A request's body; the default is none.
#[derive(Default)]
pub(crate) struct Upload(Option<(Incoming, Arc<Meter>)>);

/// Bytes of a body that have passed, and their limit.
#[derive(Default)]
pub(crate) struct Meter {
    passed: AtomicU64,
    /// 0 is unlimited.
    bytes_max: u64,
}

impl Meter {
    pub(crate) fn passed(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.bytes_max > 0 && self.passed() > self.bytes_max
    }
}

impl Upload {
    pub(crate) fn new(body: Incoming) -> Self {
        Self((!body.is_end_stream()).then(|| (body, Arc::default())))
    }

    /// Returns the meter, if there is a body.
    pub(crate) fn limit(&mut self, bytes_max: u64) -> Option<Arc<Meter>> {
        let (_, meter) = self.0.as_mut()?;
        *meter = Arc::new(Meter { passed: AtomicU64::new(0), bytes_max });
        Some(meter.clone())
    }
}

/// Reads the rest of a body that was answered early. Otherwise the stream or connection is reset, and clients
/// report that in place of the answer.
impl Drop for Upload {
    fn drop(&mut self) {
        if let Some((mut body, _)) = self.0.take().filter(|(body, _)| !body.is_end_stream()) {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            tokio::spawn(tokio::time::timeout(LINGER_MAX, discard));
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<Self::Error> {
        let Some((body, meter)) = &mut self.0 else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context)).transpose()?;
        let bytes = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        meter.passed.fetch_add(bytes as u64, Ordering::Relaxed);
        Poll::Ready(if meter.is_over() { Some(Err("the body is too large".into())) } else { frame.map(Ok) })
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

/// An answer's body, and something that must live as long.
pub(crate) struct Download<T> {
    pub(crate) body: Incoming,
    pub(crate) _held: T,
}

impl<T: Unpin> Body for Download<T> {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<hyper::Error> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
