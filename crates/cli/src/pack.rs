//! Packs local files for the daemon: one walk and one archive for `build`, `cp` and plugins.
//!
//! Where a file cannot be read, the stream ends with an error, so that the daemon takes no part for the whole.

use crate::{Failure, Outcome};
use anyhow::anyhow;
use rustix::fs::{FileType, lgetxattr, major, minor};
use skep_model::ignore::Ignore;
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

/// Size of one write of the packing thread.
const PIECE_BYTES: usize = 64 * 1024;
/// Size of the buffer between the packing thread and the connection.
const PIPE_BYTES: usize = 8 * PIECE_BYTES;
/// The extended attribute that is part of a program: what it may do without being root.
const CAPABILITY_XATTR: &str = "security.capability";
/// The kernel's limit for one attribute.
const XATTR_BYTES_MAX: usize = 64 * 1024;

/// A selection of files to send.
#[derive(Debug, Default)]
pub(crate) struct Pack {
    pub(crate) source: PathBuf,
    /// The source's name in the archive; without one, what is in the source stands at the top.
    pub(crate) name: Option<PathBuf>,
    pub(crate) ignore: Ignore,
    /// Names that travel whatever the rules say.
    pub(crate) always: Vec<String>,
    /// Texts that are no files here, by their names in the archive.
    pub(crate) texts: Vec<(String, Vec<u8>)>,
    /// Further sources, each with rules of its own.
    pub(crate) also: Vec<Self>,
}

/// How the work of the thread that packs goes on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Packing(Arc<Progress>);

#[derive(Debug, Default)]
struct Progress {
    bytes: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl Pack {
    /// Starts to pack on a thread of its own; what it writes can be read from the stream.
    pub(crate) fn start(self) -> (Packed, Packing) {
        let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
        let mut writer = SyncIoBridge::new(writer);
        let packing = Packing::default();
        let progress = packing.clone();
        std::thread::spawn(move || {
            let mut buffered = BufWriter::with_capacity(PIECE_BYTES, &mut writer);
            let written = write(&self, Counted { inner: &mut buffered, progress: &progress });
            let written = written.and_then(|()| buffered.flush());
            drop(buffered);
            match written {
                // The daemon stopped reading: it has told why, or will.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
                Err(error) => progress.fail(&error),
                Ok(()) => {}
            }
            // The reader sees the end only now, when it can know how it came.
            drop(writer);
        });
        (Packed { pipe: reader, packing: packing.clone() }, packing)
    }
}

impl Packing {
    /// Bytes that were packed so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    fn fail(&self, error: &io::Error) {
        *self.0.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.to_string());
    }

    fn failure(&self) -> Option<String> {
        self.0.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A request's outcome; when packing failed, that is why, whatever the daemon made of it.
    pub(crate) fn explain<T>(&self, outcome: Outcome<T>) -> Outcome<T> {
        outcome.map_err(|failure| self.failure().map_or(failure, |text| Failure::Other(anyhow!(text))))
    }
}

/// The archive as a stream.
pub(crate) struct Packed {
    pipe: DuplexStream,
    packing: Packing,
}

impl AsyncRead for Packed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.pipe).poll_read(context, buffer))?;
        let is_end = buffer.filled().len() == before && buffer.remaining() > 0;
        match self.packing.failure().filter(|_| is_end) {
            Some(failure) => Poll::Ready(Err(io::Error::other(failure))),
            None => Poll::Ready(Ok(())),
        }
    }
}

fn write(pack: &Pack, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    for pack in std::iter::once(pack).chain(&pack.also) {
        archive = add(pack, archive)?;
    }
    archive.finish()
}

fn add<W: Write>(pack: &Pack, archive: tar::Builder<W>) -> io::Result<tar::Builder<W>> {
    let mut walk = Walk { archive, pack, links: HashMap::new() };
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
        Some(name) => walk.entry(&pack.source, name, "")?,
        None if pack.source.as_os_str().is_empty() => {}
        None => walk.children(&pack.source, Path::new(""), "")?,
    }
    Ok(walk.archive)
}

