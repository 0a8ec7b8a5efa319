//! Records the structure of a layer tar that another tool wrote, so that the tar can be reproduced byte for byte after
//! unpacking.
//!
//! This is needed because a layer is identified by its tar's digest, and tar writers differ in order, headers and
//! padding. Like Docker's tar-split library, this module stores everything except file contents in `tar-split.zst`, and
//! reads the contents from the unpacked layer. That is much cheaper than compressing the tar and stores nothing twice.

use super::dir_walk;
use super::error::{ImageError, ImageResult};
use super::gzip::{self, GzipBlobWriter};
use rustix::fs::{Mode, OFlags};
use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The tar-split file, in the layer's directory.
const FILE_NAME: &str = "tar-split.zst";
/// The file name of the compressed tar, which stays in the layer's directory until it is moved to the blob store.
pub(crate) const WHOLE_FILE_NAME: &str = "tar.gz";
const ZSTD_LEVEL: i32 = 1;
/// Maximum length of a file name in tar-split data, the saved headers from which a layer's tar is rebuilt. It equals
/// the size limit for one tar entry's headers.
const NAME_BYTES_MAX: u32 = 1024 * 1024;

/// Saves a tar's headers and padding while it is unpacked as a layer, so that the exact tar can be rebuilt from the
/// unpacked files.
///
/// If an entry overwrites an earlier one, the earlier content would be lost, so a compressed copy of the whole tar is
/// saved instead.
pub(crate) struct OriginalTarRecorder {
    directory: PathBuf,
    split: RefCell<Option<TarSplitWriter>>,
    whole: RefCell<Option<GzipBlobWriter>>,
}

/// Writes tar-split records, from which a layer's tar can be rebuilt. Each record starts with a name length, a data
/// length and a name.
///
/// A record with an empty name is followed by raw tar bytes, such as headers. A record with a name has no data of its
/// own, and stands for the content of the unpacked file with that name.
struct TarSplitWriter {
    out: zstd::stream::write::Encoder<'static, BufWriter<File>>,
    /// How many more bytes of the tar stream are the current file's content. They are skipped, because the unpacked
    /// file holds them.
    content_left: u64,
}

impl OriginalTarRecorder {
    /// Creates a recorder that stores the tar's headers and padding, but not the contents that the unpacked files
    /// already hold.
    pub(crate) fn new_tar_split(directory: &Path) -> ImageResult<Self> {
        let path = directory.join(FILE_NAME);
        let open = || zstd::stream::write::Encoder::new(BufWriter::new(File::create(&path)?), ZSTD_LEVEL);
        let split =
            TarSplitWriter { out: open().map_err(ImageError::wrap_file_error("making", &path))?, content_left: 0 };
        Ok(Self { directory: directory.to_owned(), split: RefCell::new(Some(split)), whole: RefCell::default() })
    }

    /// Creates a recorder that compresses the whole tar.
    pub(crate) fn new_gzip_recorder(directory: &Path) -> ImageResult<Self> {
        let whole = gzip::create_gzip_blob(&directory.join(WHOLE_FILE_NAME))?;
        Ok(Self { directory: directory.to_owned(), split: RefCell::default(), whole: RefCell::new(Some(whole)) })
    }

    fn record_bytes(&self, bytes: &[u8]) -> io::Result<()> {
        if let Some(split) = &mut *self.split.borrow_mut() {
            return split.record_bytes(bytes);
        }
        self.whole.borrow_mut().as_mut().map_or(Ok(()), |whole| whole.write_all(bytes))
    }

    /// Announces that the next `size` bytes of the tar are the content of the file `path`.
    pub(crate) fn begin_file_content(&self, path: &Path, size: u64) -> io::Result<()> {
        match &mut *self.split.borrow_mut() {
            Some(split) if size > 0 => {
                split.content_left = size;
                split.write_record_header(path.as_os_str().as_bytes(), size)
            }
            _ => Ok(()),
        }
    }

