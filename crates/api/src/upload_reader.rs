//! Reads an uploaded archive ahead of the thread that unpacks it.
//!
//! hyper receives the next part of a body only after the previous one was taken. Without a buffer, the client, hyper
//! and the unpacking thread would take turns every 32 KiB instead of working in parallel.

use axum::body::{Body, Bytes};
use futures_util::{StreamExt, stream};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncReadExt, AsyncWriteExt, BufReader, BufWriter, DuplexStream};
use tokio_util::io::StreamReader;
use tokio_util::task::AbortOnDropHandle;

/// The reader is woken once for this many bytes.
const BATCH_BYTES: usize = 256 << 10;
const READ_AHEAD_BYTES: usize = 4 * BATCH_BYTES;
/// An incomplete batch is passed on when the client has paused for this long.
const PAUSE: Duration = Duration::from_millis(10);

/// Adapts a request body to an async reader. If the body is cut off, the reader fails after the last byte received.
pub(crate) fn body_reader(body: Body) -> impl AsyncBufRead + Send + Unpin + 'static {
    let (reader, writer) = tokio::io::duplex(READ_AHEAD_BYTES);
    let copying = AbortOnDropHandle::new(tokio::spawn(copy_in_batches(body, writer)));
    let outcome = stream::once(async { copying.await?.map(|()| Bytes::new()) });
    BufReader::new(reader).chain(StreamReader::new(outcome.boxed()))
}

async fn copy_in_batches(body: Body, writer: DuplexStream) -> io::Result<()> {
    let mut parts = body.into_data_stream();
    let mut writer = BufWriter::with_capacity(BATCH_BYTES, writer);
    let outcome = loop {
        let part = match tokio::time::timeout(PAUSE, parts.next()).await {
            Ok(part) => part,
            Err(_paused) => {
                writer.flush().await?;
                parts.next().await
            }
        };
        match part {
            Some(Ok(bytes)) => writer.write_all(&bytes).await?,
            Some(Err(error)) => break Err(io::Error::other(error)),
            None => break Ok(()),
        }
    };
    writer.flush().await?;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_larger_than_the_buffer_arrives_whole() {
        let parts: Vec<Vec<u8>> = (0..200_u8).map(|number| vec![number; 30_001]).collect();
        let body = Body::from_stream(stream::iter(parts.clone()).map(Ok::<_, io::Error>));
        let mut received = Vec::new();
        body_reader(body).read_to_end(&mut received).await.unwrap();
        assert!(received == parts.concat());
    }

    #[tokio::test]
    async fn a_body_that_is_cut_off_fails_after_its_last_byte() {
        let body = Body::from_stream(stream::iter([Ok("begin"), Err(io::Error::other("cut off"))]));
        let mut received = Vec::new();
        let error = body_reader(body).read_to_end(&mut received).await.unwrap_err();
        assert_eq!((received.as_slice(), error.to_string().as_str()), (&b"begin"[..], "cut off"));
    }

    #[tokio::test]
    async fn what_a_client_sent_before_a_pause_can_be_read() {
        let body = Body::from_stream(stream::iter([Ok::<_, io::Error>("begin")]).chain(stream::pending()));
        let mut received = [0; 5];
        body_reader(body).read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"begin");
    }
}
