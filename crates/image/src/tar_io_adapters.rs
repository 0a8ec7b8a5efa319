//! I/O adapters for packing a tar: a reader that yields exactly the size in an entry's header even if the file changes,
//! and a writer that can be cut off after a failure.

use std::fs::File;
use std::io::{Read, Write};

/// Reads exactly as many bytes from a file as its tar header announced.
pub(super) struct ExactSizeReader {
    pub(super) file: File,
    pub(super) left: u64,
    /// If the file has become shorter than its tar header says, whether to pad the data with zeros instead of failing.
    pub(super) may_shrink: bool,
}

impl Read for ExactSizeReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let mut count = (&mut self.file).take(self.left).read(buffer)?;
        if count == 0 && self.left > 0 && !buffer.is_empty() {
            if !self.may_shrink {
                return Err(std::io::Error::other("it became shorter while being read"));
            }
            count = (&mut std::io::repeat(0)).take(self.left).read(buffer)?;
        }
        self.left -= count as u64;
        Ok(count)
    }
}

/// A writer that rejects all writes once it is marked as broken.
pub(super) struct AbortableWriter<W> {
    pub(super) inner: W,
    pub(super) is_broken: bool,
}

impl<W: Write> Write for AbortableWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.is_broken { Err(std::io::ErrorKind::BrokenPipe.into()) } else { self.inner.write(bytes) }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.inner.flush()
    }
}
