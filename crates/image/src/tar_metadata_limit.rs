//! Wraps the input of the `tar` crate to work around three problems.
//!
//! The crate buffers an entry's metadata without a limit, so the wrapper limits its size. The crate splits pax headers
//! at newlines, which breaks binary values, so the wrapper records them for separate parsing. Finally, Docker's client
//! sends archives that end right after the last file's content, so the wrapper accepts those.

use std::cell::{Cell, RefCell};
use std::io::{self, Read};
use std::rc::Rc;
use tar::{EntryType, Header};

/// Maximum size of one entry's headers, long names and extended attributes, which are read into memory.
const ENTRY_METADATA_BYTES_MAX: usize = 1024 * 1024;
const BLOCK: usize = 512;

/// The handle that tells a [`TarHeaderLimitedReader`] whether tar headers or file content come next. It also holds the
/// header bytes that the reader has captured.
#[derive(Default)]
pub struct TarHeaderCaptureState {
    /// Bytes read so far.
    position: Cell<u64>,
    /// The offset in the tar stream at which the header bytes captured in `metadata` start.
    start: Cell<u64>,
    /// The bytes of the current tar entry's headers that have been captured so far; `None` while file content is being
    /// read.
    metadata: RefCell<Option<Vec<u8>>>,
}

impl TarHeaderCaptureState {
    /// Signals that a tar entry's headers come next, so that the reader captures the following bytes and limits their
    /// size.
    pub fn begin_entry_metadata(&self) {
        self.start.set(self.position.get());
        self.metadata.replace(Some(Vec::new()));
    }

    /// Signals that a tar entry's headers have ended and its content comes next. Returns the pax records found in those
    /// headers.
    pub fn begin_entry_content(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let metadata = self.metadata.take().unwrap_or_default();
        // Bytes before the first block boundary are the previous entry's padding.
        let padding = (self.start.get() as usize).wrapping_neg() % BLOCK;
        find_pax_records(metadata.get(padding..).unwrap_or_default())
    }
}

/// A tar input stream that captures each entry's headers and limits their size. It is controlled through a
/// [`TarHeaderCaptureState`].
pub struct TarHeaderLimitedReader<R> {
    inner: R,
    meter: Rc<TarHeaderCaptureState>,
}

impl<R> TarHeaderLimitedReader<R> {
    pub fn new(inner: R) -> (Self, Rc<TarHeaderCaptureState>) {
        let meter = Rc::default();
        (Self { inner, meter: Rc::clone(&meter) }, meter)
    }
}

impl<R: Read> Read for TarHeaderLimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut metadata = self.meter.metadata.borrow_mut();
        let left = metadata.as_ref().map_or(usize::MAX, |bytes| ENTRY_METADATA_BYTES_MAX - bytes.len());
        if left == 0 {
            return Err(io::Error::other("the metadata of one entry is too large"));
        }
        let most = buffer.len().min(left);
        let mut count = self.inner.read(&mut buffer[..most])?;
        if count == 0 && metadata.is_some() {
            // Some writers omit the last block's padding, so supply it. Missing content is not filled in.
            count = most.min(self.meter.position.get().wrapping_neg() as usize % BLOCK);
            buffer[..count].fill(0);
        }
        if let Some(bytes) = metadata.as_mut() {
            bytes.extend_from_slice(&buffer[..count]);
        }
        self.meter.position.set(self.meter.position.get() + count as u64);
        Ok(count)
    }
}

/// Finds the pax extended header among the blocks that precede an entry's own header.
fn find_pax_records(mut blocks: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    while let Some((block, rest)) = blocks.split_at_checked(BLOCK) {
        let header = Header::from_byte_slice(block);
        let size = header.entry_size().ok().and_then(|size| usize::try_from(size).ok());
        let Some(data) = size.and_then(|size| rest.get(..size)) else { break };
        match header.entry_type() {
            EntryType::XHeader => return parse_pax_records(data),
            EntryType::GNULongName | EntryType::GNULongLink => {}
            _ => break,
        }
        blocks = rest.get(data.len().next_multiple_of(BLOCK)..).unwrap_or_default();
    }
    Vec::new()
}

/// Parses pax records, `<length> <key>=<value>\n`, where the length covers the whole record. Stops at the first
/// malformed one.
fn parse_pax_records(mut data: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut records = Vec::new();
    while let Some((record, rest)) = next_pax_record(data) {
        if let Some(at) = record.iter().position(|byte| *byte == b'=') {
            records.push((record[..at].to_vec(), record[at + 1..].to_vec()));
        }
        data = rest;
    }
    records
}

fn next_pax_record(data: &[u8]) -> Option<(&[u8], &[u8])> {
    let digits = data.iter().take(9).position(|byte| *byte == b' ')?;
    let length: usize = std::str::from_utf8(&data[..digits]).ok()?.parse().ok()?;
    let (record, rest) = data.split_at_checked(length)?;
    Some((record.get(digits + 1..)?.strip_suffix(b"\n")?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(data: &[u8], expect: &[(&str, &[u8])]) {
        let expect: Vec<_> = expect.iter().map(|(k, v)| (k.as_bytes().to_vec(), v.to_vec())).collect();
        assert_eq!(parse_pax_records(data), expect, "{}", String::from_utf8_lossy(data));
    }

    #[test]
    fn records_are_as_long_as_they_say() {
        check(b"6 a=1\n7 b=\n2\n", &[("a", b"1"), ("b", b"\n2")]);
        check(b"6 a==\n", &[("a", b"=")]);
        for bad in [&b"9 a=1\n"[..], b"5 a=1\n", b"x a=1\n", b"6 a=1x", b"0 ", b"1 ", b"", b"99999999999 a=1\n"] {
            check(bad, &[]);
        }
    }
}
