//! Ensures that request bodies are read to the end, even if the request fails.

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::Request;
use futures_util::{Stream, StreamExt};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::runtime::Handle;

/// How long to keep draining a request body after its handler has dropped it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A request body that is drained when dropped early. Docker clients send the whole body before reading the response,
/// and would otherwise report a broken connection instead of the real error.
struct DrainOnDropBody {
    /// The unread part of the request body; `None` once the body has ended.
    stream: Option<BodyDataStream>,
}

/// Middleware that wraps the request body so that it is drained on drop.
pub(crate) async fn drain_body_on_drop(request: Request) -> Request {
    request.map(|body| match body.is_end_stream() {
        true => body,
        false => Body::from_stream(DrainOnDropBody { stream: Some(body.into_data_stream()) }),
    })
}

impl Stream for DrainOnDropBody {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(None) };
        let next = stream.poll_next_unpin(context);
        if matches!(next, Poll::Ready(None | Some(Err(_)))) {
            self.stream = None;
        }
        next
    }
}

impl Drop for DrainOnDropBody {
    fn drop(&mut self) {
        let (Some(mut rest), Ok(runtime)) = (self.stream.take(), Handle::try_current()) else { return };
        runtime.spawn(async move {
            let drain = async { while let Some(Ok(_)) = rest.next().await {} };
            // A client that sends for longer is cut off.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upload_reader::body_reader;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::AsyncReadExt;

    fn counted(pieces: usize) -> (Body, Arc<AtomicUsize>) {
        let taken = Arc::new(AtomicUsize::new(0));
        let counter = taken.clone();
        let stream = futures_util::stream::iter(0..pieces).map(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok::<_, std::io::Error>(Bytes::from_static(b"piece"))
        });
        (Body::from_stream(stream), taken)
    }

    #[tokio::test]
    async fn a_reader_that_gives_up_does_not_stop_the_client() {
        for reads in [false, true] {
            let (body, taken) = counted(100);
            let request = drain_body_on_drop(Request::new(body)).await;
            if reads {
                let mut first = [0; 3];
                body_reader(request.into_body()).read_exact(&mut first).await.unwrap();
            } else {
                drop(request);
            }
            while taken.load(Ordering::Relaxed) < 100 {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn a_whole_body_is_read() {
        let (body, _) = counted(3);
        let mut text = String::new();
        body_reader(body).read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "piecepiecepiece");
    }
}
