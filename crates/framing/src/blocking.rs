//! Frames on blocking streams. Content of unknown length is a series of frames that ends with an empty one.

use crate::{buffer_for, length_prefix};
use std::io::{self, Read, Write};

pub fn write_frame(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(&length_prefix(bytes)?)?;
    out.write_all(bytes)
}

pub fn read_frame(from: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = buffer_for(read_u32(from)?, bytes_max)?;
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub fn read_u32(from: &mut impl Read) -> io::Result<u32> {
    let mut number = [0; 4];
    from.read_exact(&mut number)?;
    Ok(u32::from_be_bytes(number))
}

/// Writes each buffer as one frame. The caller writes the final empty frame.
pub struct LengthPrefixedWriter<W>(pub W);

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
pub struct LengthPrefixedReader<R> {
    from: R,
    /// Bytes left in the current frame; `None` after the final frame.
    left: Option<u32>,
}

impl<R> LengthPrefixedReader<R> {
    pub fn new(from: R) -> Self {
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
