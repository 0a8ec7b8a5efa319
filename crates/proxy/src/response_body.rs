//! The body of a response, which keeps its backend connection and its entry in the access log until it ends.

use crate::access_log::entry::AccessEntry;
use crate::backend::BackendLease;
use crate::request_body::FramePoll;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tower::BoxError;

/// The default is an empty body.
pub(crate) struct ResponseBody {
    source: Source,
    entry: Option<Box<AccessEntry>>,
}

enum Source {
    Backend { body: Incoming, _lease: BackendLease },
    Own(Full<Bytes>),
    Encoder(UnsyncBoxBody<Bytes, BoxError>),
}

impl ResponseBody {
    pub(crate) fn from_backend(body: Incoming, lease: BackendLease) -> Self {
        Self { source: Source::Backend { body, _lease: lease }, entry: None }
    }

    pub(crate) fn from_encoder(body: impl Body<Data = Bytes, Error = BoxError> + Send + 'static) -> Self {
        Self { source: Source::Encoder(body.boxed_unsync()), entry: None }
    }

    pub(crate) fn log_when_dropped(&mut self, entry: Box<AccessEntry>) {
        self.entry = Some(entry);
    }
}

impl From<Bytes> for ResponseBody {
    fn from(bytes: Bytes) -> Self {
        Self { source: Source::Own(Full::new(bytes)), entry: None }
    }
}

impl Default for ResponseBody {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll<BoxError> {
        let frame = ready!(match &mut self.source {
            Source::Backend { body, .. } => Pin::new(body).poll_frame(context).map_err(BoxError::from),
            Source::Own(body) => Pin::new(body).poll_frame(context).map_err(BoxError::from),
            Source::Encoder(body) => Pin::new(body).poll_frame(context),
        });
        match (&mut self.entry, &frame) {
            (Some(entry), Some(Ok(frame))) => entry.bytes += Frame::data_ref(frame).map_or(0, Bytes::len) as u64,
            (Some(entry), Some(Err(error))) => entry.record_broken_response(error),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Backend { body, .. } => body.is_end_stream(),
            Source::Own(body) => body.is_end_stream(),
            Source::Encoder(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Backend { body, .. } => body.size_hint(),
            Source::Own(body) => body.size_hint(),
            Source::Encoder(body) => body.size_hint(),
        }
    }
}
