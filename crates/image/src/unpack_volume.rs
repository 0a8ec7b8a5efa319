//! Extra rules for unpacking a volume rather than a layer: the archive must be complete, zeros become holes, and the
//! disk must not fill up.

use super::dir_walk;
use super::error::{ImageError, ImageResult};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use skep_fs::disk_space::FreeSpaceGuard;
use skep_fs::writeback;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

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

/// Gives content to files that were unpacked empty, in any order. Nothing else may change their tree meanwhile.
pub struct FileFiller {
    root: OwnedFd,
    reserve: FreeSpaceGuard,
}

impl FileFiller {
    pub fn new(root: &Path) -> ImageResult<Self> {
        Ok(Self { root: dir_walk::open_root_dir(root)?, reserve: FreeSpaceGuard::default() })
    }

    /// Writes a part of a file, and keeps its modification time. `path` is untrusted, so no link is followed.
    pub fn write_at(&mut self, path: &Path, offset: u64, content: &[u8]) -> io::Result<()> {
        let mut file = self.open(path)?;
        let before = file.metadata()?;
        let mut writer = SparseFileWriter { file: &mut file, reserve: &mut self.reserve };
        writer.seek(SeekFrom::Start(offset))?;
        // The writer finds holes only in blocks that are aligned with those of the disk.
        let unaligned_bytes = offset.next_multiple_of(DISK_BLOCK_BYTES as u64) - offset;
        let (head, rest) = content.split_at(content.len().min(unaligned_bytes as usize));
        writer.write_all(head)?;
        writer.write_all(rest)?;
        extend_over_last_hole(&file, offset + content.len() as u64)?;
        writeback::start_writeback(&file);
        file.set_modified(before.modified()?)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidFilename)?;
        let parent = dir_walk::open_dir_no_symlinks(self.root.as_fd(), parent)?;
        let stat = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(io::Error::other("it is no regular file"));
        }
        Ok(rustix::fs::openat(&parent, name, OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?
            .into())
    }
}

/// Setting the length costs a write to the journal even if it is unchanged.
fn extend_over_last_hole(file: &File, length: u64) -> io::Result<()> {
    if file.metadata()?.len() < length { file.set_len(length) } else { Ok(()) }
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
                extend_over_last_hole(self.file, total)?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    fn a_file_is_filled_in_any_order_and_keeps_its_time_and_holes() {
        let root = tempfile::tempdir().unwrap();
        let file = File::create(root.path().join("file")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        let mut content = vec![0; 1 << 20];
        content[4000..6000].fill(7);
        let mut filler = FileFiller::new(root.path()).unwrap();
        for range in [5000..content.len(), 0..4999, 4999..5000] {
            filler.write_at("file".as_ref(), range.start as u64, &content[range]).unwrap();
        }
        assert_eq!(std::fs::read(root.path().join("file")).unwrap(), content);
        let metadata = file.metadata().unwrap();
        assert!(metadata.mtime() == 0 && metadata.blocks() < 1000, "{metadata:?}");
    }

    #[test]
    fn nothing_outside_the_volume_is_filled() {
        let outside = tempfile::tempdir().unwrap();
        let root = outside.path().join("root");
        let file = outside.path().join("file");
        std::fs::create_dir(&root).unwrap();
        File::create(&file).unwrap();
        symlink("..", root.join("up")).unwrap();
        symlink(&file, root.join("link")).unwrap();
        for path in ["../file", "up/file", "link", "", file.to_str().unwrap()] {
            assert!(FileFiller::new(&root).unwrap().write_at(path.as_ref(), 0, b"x").is_err(), "{path}");
        }
    }
}
