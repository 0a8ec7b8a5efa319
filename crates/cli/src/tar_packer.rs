//! Packs local files into a tar stream for the daemon. Shared by `build`, `cp` and plugins.
//!
//! If a file cannot be read, the stream ends with an error, so that the daemon never mistakes a partial archive for a
//! complete one.

use crate::{CommandError, CommandResult};
use anyhow::anyhow;
use rustix::fs::{Dev, lgetxattr, major, minor};
use skep_model::dockerignore::DockerignoreRules;
use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, ready};
use tokio::io::{AsyncRead, DuplexStream, ReadBuf};
use tokio_util::io::SyncIoBridge;

/// Size of the chunks in which the tar archive is written.
const CHUNK_BYTES: usize = 64 * 1024;
/// Size of the buffer between the packing thread and the connection.
const PIPE_BYTES: usize = 8 * CHUNK_BYTES;
/// The extended attribute that holds an executable's file capabilities.
const CAPABILITY_XATTR: &str = "security.capability";
/// The kernel's size limit for one extended attribute.
const XATTR_BYTES_MAX: usize = 64 * 1024;

/// The local files to pack into a tar archive for the daemon.
#[derive(Debug, Default)]
pub(crate) struct TarSource {
    pub(crate) source: PathBuf,
    /// The source's name in the archive. If `None`, the source's contents are placed at the top level.
    pub(crate) name: Option<PathBuf>,
    pub(crate) ignore: DockerignoreRules,
    /// Paths that are included regardless of the ignore rules.
    pub(crate) always: Vec<String>,
    /// In-memory files to add, as archive names and contents.
    pub(crate) texts: Vec<(String, Vec<u8>)>,
    /// Additional sources, each with its own ignore rules.
    pub(crate) also: Vec<Self>,
}

/// A handle for reading how many bytes of a tar archive have been written, and the error if writing it failed.
#[derive(Debug, Clone, Default)]
pub(crate) struct TarProgress(Arc<TarProgressState>);

#[derive(Debug, Default)]
struct TarProgressState {
    bytes: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl TarSource {
    /// Starts packing on a dedicated thread. Returns the archive stream and a progress handle.
    pub(crate) fn start_packing(self) -> (TarArchiveStream, TarProgress) {
        let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
        let mut writer = SyncIoBridge::new(writer);
        let packing = TarProgress::default();
        let progress = packing.clone();
        std::thread::spawn(move || {
            let mut buffered = BufWriter::with_capacity(CHUNK_BYTES, &mut writer);
            let written = write_tar_archive(&self, CountingWriter { inner: &mut buffered, progress: &progress });
            let written = written.and_then(|()| buffered.flush());
            drop(buffered);
            match written {
                // The daemon stopped reading, and its response will explain why.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
                Err(error) => progress.record_error(&error),
                Ok(()) => {}
            }
            // Close the pipe only now, so that the reader can see any error at EOF.
            drop(writer);
        });
        (TarArchiveStream { pipe: reader, packing: packing.clone() }, packing)
    }
}

impl TarProgress {
    /// Bytes that were packed so far.
    pub(crate) fn bytes_packed(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    fn record_error(&self, error: &io::Error) {
        *self.0.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.to_string());
    }

    fn error_message(&self) -> Option<String> {
        self.0.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns `outcome`, the result of uploading a tar archive. If both the upload and the packing of the archive
    /// failed, returns the packing error instead, because that is the root cause.
    pub(crate) fn replace_error_if_packing_failed<T>(&self, outcome: CommandResult<T>) -> CommandResult<T> {
        outcome.map_err(|failure| self.error_message().map_or(failure, |text| CommandError::Other(anyhow!(text))))
    }
}

/// The tar archive as an async stream.
pub(crate) struct TarArchiveStream {
    pipe: DuplexStream,
    packing: TarProgress,
}

impl AsyncRead for TarArchiveStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.pipe).poll_read(context, buffer))?;
        let is_end = buffer.filled().len() == before && buffer.remaining() > 0;
        match self.packing.error_message().filter(|_| is_end) {
            Some(failure) => Poll::Ready(Err(io::Error::other(failure))),
            None => Poll::Ready(Ok(())),
        }
    }
}

fn write_tar_archive(pack: &TarSource, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    for pack in std::iter::once(pack).chain(&pack.also) {
        archive = append_files(pack, archive)?;
    }
    archive.finish()
}

fn append_files<W: Write>(pack: &TarSource, archive: tar::Builder<W>) -> io::Result<tar::Builder<W>> {
    let mut walk = DirectoryWalker { archive, pack, links: HashMap::new() };
    for (name, text) in &pack.texts {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(text.len() as u64);
        walk.archive.append_data(&mut header, name, text.as_slice())?;
    }
    match &pack.name {
        Some(name) => walk.append_entry(&pack.source, name, "")?,
        None if pack.source.as_os_str().is_empty() => {}
        None => walk.append_directory_contents(&pack.source, Path::new(""), "")?,
    }
    Ok(walk.archive)
}