    /// Switches from saving only the tar's headers to saving a compressed copy of the whole tar. Call this before
    /// removing any unpacked file, because the switch needs the unpacked files to rebuild the part of the tar that was
    /// already read.
    pub(crate) fn switch_to_compressing_whole_tar(&self) -> io::Result<()> {
        let Some(split) = self.split.take() else { return Ok(()) };
        split.finish()?;
        let mut whole = gzip::create_gzip_blob(&self.directory.join(WHOLE_FILE_NAME)).map_err(io::Error::other)?;
        reassemble_tar(&self.directory, &mut whole)?;
        std::fs::remove_file(self.directory.join(FILE_NAME))?;
        self.whole.replace(Some(whole));
        Ok(())
    }

    /// Finishes recording. Returns the compressed tar, or `None` if only tar-split data was stored.
    pub(crate) fn finish(self) -> io::Result<Option<GzipBlobWriter>> {
        self.split.into_inner().map_or(Ok(()), TarSplitWriter::finish)?;
        Ok(self.whole.into_inner())
    }
}

impl TarSplitWriter {
    fn record_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let content = usize::try_from(self.content_left).map_or(bytes.len(), |left| left.min(bytes.len()));
        self.content_left -= content as u64;
        let rest = &bytes[content..];
        if rest.is_empty() {
            return Ok(());
        }
        self.write_record_header(b"", rest.len() as u64)?;
        self.out.write_all(rest)
    }

    fn write_record_header(&mut self, name: &[u8], length: u64) -> io::Result<()> {
        let name_length = u32::try_from(name.len()).map_err(io::Error::other)?;
        self.out.write_all(&name_length.to_le_bytes())?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(name)
    }

    fn finish(self) -> io::Result<()> {
        self.out.finish()?.flush()
    }
}

/// A reader that passes its data to an optional [`OriginalTarRecorder`].
pub(crate) struct TarRecordingReader<'a, R> {
    pub(crate) inner: R,
    pub(crate) recorder: Option<&'a OriginalTarRecorder>,
}

impl<R: Read> Read for TarRecordingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.recorder.map_or(Ok(()), |recorder| recorder.record_bytes(&buffer[..count]))?;
        Ok(count)
    }
}

/// Whether a layer's directory contains tar-split data.
pub(crate) fn has_tar_split_data(directory: &Path) -> bool {
    directory.join(FILE_NAME).exists()
}

/// Reassembles a layer's tar from its tar-split data and files. The caller verifies the digest.
pub(crate) fn reassemble_tar(directory: &Path, out: &mut impl Write) -> io::Result<()> {
    let mut records = BufReader::new(zstd::stream::read::Decoder::new(File::open(directory.join(FILE_NAME))?)?);
    let diff = super::dir_walk::open_root_dir(&directory.join("diff")).map_err(io::Error::other)?;
    let mut name_length = [0; 4];
    while !std::io::BufRead::fill_buf(&mut records)?.is_empty() {
        let mut length = [0; 8];
        records.read_exact(&mut name_length)?;
        records.read_exact(&mut length)?;
        let name_length = u32::from_le_bytes(name_length);
        let length = u64::from_le_bytes(length);
        if name_length == 0 {
            copy_exactly(&mut records, length, out)?;
            continue;
        }
        if name_length > NAME_BYTES_MAX {
            return Err(io::Error::other("a split tar with too long a name"));
        }
        let mut name = vec![0; name_length as usize];
        records.read_exact(&mut name)?;
        let path = Path::new(OsStr::from_bytes(&name));
        let parent = dir_walk::open_dir_in_root(&diff, path.parent().unwrap_or_else(|| Path::new("")))?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&parent, path.file_name().unwrap_or_default(), flags, Mode::empty())?;
        copy_exactly(&mut File::from(file), length, out)?;
    }
    Ok(())
}

fn copy_exactly(from: &mut impl Read, length: u64, out: &mut impl Write) -> io::Result<()> {
    let count = io::copy(&mut from.take(length), out)?;
    if count == length { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

#[cfg(test)]
#[path = "tar_split_tests.rs"]
mod tests;
