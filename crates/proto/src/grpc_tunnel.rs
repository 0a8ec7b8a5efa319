//! A bidirectional byte stream tunnelled through a gRPC call, with half-close and backpressure.

use crate::dispatcher::TunnelPiece;
use futures_util::{Stream, StreamExt};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum number of bytes in one chunk.
const CHUNK_BYTES_MAX: usize = 32 * 1024;
/// Maximum number of chunks queued for the connection. Together with [`BUFFER_BYTES`] and the HTTP/2 window, this
/// bounds a tunnel's memory use.
pub const PIECES_QUEUED_MAX: usize = 4;
/// How long to wait for the peer to close its half of a finished call.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// Size of the in-memory pipe between a gRPC tunnel and the code that reads and writes through it.
pub const BUFFER_BYTES: usize = 64 * 1024;

/// Creates an in-memory pipe. One end is for the code that uses a tunnel, and the other is relayed over the tunnel's
/// gRPC call.
pub fn new_duplex_pipe() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(BUFFER_BYTES)
}

/// Returns the first message of a tunnel's gRPC call. `target` says what to connect to: the id of a requested tunnel,
/// or the id of a node.
pub fn build_tunnel_open_message(target: impl Into<String>) -> TunnelPiece {
    TunnelPiece { target: target.into(), ..TunnelPiece::default() }
}

/// Copies bytes between `io` and a gRPC call until both directions are closed. `wrap` converts a chunk into the call's
/// outgoing type: the chunk itself for a client, a `Result` for a server.
///
/// # Errors
/// The peer or `io` fails. `io` is then dropped, which its other end sees as a closed connection.
pub async fn relay_over_grpc<O: Send>(
    io: impl AsyncRead + AsyncWrite,
    incoming: impl Stream<Item = Result<TunnelPiece, Status>>,
    outgoing: mpsc::Sender<O>,
    wrap: impl Fn(TunnelPiece) -> O,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(io);
    let incoming = std::pin::pin!(incoming);
    let inward_ended = CancellationToken::new();
    let outward_ended = CancellationToken::new();
    let outward = async {
        send_chunks(reader, &outgoing, wrap).await?;
        outward_ended.cancel();
        inward_ended.cancelled().await;
        // Close only the outgoing half. Dropping the incoming half now would cancel the call and lose data still in
        // flight.
        drop(outgoing);
        tokio::time::sleep(CLOSE_MAX).await;
        Ok(())
    };
    tokio::select! {
        // Deliver received data before reporting a lost connection.
        biased;
        received = receive_chunks(incoming, writer, &inward_ended) => {
            if inward_ended.is_cancelled() && outward_ended.is_cancelled() { Ok(()) } else { received }
        }
        sent = outward => sent,
    }
}

async fn send_chunks<O>(
    mut reader: impl AsyncRead + Unpin,
    outgoing: &mpsc::Sender<O>,
    wrap: impl Fn(TunnelPiece) -> O,
) -> io::Result<()> {
    loop {
        let mut data = Vec::with_capacity(CHUNK_BYTES_MAX);
        let end = (&mut reader).take(CHUNK_BYTES_MAX as u64).read_buf(&mut data).await? == 0;
        let piece = TunnelPiece { target: String::new(), data, end };
        outgoing.send(wrap(piece)).await.map_err(|_| broken_tunnel_error())?;
        if end {
            return Ok(());
        }
    }
}

/// Writes the data of incoming chunks to `writer`, and cancels `ended` when the peer closes its direction. Always
/// returns an error once the gRPC call ends; the caller ignores that error if both directions were closed properly.
async fn receive_chunks(
    mut incoming: std::pin::Pin<&mut impl Stream<Item = Result<TunnelPiece, Status>>>,
    mut writer: impl AsyncWrite + Unpin,
    ended: &CancellationToken,
) -> io::Result<()> {
    while let Some(piece) = incoming.next().await {
        let piece = piece.map_err(io::Error::other)?;
        if ended.is_cancelled() {
            return Err(io::Error::other("data after the end of a tunnel"));
        }
        writer.write_all(&piece.data).await?;
        writer.flush().await?;
        if piece.end {
            writer.shutdown().await?;
            ended.cancel();
        }
    }
    Err(broken_tunnel_error())
}

fn broken_tunnel_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the other end of the tunnel is gone")
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;

    /// Returns two streams connected by a tunnel over two channels.
    fn tunnel() -> (DuplexStream, DuplexStream) {
        let near = new_duplex_pipe();
        let far = new_duplex_pipe();
        let (to_far, from_near) = mpsc::channel(PIECES_QUEUED_MAX);
        let (to_near, from_far) = mpsc::channel(PIECES_QUEUED_MAX);
        tokio::spawn(relay_over_grpc(near.1, received(from_far), to_far, |piece| piece));
        tokio::spawn(relay_over_grpc(far.1, received(from_near), to_near, |piece| piece));
        (near.0, far.0)
    }

    fn received(pieces: mpsc::Receiver<TunnelPiece>) -> impl Stream<Item = Result<TunnelPiece, Status>> + Send {
        stream::unfold(pieces, |mut pieces| async move { Some((Ok(pieces.recv().await?), pieces)) })
    }

    #[tokio::test]
    async fn each_direction_ends_by_itself() {
        let (mut near, mut far) = tunnel();
        near.write_all(b"question").await.unwrap();
        near.shutdown().await.unwrap();
        let mut heard = Vec::new();
        far.read_to_end(&mut heard).await.unwrap();
        assert_eq!(heard, b"question");
        let response = async move { far.write_all(&vec![7; 1 << 20]).await.unwrap() };
        heard.clear();
        let (_, read) = tokio::join!(response, near.read_to_end(&mut heard));
        read.unwrap();
        assert_eq!(heard, vec![7; 1 << 20]);
    }

    #[tokio::test]
    async fn a_reader_that_stops_stops_its_writer() {
        let (mut near, _far) = tunnel();
        let endless = async {
            let mut written = 0_usize;
            loop {
                let Ok(wrote) = tokio::time::timeout(Duration::from_millis(200), near.write(&[0; 4096])).await else {
                    return written;
                };
                written += wrote.unwrap();
            }
        };
        let held = endless.await;
        assert!(held <= 2 * BUFFER_BYTES + (PIECES_QUEUED_MAX + 2) * CHUNK_BYTES_MAX, "{held} bytes are held");
    }

    #[tokio::test]
    async fn a_broken_call_ends_both_users() {
        let (near, tunnels_end) = new_duplex_pipe();
        let (outgoing, _pieces) = mpsc::channel(1);
        let incoming = stream::iter([Err(Status::unavailable("gone"))]);
        assert!(relay_over_grpc(tunnels_end, incoming, outgoing, |piece| piece).await.is_err());
        let mut near = near;
        assert_eq!(near.read(&mut [0; 1]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn data_after_the_end_is_refused() {
        let (_near, tunnels_end) = new_duplex_pipe();
        let (outgoing, _pieces) = mpsc::channel(4);
        let piece = |end| Ok(TunnelPiece { data: b"x".to_vec(), end, ..TunnelPiece::default() });
        let incoming = stream::iter([piece(true), piece(false)]);
        let error = relay_over_grpc(tunnels_end, incoming, outgoing, |piece| piece).await.unwrap_err();
        assert!(error.to_string().contains("after the end"), "{error}");
    }
}