struct DirectoryWalker<'a, W: Write> {
    archive: tar::Builder<W>,
    pack: &'a TarSource,
    /// Maps the device and inode of each hard-linked file to its first path in the archive.
    links: HashMap<(u64, u64), PathBuf>,
}

impl<W: Write> DirectoryWalker<'_, W> {
    /// Adds a directory's entries. `relative` is its path within the source, which the ignore rules match against.
    fn append_directory_contents(&mut self, directory: &Path, name: &Path, relative: &str) -> io::Result<()> {
        let listed = std::fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = match listed {
            // The directory was removed during the walk.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            // This excluded directory was only entered to look for `!` exceptions, so skip it if it is unreadable.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && self.is_excluded(relative) => return Ok(()),
            other => other.map_err(|error| self.unreadable_file_error(directory, &error))?,
        };
        entries.sort_by_key(std::fs::DirEntry::file_name);
        for entry in entries {
            let file_name = entry.file_name();
            let below = file_name.to_string_lossy();
            let relative = if relative.is_empty() { below.into_owned() } else { format!("{relative}/{below}") };
            self.append_entry(&entry.path(), &name.join(&file_name), &relative)?;
        }
        Ok(())
    }

    fn is_excluded(&self, relative: &str) -> bool {
        !relative.is_empty()
            && self.pack.ignore.excludes(relative)
            && !self.pack.always.iter().any(|name| name == relative)
    }

    fn append_entry(&mut self, path: &Path, name: &Path, relative: &str) -> io::Result<()> {
        let seen = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound && !relative.is_empty() => return Ok(()),
            other => other.map_err(|error| self.unreadable_file_error(path, &error))?,
        };
        if self.is_excluded(relative) && !(seen.is_dir() && self.should_enter_directory(relative)) {
            return Ok(());
        }
        let kind = seen.file_type();
        // A socket means nothing without the process that listens on it.
        if kind.is_socket() {
            return Ok(());
        }
        let mut header = metadata_to_tar_header(&seen)?;
        if kind.is_symlink() {
            let target = std::fs::read_link(path).map_err(|error| self.unreadable_file_error(path, &error))?;
            return self.archive.append_link(&mut header, name, target);
        }
        if kind.is_dir() {
            self.archive.append_data(&mut header, name.join(""), io::empty())?;
            return self.append_directory_contents(path, name, relative);
        }
        if !kind.is_file() {
            return self.archive.append_data(&mut header, name, io::empty());
        }
        if seen.nlink() > 1 {
            if let Some(first) = self.links.get(&(seen.dev(), seen.ino())) {
                header.set_entry_type(tar::EntryType::Link);
                return self.archive.append_link(&mut header, name, first);
            }
            self.links.insert((seen.dev(), seen.ino()), name.to_owned());
        }
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            other => other.map_err(|error| self.unreadable_file_error(path, &error))?,
        };
        let mut capability = vec![0; XATTR_BYTES_MAX];
        if let Ok(length) = lgetxattr(path, CAPABILITY_XATTR, &mut capability[..]) {
            let key = format!("SCHILY.xattr.{CAPABILITY_XATTR}");
            self.archive.append_pax_extensions([(key.as_str(), &capability[..length])])?;
        }
        header.set_size(seen.len());
        // Truncate a file that grows, and zero-pad one that shrinks, to match the size in the header.
        let data = file.take(seen.len()).chain(io::repeat(0)).take(seen.len());
        self.archive.append_data(&mut header, name, data)
    }

    fn should_enter_directory(&self, relative: &str) -> bool {
        let below = format!("{relative}/");
        self.pack.ignore.may_reinclude_files_under(relative)
            || self.pack.always.iter().any(|name| name.starts_with(&below))
    }

    fn unreadable_file_error(&self, path: &Path, error: &io::Error) -> io::Error {
        let hint = match error.kind() {
            ErrorKind::PermissionDenied if !self.pack.always.is_empty() => {
                ": name it in .dockerignore if the build does not need it"
            }
            _ => "",
        };
        io::Error::new(error.kind(), format!("cannot read {}: {error}{hint}", path.display()))
    }
}

fn metadata_to_tar_header(seen: &Metadata) -> io::Result<tar::Header> {
    let mut header = tar::Header::new_gnu();
    header.set_metadata_in_mode(seen, tar::HeaderMode::Complete);
    header.set_size(0);
    // The tar header's mtime is unsigned.
    header.set_mtime(u64::try_from(seen.mtime()).unwrap_or(0));
    if seen.file_type().is_char_device() || seen.file_type().is_block_device() {
        // A device number is narrower on macOS.
        let device = seen.rdev() as Dev;
        header.set_device_major(major(device))?;
        header.set_device_minor(minor(device))?;
    }
    Ok(header)
}

struct CountingWriter<'a, W> {
    inner: W,
    progress: &'a TarProgress,
}

impl<W: Write> Write for CountingWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.progress.0.bytes.fetch_add(written as u64, Ordering::Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
#[path = "tar_packer_tests.rs"]
mod tests;
