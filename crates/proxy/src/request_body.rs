//! The body of a request, which counts its bytes.

use crate::budget::RequestClaim;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// How long the proxy keeps reading and discarding a request body after responding early. This gives a client that is
/// still uploading time to notice the response.
const LINGER_MAX: Duration = Duration::from_secs(5);

pub(crate) type FramePoll<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// A request body. The default is an empty body.
#[derive(Default)]
pub(crate) struct RequestBody(Option<(Incoming, Arc<UploadProgress>, Arc<RequestClaim>)>);

/// How far a request body has been forwarded.
pub(crate) struct UploadProgress {
    bytes: AtomicU64,
    /// The size limit. 0 means unlimited.
    bytes_max: u64,
    began: Instant,
    /// The time from `began` until the last frame was forwarded.
    last_frame_ms: AtomicU64,
    is_broken: AtomicBool,
}

impl UploadProgress {
    fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicU64::new(0),
            bytes_max,
            began: Instant::now(),
            last_frame_ms: AtomicU64::new(0),
            is_broken: AtomicBool::new(false),
        })
    }

    fn record_frame(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let elapsed_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_frame_ms.store(elapsed_ms, Ordering::Relaxed);
    }

    pub(crate) fn last_progress(&self) -> Instant {
        self.began + Duration::from_millis(self.last_frame_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn exceeds_limit(&self) -> bool {
        self.bytes_max > 0 && self.bytes.load(Ordering::Relaxed) > self.bytes_max
    }

    /// Whether the client sent a malformed body, or disconnected before its end.
    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }
}

impl RequestBody {
    pub(crate) fn new(body: Incoming, claim: &Arc<RequestClaim>) -> Self {
        Self((!body.is_end_stream()).then(|| (body, UploadProgress::new(0), claim.clone())))
    }

    /// Sets the size limit and returns the body's progress, or `None` if there is no body.
    pub(crate) fn set_size_limit(&mut self, bytes_max: u64) -> Option<Arc<UploadProgress>> {
        let (_, progress, _) = self.0.as_mut()?;
        *progress = UploadProgress::new(bytes_max);
        Some(progress.clone())
    }
}

/// Drains the rest of a body after an early response. Otherwise the stream or connection is reset, and clients report
/// the reset instead of the response.
impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some((mut body, _, claim)) = self.0.take() {
            claim.record_upload(false);
            if body.is_end_stream() || claim.is_ended() {
                return;
            }
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            tokio::spawn(tokio::time::timeout(LINGER_MAX, discard));
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll<Self::Error> {
        let Some((body, progress, claim)) = &mut self.0 else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        claim.record_upload(polled.is_ready());
        let frame = ready!(polled).transpose();
        let frame = frame.inspect_err(|_| progress.is_broken.store(true, Ordering::Relaxed))?;
        progress.record_frame(frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len));
        Poll::Ready(if progress.exceeds_limit() { Some(Err("the body is too large".into())) } else { frame.map(Ok) })
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, ..)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), |(body, ..)| body.size_hint())
    }
}
