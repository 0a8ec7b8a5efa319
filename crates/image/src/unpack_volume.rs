//! Extra rules for unpacking a volume rather than a layer: the archive must be complete, zeros become holes, and the
//! disk must not fill up.

use super::error::{ImageError, ImageResult};
use skep_fs::disk_space::FreeSpaceGuard;
use skep_fs::writeback;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

const TAR_BLOCK_BYTES: usize = 512;
/// The block size of common file systems, and therefore the smallest hole that a sparse file can have.
pub(super) const DISK_BLOCK_BYTES: usize = 4096;
/// The number of bytes to write to a file between requests to the kernel to start flushing it to disk.
pub(super) const WRITEBACK_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum number of bytes after a tar's end marker.
pub(super) const TRAILER_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Checks that the archive ends with a complete end marker (two zero blocks) and nothing else. `rest` is what the tar
/// reader left unread after it stopped at the first zero block or at EOF. Reading `rest` to the end also makes a
/// decompressor verify its checksum.
pub(super) fn check_tar_end_marker(rest: impl Read) -> ImageResult<()> {
    let mut rest = rest.take(TRAILER_BYTES_MAX);
    let mut buffer = [0; DISK_BLOCK_BYTES];
    let mut total = 0;
    loop {
        let count = fill_buffer(&mut rest, &mut buffer).map_err(ImageError::Tar)?;
        if count == 0 {
            break;
        }
        if !is_all_zeros(&buffer[..count]) {
            return Err(ImageError::Archive("data follows its end marker: it is damaged, or several archives".into()));
        }
        total += count;
    }
    if rest.limit() == 0 {
        return Err(ImageError::Archive("too much data follows its end marker".into()));
    }
    if total == 0 || !total.is_multiple_of(TAR_BLOCK_BYTES) {
        return Err(ImageError::Archive("it is truncated: its end marker is missing or incomplete".into()));
    }
    Ok(())
}

/// Converts a disk-full error to a clear message, so that it is not mistaken for a bad archive.
pub fn clarify_disk_full_error(error: ImageError) -> ImageError {
    match &error {
        ImageError::Entry { source, .. } | ImageError::File { source, .. } | ImageError::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
        {
            skep_model::Error::conflict(format!("the disk is full ({source}): free some space and try again")).into()
        }
        _ => error,
    }
}

/// Writes a new file of a volume. Blocks of zeros become holes, so the caller must set the file's length at the end.
pub(super) struct SparseFileWriter<'a> {
    pub(super) file: &'a mut File,
    pub(super) reserve: &'a mut FreeSpaceGuard,
}

impl SparseFileWriter<'_> {
    /// Writes all of `content`, and returns its length.
    pub(super) fn copy_from(&mut self, content: &mut impl Read, buffer: &mut [u8]) -> io::Result<u64> {
        let mut total = 0;
        loop {
            // Full buffers keep the writes aligned with the blocks of the disk.
            let count = fill_buffer(content, buffer)?;
            if count == 0 {
                self.file.set_len(total)?;
                return Ok(total);
            }
            self.write_all(&buffer[..count])?;
            total += count as u64;
            if total % WRITEBACK_BYTES < count as u64 {
                writeback::start_writeback(self.file);
            }
        }
    }
}

impl Write for SparseFileWriter<'_> {
    /// Consumes the first run of blocks in `data` that are either all zero blocks or all data blocks. Zero blocks
    /// become a hole, and data blocks are written. Returns the number of bytes consumed.
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let is_hole = data.chunks(DISK_BLOCK_BYTES).next().is_some_and(is_all_zeros);
        let run = data.chunks(DISK_BLOCK_BYTES).take_while(|block| is_all_zeros(block) == is_hole);
        let count: usize = run.map(<[u8]>::len).sum();
        if is_hole {
            self.file.seek(SeekFrom::Current(count as i64))?;
        } else {
            self.reserve.check_space_for_write(&*self.file, count)?;
            self.file.write_all(&data[..count])?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Seek for SparseFileWriter<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

fn is_all_zeros(block: &[u8]) -> bool {
    static ZEROS: [u8; DISK_BLOCK_BYTES] = [0; DISK_BLOCK_BYTES];
    ZEROS.starts_with(block)
}

/// Reads until `buffer` is full or the stream has ended.
fn fill_buffer(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match reader.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}
