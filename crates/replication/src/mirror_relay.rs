//! The relay through which the leader joins the two nodes of a mirror for one round. They use it to agree on a direct
//! connection, and for the whole round if there is none.
//!
//! The leader sends each node the other node's bytes as they are. A node sends its own in length-prefixed frames, then
//! an empty frame, then its outcome as a frame of JSON. Closing the stream aborts the node's work.

use skep_framing::{read_frame, write_frame};
use skep_model::{Error, ErrorKind, Result};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};

const FRAME_BYTES_MAX: usize = 256 << 10;
/// After one node has lost its connection, how long the leader waits for the other to report the cause.
const CAUSE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The number of bytes that a node has sent to the other, or why it failed.
pub type Outcome = Result<u64>;

/// Runs a node's side of a round. `work` gets the stream that leads to the other node.
///
/// # Errors
/// The leader has closed the connection.
pub async fn serve_relay<F: Future<Output = Outcome>>(
    leader: impl AsyncRead + AsyncWrite,
    work: impl FnOnce(DuplexStream) -> F,
) -> io::Result<()> {
    let (inner, outer) = tokio::io::duplex(FRAME_BYTES_MAX);
    let (mut from_work, mut to_work) = tokio::io::split(outer);
    let (mut from_leader, mut to_leader) = tokio::io::split(leader);
    let downstream = async {
        // Writing fails once the work has dropped its stream. The leader's end of the round is still awaited.
        if tokio::io::copy(&mut from_leader, &mut to_work).await.is_err() {
            tokio::io::copy(&mut from_leader, &mut tokio::io::sink()).await?;
        }
        Ok(())
    };
    let upstream = async {
        let forward = async {
            let mut buffer = vec![0; FRAME_BYTES_MAX];
            loop {
                let count = from_work.read(&mut buffer).await?;
                write_frame(&mut to_leader, &buffer[..count]).await?;
                if count == 0 {
                    return io::Result::Ok(());
                }
            }
        };
        let (outcome, ()) = tokio::try_join!(async { Ok(work(inner).await) }, forward)?;
        write_frame(&mut to_leader, &serde_json::to_vec(&outcome)?).await?;
        std::future::pending().await
    };
    tokio::select! {
        ended = downstream => ended,
        failed = upstream => failed,
    }
}

/// The node of a mirror that an error comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Source,
    Target,
}

/// Joins two nodes until both have completed the round, and returns the number of bytes that the source has sent.
///
/// # Errors
/// One node has failed. If both have, the error is that of the node which did not just lose its connection.
pub async fn relay_round<S: AsyncRead + AsyncWrite>(source: S, target: S) -> std::result::Result<u64, (Side, Error)> {
    let (from_source, mut to_source) = tokio::io::split(source);
    let (from_target, mut to_target) = tokio::io::split(target);
    let mut sent = Box::pin(forward_until_outcome(from_source, &mut to_target, Side::Source));
    let mut received = Box::pin(forward_until_outcome(from_target, &mut to_source, Side::Target));
    let (first, other) = tokio::select! {
        first = &mut sent => (first, received),
        first = &mut received => (first, sent),
    };
    match first {
        Ok(bytes) => Ok(bytes.max(other.await?)),
        Err(broken) if broken.1.kind == ErrorKind::Unavailable => {
            match tokio::time::timeout(CAUSE_WAIT_MAX, other).await {
                Ok(Err(cause)) if cause.1.kind != ErrorKind::Unavailable => Err(cause),
                _ => Err(broken),
            }
        }
        failed => failed,
    }
}

async fn forward_until_outcome(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    side: Side,
) -> std::result::Result<u64, (Side, Error)> {
    let forward = async {
        loop {
            let frame = read_frame(&mut from, FRAME_BYTES_MAX as u64).await?;
            if frame.is_empty() {
                return io::Result::<Outcome>::Ok(serde_json::from_slice(
                    &read_frame(&mut from, FRAME_BYTES_MAX as u64).await?,
                )?);
            }
            // The other direction reports that the other node is gone.
            if let Err(error) = async { to.write_all(&frame).await.and(to.flush().await) }.await {
                tracing::debug!(%error, "cannot relay a part of a round");
            }
        }
    };
    let broken = |error| Err(Error::unavailable(format!("the connection to the leader broke off: {error}")));
    forward.await.unwrap_or_else(broken).map_err(|error| (side, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 3 << 20;

    /// Runs a round whose source sends [`BYTES`] and waits for a confirmation, and whose target reads `readable`.
    async fn round(readable: usize) -> std::result::Result<u64, (Side, Error)> {
        let (source, at_source) = tokio::io::duplex(1024);
        let (target, at_target) = tokio::io::duplex(1024);
        tokio::spawn(serve_relay(at_source, async |mut peer| {
            peer.write_all(&vec![7; BYTES]).await?;
            peer.read_u8().await?;
            Ok(BYTES as u64)
        }));
        tokio::spawn(serve_relay(at_target, async move |mut peer| {
            let mut content = vec![0; readable];
            peer.read_exact(&mut content).await?;
            if content != vec![7; BYTES] {
                return Err(Error::conflict("the disk is full"));
            }
            peer.write_u8(1).await?;
            Ok(0)
        }));
        relay_round(source, target).await
    }

    #[tokio::test]
    async fn a_round_passes_through_and_a_failure_names_its_cause() {
        assert_eq!(round(BYTES).await, Ok(BYTES as u64));
        assert_eq!(round(1000).await, Err((Side::Target, Error::conflict("the disk is full"))));
    }
}
