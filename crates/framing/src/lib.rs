//! The framing between skep's processes and nodes: a four-byte big-endian length, then the payload.
//!
//! No function reads beyond its frame, so a stream can go on in another format. A buffering codec would not allow that.

pub mod blocking;
pub mod fallback;

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A payload up to this size is copied behind its length, so that both go out in one packet.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// The capacity of a pipe.
pub const RELAY_BUFFER_BYTES: usize = 64 << 10;

/// Copies a stream without frames to its end, and flushes each piece. The 8 KiB pieces of [`tokio::io::copy`] would limit
/// the throughput.
pub async fn relay(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(RELAY_BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
    }
    Ok(())
}

/// Writes and flushes one frame.
pub async fn write_frame(to: &mut (impl AsyncWrite + Unpin), payload: &[u8]) -> io::Result<()> {
    let (head, rest) = payload.split_at(payload.len().min(COPIED_BYTES_MAX));
    to.write_all(&[&length_prefix(payload)?, head].concat()).await?;
    to.write_all(rest).await?;
    to.flush().await
}

/// Reads one frame. One of more than `bytes_max` is refused before its payload is read.
pub async fn read_frame(from: &mut (impl AsyncRead + Unpin), bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut payload = buffer_for(from.read_u32().await?, bytes_max)?;
    from.read_exact(&mut payload).await?;
    Ok(payload)
}

fn length_prefix(payload: &[u8]) -> io::Result<[u8; 4]> {
    u32::try_from(payload.len()).map(u32::to_be_bytes).map_err(io::Error::other)
}

fn buffer_for(length: u32, bytes_max: u64) -> io::Result<Vec<u8>> {
    if u64::from(length) > bytes_max {
        return Err(io::Error::other(format!("a frame has more than {bytes_max} bytes")));
    }
    Ok(vec![0; length as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_kinds_of_stream_get_the_length_and_then_the_payload() {
        for (length, prefix) in [(0, [0; 4]), (3, [0, 0, 0, 3]), (0x1_0002, [0, 1, 0, 2])] {
            let payload: Vec<u8> = (0..251).cycle().take(length).collect();
            let mut stream = Vec::new();
            write_frame(&mut stream, &payload).await.unwrap();
            blocking::write_frame(&mut stream, &payload).unwrap();
            assert_eq!(stream, [&prefix[..], &payload].concat().repeat(2));
            let mut rest = stream.as_slice();
            assert_eq!(read_frame(&mut rest, length as u64).await.unwrap(), payload);
            assert_eq!(blocking::read_frame(&mut rest, length as u64).unwrap(), payload);
        }
    }

    #[tokio::test]
    async fn a_truncated_or_oversized_frame_is_an_error() {
        for stream in [&b"\0\0"[..], b"\0\0\0\x02a", b"\0\0\0\x03abc"] {
            assert!(read_frame(&mut &*stream, 2).await.is_err());
            assert!(blocking::read_frame(&mut &*stream, 2).is_err());
        }
    }
}
