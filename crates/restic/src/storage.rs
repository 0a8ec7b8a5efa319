//! The place that holds a repository's files, and its implementation for a directory.

use bytes::Bytes;
use skep_os::{AtomicFile, Durability};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

/// The most that is read or written at once. Packs have about 16 MiB, and more only for a very large directory.
pub const FILE_BYTES_MAX: u64 = 128 << 20;
/// A restore holds its volume's lock, so it must end even if the directory is on a hung mount.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

/// The files of one repository. Paths are relative to its root, such as `data/3f/3f…`. All methods block, and their
/// errors name the file.
pub trait Storage: Send + Sync + 'static {
    /// Lists the files below `directory`, at any depth. A directory that does not exist is empty.
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>>;
    /// Reads the part of `range` that the file has. The error for a missing file is [`io::ErrorKind::NotFound`].
    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes>;
    /// Writes a file atomically and durably.
    fn write(&self, path: &str, content: Bytes) -> io::Result<()>;
    /// Removes a file, unless it is gone already.
    fn remove(&self, path: &str) -> io::Result<()>;
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StoredFile {
    /// The last component of the file's path.
    pub name: String,
    pub size_bytes: u64,
}

/// A repository in a directory. The first write creates that directory but not its parent, which may be the mount
/// point of a disk that is missing.
pub struct DirectoryStorage {
    root: PathBuf,
}

impl DirectoryStorage {
    #[must_use]
    pub fn new(root: PathBuf) -> Self {
        Self { root }
    }

    fn create_directories_of(&self, path: &str) -> io::Result<()> {
        let mut directories: Vec<&Path> = Path::new(path).ancestors().skip(1).collect();
        directories.reverse();
        for directory in directories.into_iter().map(|directory| self.root.join(directory)) {
            match DirBuilder::new().mode(0o700).create(&directory) {
                Ok(()) => File::open(directory.join(".."))?.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Storage for DirectoryStorage {
    fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        let mut files = Vec::new();
        let mut pending = vec![self.root.join(directory)];
        while let Some(path) = pending.pop() {
            let Some(entries) = unless_missing(fs::read_dir(path)).map_err(naming(directory))? else { continue };
            for entry in entries {
                let entry = entry.map_err(naming(directory))?;
                match unless_missing(entry.metadata()).map_err(naming(directory))? {
                    Some(metadata) if metadata.is_dir() => pending.push(entry.path()),
                    Some(metadata) => files.push(StoredFile {
                        name: entry.file_name().to_string_lossy().into_owned(),
                        size_bytes: metadata.len(),
                    }),
                    None => {}
                }
            }
        }
        Ok(files)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        read_with_timeout(self.root.join(path), range, READ_TIMEOUT).map_err(naming(path))
    }

    fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        self.create_directories_of(path).map_err(naming(path))?;
        let file = self.root.join(path);
        AtomicFile::new(&file).mode(0o600).durability(Durability::Durable).write(&content).map_err(naming(path))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let file = self.root.join(path);
        // Without the sync, a power cut could bring back an index or a snapshot whose data is gone.
        let removed = fs::remove_file(&file).and_then(|()| File::open(file.with_file_name("."))?.sync_all());
        unless_missing(removed).map(drop).map_err(naming(path))
    }
}

/// A read cannot be interrupted, so its thread stays until the kernel returns.
fn read_with_timeout(path: PathBuf, range: Range<u64>, timeout: Duration) -> io::Result<Bytes> {
    let (sender, content) = sync_channel(1);
    std::thread::Builder::new().name("restic".into()).spawn(move || sender.send(read_range(&path, range)))?;
    let reason = || format!("not read within {} s: check its disk or mount", timeout.as_secs());
    content.recv_timeout(timeout).map_err(|_| io::Error::new(io::ErrorKind::TimedOut, reason()))?
}

fn read_range(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    let mut content = Vec::new();
    file.take(range.end - range.start).read_to_end(&mut content)?;
    Ok(content.into())
}

pub(crate) fn unless_missing<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn naming(path: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, Mode, mkfifoat};

    #[test]
    fn a_read_that_hangs_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pack");
        mkfifoat(CWD, &path, Mode::RWXU).unwrap();
        let error = read_with_timeout(path.clone(), 0..1, Duration::from_millis(10)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        // This ends the reading thread.
        File::create(path).unwrap();
    }
}
