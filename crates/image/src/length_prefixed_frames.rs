//! Length-prefixed framing between nodes: a four-byte big-endian length, then the payload. A stream of unknown length
//! is a series of frames that ends with an empty one.

use std::io::{self, Read, Write};

pub fn write_frame(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_be_bytes())?;
    out.write_all(bytes)
}

pub fn read_frame(from: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let length = u64::from(read_u32(from)?);
    if length > bytes_max {
        return Err(io::Error::other(format!("a frame has more than {bytes_max} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn read_u32(from: &mut impl Read) -> io::Result<u32> {
    let mut number = [0; 4];
    from.read_exact(&mut number)?;
    Ok(u32::from_be_bytes(number))
}

/// Writes each buffer as one frame. The caller writes the final empty frame.
pub(crate) struct LengthPrefixedWriter<W>(pub(crate) W);

impl<W: Write> Write for LengthPrefixedWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if !data.is_empty() {
            write_frame(&mut self.0, data)?;
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads frames up to the final empty one. EOF before that frame is an error.
pub(crate) struct LengthPrefixedReader<R> {
    from: R,
    /// Bytes left in the current frame; `None` after the final frame.
    left: Option<u32>,
}

impl<R> LengthPrefixedReader<R> {
    pub(crate) fn new(from: R) -> Self {
        Self { from, left: Some(0) }
    }
}

impl<R: Read> Read for LengthPrefixedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == Some(0) {
            self.left = Some(read_u32(&mut self.from)?).filter(|length| *length > 0);
        }
        let Some(left) = self.left.filter(|_| !buffer.is_empty()) else { return Ok(0) };
        let count = (&mut self.from).take(left.into()).read(buffer)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.left = Some(left - count as u32);
        Ok(count)
    }
}
