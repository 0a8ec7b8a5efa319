//! A response body whose frames count against their request until hyper has written them.

use super::request_claim::RequestClaim;
use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use skep_os::lock_ignoring_poison as lock;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A frame's entry in the queue of HTTP/2, which outweighs a tiny frame.
const FRAME_BYTES: usize = 320;

pub(crate) struct MeteredBody<B> {
    pub(crate) body: B,
    pub(crate) claim: Arc<RequestClaim>,
}

pub(crate) struct UnsentData {
    data: Bytes,
    counted_bytes: usize,
    claim: Arc<RequestClaim>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredBody<B> {
    type Data = UnsentData;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<UnsentData>, B::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let mut state = lock(&self.claim.state);
        state.has_download_backlog = polled.is_ready();
        let count = |data: Bytes| {
            if state.unsent_bytes == 0 {
                state.progress.record();
            }
            let counted_bytes = data.len() + FRAME_BYTES;
            state.unsent_bytes += counted_bytes;
            UnsentData { data, counted_bytes, claim: self.claim.clone() }
        };
        polled.map_ok(|frame| frame.map_data(count))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Buf for UnsentData {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, bytes: usize) {
        self.data.advance(bytes);
        lock(&self.claim.state).progress.record();
    }
}

impl Drop for UnsentData {
    fn drop(&mut self) {
        lock(&self.claim.state).unsent_bytes -= self.counted_bytes;
    }
}
