//! Relays a connection that has switched protocols, such as a WebSocket.

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

/// How long a client may go on sending after the backend has closed its side. Without a limit, a client could keep a
/// replaced proxy process alive for ever.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(60);

/// Copies bytes in both directions until both sides have closed, or one fails.
pub(crate) async fn relay(client: OnUpgrade, backend: OnUpgrade) -> io::Result<()> {
    let (client, backend) = tokio::try_join!(client, backend).map_err(io::Error::other)?;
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
    tokio::io::copy(&mut from, &mut to).await?;
    to.shutdown().await
}
