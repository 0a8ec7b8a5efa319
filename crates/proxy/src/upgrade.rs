//! Relays a connection that has switched protocols, such as a WebSocket.

use crate::budget::RequestClaim;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

/// How long a client may go on sending after the backend has closed its side. Without a limit, a client could keep a
/// replaced proxy process alive for ever.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(60);
const CHUNK_BYTES_MAX: usize = 16 * 1024;

/// Copies bytes in both directions until both sides have closed, or one fails.
pub(crate) async fn relay(client: OnUpgrade, backend: OnUpgrade, claim: &RequestClaim) -> io::Result<()> {
    let (client, backend) = tokio::try_join!(client, backend).map_err(io::Error::other)?;
    claim.record_upgrade();
    let (from_client, to_client) = tokio::io::split(TokioIo::new(client));
    let (from_backend, to_backend) = tokio::io::split(TokioIo::new(backend));
    let mut upload = pin!(copy_and_close(from_client, to_backend));
    let mut download = pin!(copy_and_close(from_backend, to_client));
    tokio::select! {
        uploaded = &mut upload => {
            uploaded?;
            download.await
        }
        downloaded = &mut download => {
            downloaded?;
            tokio::time::timeout(HALF_CLOSED_MAX, upload).await?
        }
    }
}

async fn copy_and_close(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let chunk = std::future::poll_fn(|context| poll_chunk(&mut from, context)).await?;
        if chunk.is_empty() {
            return to.shutdown().await;
        }
        to.write_all(&chunk).await?;
        to.flush().await?;
    }
}

/// Reads through the stack, so that an idle connection holds no buffer.
fn poll_chunk(from: &mut (impl AsyncRead + Unpin), context: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
    let mut space = [MaybeUninit::uninit(); CHUNK_BYTES_MAX];
    let mut buffer = ReadBuf::uninit(&mut space);
    ready!(Pin::new(from).poll_read(context, &mut buffer))?;
    Poll::Ready(Ok(buffer.filled().to_vec()))
}
