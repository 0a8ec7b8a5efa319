//! A reader that limits how many bytes can be read from an archive.

use std::io::{self, Read};

/// A reader that returns an error, rather than EOF, when a size limit is exceeded.
pub(crate) struct SizeLimitedReader<R> {
    inner: R,
    left: u64,
}

impl<R> SizeLimitedReader<R> {
    pub(crate) fn new(inner: R, bytes_max: u64) -> Self {
        Self { inner, left: bytes_max }
    }
}

impl<R: Read> Read for SizeLimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.left = self
            .left
            .checked_sub(count as u64)
            .ok_or_else(|| io::Error::other("the archive is larger than allowed"))?;
        Ok(count)
    }
}
