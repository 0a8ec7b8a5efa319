//! Writes a file without its holes, in version 1.0 of GNU tar's PAX format. [`super::sparse_tar_reader`] reads it.

use rustix::fs::{SeekFrom, Stat};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The name in a sparse entry's header, shown by tar programs that do not support the format.
pub(super) const PLACEHOLDER_NAME: &str = "GNUSparseFile.0/sparse";
/// A file is written as a sparse tar entry only if its holes total at least this many bytes. Smaller holes are written
/// as zeros, which every tar program can read.
const HOLE_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of data ranges in one file's sparse map. If a file has more, the last range is extended to the end of
/// the file, holes included.
const RANGES_MAX: usize = 1 << 20;
const BLOCK_BYTES: usize = 512;

/// The content of a sparse tar entry: the map of the file's data ranges, followed by the data of those ranges.
pub(super) struct SparseEntryContent {
    file: File,
    size: u64,
    map: Cursor<Vec<u8>>,
    pieces: VecDeque<Range<u64>>,
}

/// Returns the ranges of a file that hold data, or `None` if it has too few holes to be written as a sparse file.
pub(super) fn data_ranges_if_sparse(file: &File, stat: &Stat) -> io::Result<Option<Vec<Range<u64>>>> {
    let size = u64::try_from(stat.st_size).unwrap_or(0);
    let allocated = u64::try_from(stat.st_blocks).unwrap_or(0) * BLOCK_BYTES as u64;
    if size.saturating_sub(allocated) < HOLE_BYTES_MIN {
        return Ok(None);
    }
    let pieces = find_data_ranges(file, size)?;
    rustix::fs::seek(file, SeekFrom::Start(0))?;
    // Check again, because a compressing file system also allocates less than a file's size.
    let data_bytes: u64 = pieces.iter().map(|piece| piece.end - piece.start).sum();
    Ok((size - data_bytes >= HOLE_BYTES_MIN).then_some(pieces))
}

fn find_data_ranges(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut pieces = Vec::new();
    let mut offset = 0;
    while offset < size {
        let start = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Ok(start) if start < size => start,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(errno) => return Err(errno.into()),
        };
        let end = match rustix::fs::seek(file, SeekFrom::Hole(start)) {
            Ok(end) if end > start && pieces.len() + 1 < RANGES_MAX => end,
            Ok(_) | Err(Errno::NXIO) => size,
            Err(errno) => return Err(errno.into()),
        };
        // GNU tar reads every range but the last in whole blocks.
        offset = end.next_multiple_of(BLOCK_BYTES as u64).min(size);
        pieces.push(start..offset);
    }
    Ok(pieces)
}

impl SparseEntryContent {
    pub(super) fn new(file: File, size: u64, mut pieces: Vec<Range<u64>>) -> Self {
        // GNU tar takes the file's size from the end of the last range.
        if pieces.last().is_none_or(|last| last.end < size) {
            pieces.push(size..size);
        }
        let mut map = format!("{}\n", pieces.len()).into_bytes();
        for piece in &pieces {
            map.extend(format!("{}\n{}\n", piece.start, piece.end - piece.start).bytes());
        }
        map.resize(map.len().next_multiple_of(BLOCK_BYTES), 0);
        pieces.retain(|piece| !piece.is_empty());
        Self { file, size, map: Cursor::new(map), pieces: pieces.into() }
    }

    /// Returns the number of bytes that this content takes in the archive. The result is valid only before any of the
    /// content has been read.
    pub(super) fn size_in_archive(&self) -> u64 {
        self.map.get_ref().len() as u64 + self.pieces.iter().map(|piece| piece.end - piece.start).sum::<u64>()
    }

    /// Returns the PAX records that describe the file.
    pub(super) fn pax_records(&self, name: &Path) -> [(String, Vec<u8>); 4] {
        [
            ("GNU.sparse.major".into(), b"1".into()),
            ("GNU.sparse.minor".into(), b"0".into()),
            ("GNU.sparse.name".into(), name.as_os_str().as_bytes().into()),
            ("GNU.sparse.realsize".into(), self.size.to_string().into()),
        ]
    }
}

impl Read for SparseEntryContent {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.map.read(buffer)?;
        let Some(piece) = self.pieces.front_mut().filter(|_| count == 0) else { return Ok(count) };
        let wanted = usize::try_from(piece.end - piece.start).unwrap_or(usize::MAX).min(buffer.len());
        let buffer = &mut buffer[..wanted];
        let mut count = self.file.read_at(buffer, piece.start)?;
        if count == 0 {
            // The file has become shorter, and the entry must keep the size in its header.
            buffer.fill(0);
            count = wanted;
        }
        piece.start += count as u64;
        if piece.is_empty() {
            self.pieces.pop_front();
        }
        Ok(count)
    }
}
