//! Reads directory trees for the library. The trees are untrusted and may change, so all access goes through
//! descriptors, and no symbolic link is followed.
//!
//! The library skips what it cannot read. Every error is therefore recorded in the [`Connection`], which then refuses
//! the snapshot. Change times, access times and inode numbers are not stored: they differ in every copy of a volume,
//! and would make each directory new in each backup.

use crate::connection::Connection;
use crate::error::RepositoryError;
use crate::file_modes::to_go_mode;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{ReadSource, ReadSourceEntry, RusticResult, jiff};
use rustix::fs::{CWD, Dir, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xattr::FileExt;

const BUFFER_BYTES: usize = 256 << 10;
/// The kernel's limit for a path. A file with a longer one could not be restored.
const PATH_BYTES_MAX: usize = 4095;
/// The years 1 to 9999 in every time zone, which is what restic can read.
const SECONDS_MIN: i64 = -62_135_400_000;
const SECONDS_MAX: i64 = 253_402_000_000;

/// The volumes that one backup reads.
pub trait BackupSource: Send + Sync + 'static {
    /// Returns each volume's directory by its name. The backup holds a volume as `/NAME`.
    fn volumes(&self) -> BTreeMap<String, PathBuf>;
    /// Is called after every read. An error, such as that the volumes may have changed, fails the backup.
    fn confirm_read(&self) -> io::Result<()>;
}

#[derive(Clone)]
pub(crate) struct GuardedSource {
    pub(crate) source: Arc<dyn BackupSource>,
    pub(crate) connection: Arc<Connection>,
}

type Entry = ReadSourceEntry<BufReader<FileContent>>;

/// Visits the volumes depth first and in the order of names, as restic's trees require.
pub(crate) struct Walk {
    guard: GuardedSource,
    volumes: std::collections::btree_map::IntoIter<String, PathBuf>,
    open_directories: Vec<OpenDirectory>,
    /// A number for each file with several names, by its device and inode.
    link_numbers: HashMap<(u64, u64), u64>,
}

struct OpenDirectory {
    directory: File,
    /// The path in the backup.
    path: PathBuf,
    names: std::vec::IntoIter<OsString>,
}

/// Yields exactly the size that is stored for the file. As in a tar, a file that shrinks meanwhile ends with zeros.
pub(crate) struct FileContent {
    file: File,
    path: PathBuf,
    remaining_bytes: u64,
    guard: GuardedSource,
}

impl GuardedSource {
    /// Passes on the outcome of reading `path`, unless the backup must end.
    fn confirm<T>(&self, path: &Path, outcome: io::Result<T>) -> Result<T, RepositoryError> {
        self.connection.ensure_no_failure()?;
        self.source.confirm_read().map_err(|error| self.connection.fail(error))?;
        outcome.map_err(|error| self.connection.fail(RepositoryError::Failed(format!("cannot read {path:?}: {error}"))))
    }
}

impl ReadSource for GuardedSource {
    type Open = BufReader<FileContent>;
    type Iter = Walk;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Walk {
        let volumes = self.source.volumes().into_iter();
        Walk { guard: self.clone(), volumes, open_directories: Vec::new(), link_numbers: HashMap::new() }
    }
}

impl Iterator for Walk {
    type Item = RusticResult<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (path, found) = self.open_next()?;
            let entry = found.and_then(|found| found.map_or(Ok(None), |found| self.read_entry(&path, &found)));
            // The connection has recorded an error, so the walk only has to end.
            if let Some(entry) = self.guard.confirm(&path, entry).ok()? {
                return Some(Ok(entry));
            }
        }
    }
}

