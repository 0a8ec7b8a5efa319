//! Reads and writes a directory that containers can change at any moment. No symlink is followed.

use super::archive::{Content, Entry};
use super::{Owner, access_lists};
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use skep_fs::detached_mounts::proc_fd_path;
use skep_fs::openat2_retry::openat2;
use skep_model::project_paths::FILES_BYTES_MAX;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A file has this name until it is complete.
const UNFINISHED: &str = ".skep-unfinished";
/// The fingerprint of what no release can have written, such as a socket or a very large file.
const FOREIGN: &str = "foreign";
pub(super) const NEW_DIRECTORIES_MAX: usize = 100;
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
const LOCK_ATTEMPTS_MAX: u32 = 3000;

pub(super) struct Tree {
    root: OwnedFd,
    _lock: File,
}

/// Returns a text that is equal for equal content.
pub(super) fn fingerprint(content: &Content) -> String {
    match content {
        Content::Directory => "directory".into(),
        Content::File(bytes) => hex::encode(Sha256::digest(bytes)),
        Content::Symlink(target) => format!("link {}", target.display()),
    }
}

impl Tree {
    /// Opens `root` once no other start works on it. The lock is on its parent, which no container can lock.
    pub(super) fn lock(root: &Path) -> io::Result<Self> {
        let lock = File::open(root.parent().unwrap_or(root))?;
        for _ in 0..LOCK_ATTEMPTS_MAX {
            match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Self { root: File::open(root)?.into(), _lock: lock }),
                Err(Errno::WOULDBLOCK) => std::thread::sleep(LOCK_INTERVAL),
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(io::Error::new(ErrorKind::TimedOut, "another process has locked the directory"))
    }