struct Walk<'a, W: Write> {
    archive: tar::Builder<W>,
    pack: &'a Pack,
    /// Device and inode of files with several names, to the first of them.
    links: HashMap<(u64, u64), PathBuf>,
}

impl<W: Write> Walk<'_, W> {
    /// `relative` is the path below the source, as the rules see it.
    fn children(&mut self, directory: &Path, name: &Path, relative: &str) -> io::Result<()> {
        let listed = std::fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = match listed {
            // It went away while we were walking.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            // Only an exception led here, and nobody can tell whether there is something for it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && self.is_excluded(relative) => return Ok(()),
            other => other.map_err(|error| self.failed(directory, &error))?,
        };
        entries.sort_by_key(std::fs::DirEntry::file_name);
        for entry in entries {
            let file_name = entry.file_name();
            let below = file_name.to_string_lossy();
            let relative = if relative.is_empty() { below.into_owned() } else { format!("{relative}/{below}") };
            self.entry(&entry.path(), &name.join(&file_name), &relative)?;
        }
        Ok(())
    }

    fn is_excluded(&self, relative: &str) -> bool {
        !relative.is_empty()
            && self.pack.ignore.excludes(relative)
            && !self.pack.always.iter().any(|name| name == relative)
    }

    fn entry(&mut self, path: &Path, name: &Path, relative: &str) -> io::Result<()> {
        let seen = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound && !relative.is_empty() => return Ok(()),
            other => other.map_err(|error| self.failed(path, &error))?,
        };
        if self.is_excluded(relative) && !(seen.is_dir() && self.looks_into(relative)) {
            return Ok(());
        }
        let kind = seen.file_type();
        // A socket means nothing without the process that listens on it.
        if kind.is_socket() {
            return Ok(());
        }
        let mut header = header(&seen)?;
        if kind.is_symlink() {
            let target = std::fs::read_link(path).map_err(|error| self.failed(path, &error))?;
            return self.archive.append_link(&mut header, name, target);
        }
        if kind.is_dir() {
            self.archive.append_data(&mut header, name.join(""), io::empty())?;
            return self.children(path, name, relative);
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
            other => other.map_err(|error| self.failed(path, &error))?,
        };
        let mut capability = vec![0; XATTR_BYTES_MAX];
        if let Ok(length) = lgetxattr(path, CAPABILITY_XATTR, &mut capability[..]) {
            let key = format!("SCHILY.xattr.{CAPABILITY_XATTR}");
            self.archive.append_pax_extensions([(key.as_str(), &capability[..length])])?;
        }
        header.set_size(seen.len());
        // A growing file is cut at the size it was announced with, a shrinking one filled up.
        let data = file.take(seen.len()).chain(io::repeat(0)).take(seen.len());
        self.archive.append_data(&mut header, name, data)
    }

    fn looks_into(&self, relative: &str) -> bool {
        let below = format!("{relative}/");
        self.pack.ignore.may_keep_below(relative) || self.pack.always.iter().any(|name| name.starts_with(&below))
    }

    fn failed(&self, path: &Path, error: &io::Error) -> io::Error {
        let hint = match error.kind() {
            ErrorKind::PermissionDenied if !self.pack.always.is_empty() => {
                ": name it in .dockerignore if the build does not need it"
            }
            _ => "",
        };
        io::Error::new(error.kind(), format!("cannot read {}: {error}{hint}", path.display()))
    }
}

fn header(seen: &Metadata) -> io::Result<tar::Header> {
    let mut header = tar::Header::new_gnu();
    header.set_metadata_in_mode(seen, tar::HeaderMode::Complete);
    header.set_size(0);
    // The header's number has no sign.
    header.set_mtime(u64::try_from(seen.mtime()).unwrap_or(0));
    if matches!(FileType::from_raw_mode(seen.mode()), FileType::CharacterDevice | FileType::BlockDevice) {
        let device = seen.rdev();
        header.set_device_major(major(device))?;
        header.set_device_minor(minor(device))?;
    }
    Ok(header)
}

struct Counted<'a, W> {
    inner: W,
    progress: &'a Packing,
}

impl<W: Write> Write for Counted<'_, W> {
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
#[path = "pack_tests.rs"]
mod tests;
