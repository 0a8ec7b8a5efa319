//! Framing for sending several backup archives in one stream from a node to the leader.
//!
//! A frame is a four-byte big-endian length followed by the payload. An empty frame ends an archive. The special length
//! [`FAILURE`] signals that the backup failed, and the rest of the stream is then the error message.

use skep_model::{Error, Result};
use std::io::{self, Write};
use tokio::io::{AsyncRead, AsyncReadExt};

const FRAME_BYTES_MAX: u32 = 1 << 20;
const FAILURE: u32 = u32::MAX;
const REASON_BYTES_MAX: u64 = 4096;

/// Writes backup archives to a stream as length-prefixed frames.
pub(crate) struct FrameWriter<W>(pub(crate) W);

impl<W: Write> FrameWriter<W> {
    pub(crate) fn end_archive(&mut self) -> io::Result<()> {
        self.0.write_all(&0_u32.to_be_bytes())
    }

    pub(crate) fn write_failure(&mut self, reason: &str) -> io::Result<()> {
        self.0.write_all(&FAILURE.to_be_bytes())?;
        self.0.write_all(reason.as_bytes())
    }
}

impl<W: Write> Write for FrameWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let frame = &data[..data.len().min(FRAME_BYTES_MAX as usize)];
        if !frame.is_empty() {
            self.0.write_all(&(frame.len() as u32).to_be_bytes())?;
            self.0.write_all(frame)?;
        }
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads the next frame of the current archive, or returns `None` at its end.
///
/// # Errors
/// The node reports a failure, or the stream ends inside an archive.
pub async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<Vec<u8>>> {
    let broken = |error: io::Error| Error::unavailable(format!("the stream from the node was interrupted: {error}"));
    match stream.read_u32().await.map_err(broken)? {
        0 => Ok(None),
        length @ 1..=FRAME_BYTES_MAX => {
            let mut frame = vec![0; length as usize];
            stream.read_exact(&mut frame).await.map_err(broken)?;
            Ok(Some(frame))
        }
        FAILURE => {
            let mut reason = Vec::new();
            stream.take(REASON_BYTES_MAX).read_to_end(&mut reason).await.map_err(broken)?;
            Err(Error::internal(String::from_utf8_lossy(&reason)))
        }
        length => Err(Error::internal(format!("the node sent a frame of {length} bytes"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_archive_ends_only_where_the_node_says_so() {
        let mut writer = FrameWriter(Vec::new());
        writer.write_all(b"data").unwrap();
        writer.end_archive().unwrap();
        writer.write_failure("the disk broke").unwrap();
        let mut stream = &writer.0[..];
        assert_eq!(read_frame(&mut stream).await.unwrap().unwrap(), b"data");
        assert_eq!(read_frame(&mut stream).await.unwrap(), None);
        assert_eq!(read_frame(&mut stream).await.unwrap_err().message, "the disk broke");
        for length in 0..8 {
            assert!(read_frame(&mut &writer.0[..length]).await.is_err());
        }
        assert!(read_frame(&mut &[0x7f, 0, 0, 0][..]).await.unwrap_err().message.contains("frame of"));
    }
}