impl Walk {
    /// Returns the next path with an `O_PATH` descriptor, or with none if a container has removed the file meanwhile.
    fn open_next(&mut self) -> Option<(PathBuf, io::Result<Option<OwnedFd>>)> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        while let Some(parent) = self.open_directories.last_mut() {
            let Some(name) = parent.names.next() else {
                self.open_directories.pop();
                continue;
            };
            let found = match rustix::fs::openat(&parent.directory, &name, flags | OFlags::NOFOLLOW, Mode::empty()) {
                Err(Errno::NOENT) => Ok(None),
                other => other.map(Some).map_err(io::Error::from),
            };
            return Some((parent.path.join(name), found));
        }
        let (name, directory) = self.volumes.next()?;
        let found = rustix::fs::openat(CWD, &directory, flags | OFlags::DIRECTORY, Mode::empty());
        Some((Path::new("/").join(name), found.map(Some).map_err(io::Error::from)))
    }

    /// Returns `None` for a socket, which means nothing without its process.
    fn read_entry(&mut self, path: &Path, found: &OwnedFd) -> io::Result<Option<Entry>> {
        if path.iter().skip(2).map(|name| name.len() + 1).sum::<usize>() > PATH_BYTES_MAX {
            return Err(Errno::NAMETOOLONG.into());
        }
        let stat = rustix::fs::fstat(found)?;
        let mut metadata = self.metadata_of(&stat)?;
        let mut open = None;
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                let directory = reopen(found)?;
                read_xattrs(&directory, &mut metadata)?;
                let names = sorted_names(&directory)?.into_iter();
                self.open_directories.push(OpenDirectory { directory, path: path.to_owned(), names });
                NodeType::Dir
            }
            FileType::RegularFile => {
                let file = reopen(found)?;
                read_xattrs(&file, &mut metadata)?;
                metadata.size = u64::try_from(stat.st_size).map_err(io::Error::other)?;
                let capacity = usize::try_from(metadata.size).map_or(BUFFER_BYTES, |size| size.min(BUFFER_BYTES));
                let guard = self.guard.clone();
                let content = FileContent { file, path: path.to_owned(), remaining_bytes: metadata.size, guard };
                open = Some(BufReader::with_capacity(capacity, content));
                NodeType::File
            }
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(found, "", Vec::new())?;
                NodeType::from_link(Path::new(OsStr::from_bytes(target.as_bytes())))
            }
            FileType::BlockDevice => NodeType::Dev { device: stat.st_rdev },
            FileType::CharacterDevice => NodeType::Chardev { device: stat.st_rdev },
            FileType::Fifo => NodeType::Fifo,
            FileType::Socket | FileType::Unknown => return Ok(None),
        };
        let node = Node::new_node(path.file_name().unwrap_or_default(), kind, metadata);
        Ok(Some(Entry { path: path.to_owned(), node, open }))
    }

    fn metadata_of(&mut self, stat: &Stat) -> io::Result<Metadata> {
        let nanoseconds = i32::try_from(stat.st_mtime_nsec).map_err(io::Error::other)?;
        let modified = jiff::Timestamp::new(stat.st_mtime.clamp(SECONDS_MIN, SECONDS_MAX), nanoseconds);
        let modified = Some(modified.map_err(io::Error::other)?);
        let mut metadata = Metadata {
            mode: Some(to_go_mode(stat.st_mode)),
            mtime: modified,
            atime: modified,
            ctime: modified,
            uid: Some(stat.st_uid),
            gid: Some(stat.st_gid),
            ..Metadata::default()
        };
        if stat.st_nlink > 1 && !FileType::from_raw_mode(stat.st_mode).is_dir() {
            let next = self.link_numbers.len() as u64 + 1;
            metadata.inode = *self.link_numbers.entry((stat.st_dev, stat.st_ino)).or_insert(next);
            // The field has 32 bits on arm64.
            metadata.links = u128::from(stat.st_nlink).try_into().map_err(io::Error::other)?;
        }
        Ok(metadata)
    }
}

/// Opens for reading what an `O_PATH` descriptor refers to, whatever has its name by now.
fn reopen(found: &OwnedFd) -> io::Result<File> {
    // Without `NONBLOCK`, a container's lease on the file would block the backup.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(format!("/proc/self/fd/{}", found.as_raw_fd()), flags, Mode::empty())?.into())
}

fn read_xattrs(file: &File, metadata: &mut Metadata) -> io::Result<()> {
    let mut names: Vec<OsString> = match file.list_xattr() {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(()),
        names => names?.collect(),
    };
    names.sort_unstable();
    // The format has no way to store a name that is not UTF-8.
    for name in names.iter().filter_map(|name| name.to_str()) {
        if let Some(value) = file.get_xattr(name)? {
            // The library does not export the type of an attribute.
            let attribute = serde_json::json!({"name": name, "value": BASE64_STANDARD.encode(value)});
            metadata.extended_attributes.push(serde_json::from_value(attribute)?);
        }
    }
    Ok(())
}

fn sorted_names(directory: &File) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory.as_fd())? {
        names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
    }
    names.retain(|name| name != "." && name != "..");
    names.sort_unstable();
    Ok(names)
}

impl Read for FileContent {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = usize::try_from(self.remaining_bytes).map_or(buffer.len(), |rest| rest.min(buffer.len()));
        if wanted == 0 {
            return Ok(0);
        }
        let buffer = &mut buffer[..wanted];
        let read = match self.file.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
            Ok(0) => {
                buffer.fill(0);
                Ok(wanted)
            }
            other => other,
        };
        let count = self.guard.confirm(&self.path, read).map_err(io::Error::other)?;
        self.remaining_bytes -= count as u64;
        Ok(count)
    }
}