    /// Returns the directories in `path`, or `None` if it is no directory, or has anything else.
    pub(super) fn list_if_without_files(&self, path: &Path) -> io::Result<Option<Vec<PathBuf>>> {
        let directory = match self.open_with(path, OFlags::PATH | OFlags::DIRECTORY) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            opened => opened?,
        };
        let mut directories = Vec::new();
        for entry in fs::read_dir(proc_fd_path(&directory))? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() || directories.len() == NEW_DIRECTORIES_MAX {
                return Ok(None);
            }
            directories.push(path.join(entry.file_name()));
        }
        Ok(Some(directories))
    }

    /// Returns the owner and the mode, or `None` if nothing is at `path`.
    pub(super) fn attributes_at(&self, path: &Path) -> io::Result<Option<(Owner, u32)>> {
        let metadata = match self.open(path) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            found => File::from(found?).metadata()?,
        };
        Ok(Some((Owner { uid: metadata.uid(), gid: metadata.gid() }, metadata.mode() & 0o3777)))
    }

    pub(super) fn create_directories(&self, path: &Path, owner: Owner) -> io::Result<()> {
        let mut prefix = PathBuf::new();
        for part in path.components() {
            prefix.push(part);
            if self.is_missing(&prefix) {
                self.create(&prefix, &Entry::new(Content::Directory, 0o755, owner))?;
            }
        }
        Ok(())
    }

    pub(super) fn is_missing(&self, path: &Path) -> bool {
        matches!(self.open(path), Err(Errno::NOENT))
    }

    /// Returns the fingerprint of what is at `path`, or `None` if nothing is.
    pub(super) fn fingerprint_at(&self, path: &Path) -> io::Result<Option<String>> {
        let found = match self.open(path) {
            Err(Errno::NOENT) => return Ok(None),
            Err(Errno::NOTDIR | Errno::LOOP) => return Ok(Some(FOREIGN.into())),
            other => File::from(other?),
        };
        let metadata = found.metadata()?;
        let content = if metadata.is_dir() {
            Content::Directory
        } else if metadata.is_symlink() {
            Content::Symlink(rustix::fs::readlinkat(&found, "", Vec::new())?.to_string_lossy().into_owned().into())
        } else if metadata.is_file() && metadata.len() <= FILES_BYTES_MAX {
            Content::File(self.read(path)?)
        } else {
            return Ok(Some(FOREIGN.into()));
        };
        Ok(Some(fingerprint(&content)))
    }

    pub(super) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let found = self.open_regular_file(path)?;
        let mut bytes = Vec::new();
        File::open(proc_fd_path(&found))?.take(FILES_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Creates `entry`. A file atomically replaces the one at `path`.
    pub(super) fn create(&self, path: &Path, entry: &Entry) -> io::Result<()> {
        let (parent, name) = self.open_parent(path)?;
        match &entry.content {
            Content::Symlink(target) => Ok(rustix::fs::symlinkat(target, &parent, name)?),
            Content::Directory => {
                rustix::fs::mkdirat(&parent, name, Mode::RWXU)?;
                self.set_attributes(path, entry.owner, entry.mode)
            }
            Content::File(bytes) => {
                let unfinished = path.with_file_name(UNFINISHED);
                self.remove(&unfinished)?;
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let mut file = File::from(rustix::fs::openat(&parent, UNFINISHED, flags, Mode::RUSR)?);
                if let Err(error) = file.write_all(bytes) {
                    // On a full disk, the rollback needs that space.
                    return self.remove(&unfinished).and(Err(error));
                }
                self.set_attributes(&unfinished, entry.owner, entry.mode)?;
                file.sync_all()?;
                Ok(rustix::fs::renameat(&parent, UNFINISHED, &parent, name)?)
            }
        }
    }

    /// Replaces the content of a file without changing its inode.
    pub(super) fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let found = self.open_regular_file(path)?;
        let file = File::options().write(true).open(proc_fd_path(&found))?;
        // The file grows first, so that it stays as it was if the disk is full.
        let old_length = file.metadata()?.len();
        let (start, growth) = bytes.split_at(bytes.len().min(usize::try_from(old_length).unwrap_or(usize::MAX)));
        if let Err(error) = file.write_all_at(growth, old_length) {
            return file.set_len(old_length).and(Err(error));
        }
        file.write_all_at(start, 0)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()
    }

    pub(super) fn set_attributes(&self, path: &Path, owner: Owner, mode: u32) -> io::Result<()> {
        let found = File::from(self.open(path)?);
        if found.metadata()?.is_symlink() {
            return Ok(());
        }
        let found = OwnedFd::from(found);
        chown(proc_fd_path(&found), Some(owner.uid), Some(owner.gid))?;
        fs::set_permissions(proc_fd_path(&found), Permissions::from_mode(mode))
    }

    /// Lets `uid` write to `path`, if everyone may read it. An ACL shows in the group's bits, and programs refuse their
    /// private files with those.
    pub(super) fn admit_writer(&self, path: &Path, uid: u32) -> io::Result<()> {
        let found = match self.open(path) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(()),
            found => File::from(found?),
        };
        let metadata = found.metadata()?;
        if [0, metadata.uid()].contains(&uid) || metadata.is_symlink() || metadata.mode() & 0o006 != 0o004 {
            return Ok(());
        }
        let found = OwnedFd::from(found);
        access_lists::add_user(proc_fd_path(&found).as_ref(), metadata.mode(), uid)
    }

    /// Returns whether `path` is gone. A directory with content stays.
    pub(super) fn remove(&self, path: &Path) -> io::Result<bool> {
        let (parent, name) = self.open_parent(path)?;
        let removed = match rustix::fs::unlinkat(&parent, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => rustix::fs::unlinkat(&parent, name, AtFlags::REMOVEDIR),
            other => other,
        };
        match removed {
            Ok(()) | Err(Errno::NOENT) => Ok(true),
            Err(Errno::NOTEMPTY | Errno::BUSY) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Makes the entries of the directory `path` durable, if it still exists.
    pub(super) fn sync_directory(&self, path: &Path) -> io::Result<()> {
        match self.open_with(path, OFlags::DIRECTORY) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(()),
            directory => Ok(rustix::fs::fsync(directory?)?),
        }
    }

    fn open_regular_file(&self, path: &Path) -> io::Result<OwnedFd> {
        let found = File::from(self.open(path)?);
        match found.metadata()?.is_file() {
            true => Ok(found.into()),
            false => Err(io::Error::other(format!("{} is not a regular file", path.display()))),
        }
    }

    fn open_parent<'a>(&self, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        Ok((self.open_with(parent, OFlags::PATH | OFlags::DIRECTORY)?, name))
    }

    fn open(&self, path: &Path) -> Result<OwnedFd, Errno> {
        self.open_with(path, OFlags::PATH | OFlags::NOFOLLOW)
    }

    fn open_with(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        openat2(&self.root, Path::new(".").join(path), flags | OFlags::CLOEXEC, resolve)
    }
}
