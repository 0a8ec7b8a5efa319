//! The names and attributes of a volume's files at one instant, from which a directory tree is built.

use super::file_copies::{FileCopies, Xattrs, read_xattrs};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use skep_image::dir_walk::{self, WalkEntry, open_dir_no_symlinks};
use skep_image::{ImageError, ImageResult};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use xattr::FileExt;

/// The listing is kept in memory, at about 400 bytes for each entry.
pub(crate) const ENTRIES_MAX: usize = 1_000_000;

/// The entries of a volume, each directory before its content. The first is the volume's own directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing(pub(crate) Vec<Entry>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Entry {
    /// Relative to the volume's directory.
    pub(crate) path: Vec<u8>,
    pub(crate) kind: Kind,
    mode: u32,
    uid: u32,
    gid: u32,
    /// Seconds and nanoseconds.
    modified: (i64, i64),
    #[serde(skip_serializing_if = "Vec::is_empty")]
    xattrs: Xattrs,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    #[default]
    Directory,
    /// A regular file, with the key of its content. Hard links have the same key.
    File(u64),
    Symlink(Vec<u8>),
    /// A pipe, or a device with this number.
    Special(u64),
}

impl Listing {
    /// Lists a volume, and brings the copies of its regular files up to date.
    pub(super) fn read(volume: &Path, copies: &mut FileCopies) -> ImageResult<Self> {
        let root = dir_walk::open_root_dir(volume)?;
        let stat =
            rustix::fs::fstat(&root).map_err(|errno| ImageError::wrap_file_error("reading", volume)(errno.into()))?;
        let mut entries = Vec::new();
        let mut add = |entry: &WalkEntry<'_>| {
            if entries.len() == ENTRIES_MAX {
                return Err(ImageError::Limit(format!("a volume has more than {ENTRIES_MAX} files")));
            }
            entries.extend(read_entry(entry, copies).map_err(ImageError::wrap_file_error("copying", entry.path))?);
            Ok(())
        };
        add(&WalkEntry { path: Path::new(""), parent: root.as_fd(), name: OsStr::new("."), stat })?;
        dir_walk::walk_tree(root.as_fd(), |_, _| Ok(true), add)?;
        Ok(Self(entries))
    }

    /// Creates the directory `target` with the listed entries. Each regular file becomes a hard link to the path that
    /// `content` returns for its key. Nothing outside `target` is created, whatever the listing says.
    pub(crate) fn build_tree(&self, target: &Path, content: impl Fn(u64) -> io::Result<PathBuf>) -> io::Result<()> {
        if !self.0.first().is_some_and(|root| root.path.is_empty() && root.kind == Kind::Directory) {
            return Err(io::Error::other("the listing does not begin with the volume's directory"));
        }
        std::fs::create_dir(target)?;
        let root = File::open(target)?;
        for entry in self.0.iter().skip(1) {
            entry.with_parent(&root, |parent, name| entry.create(parent, name, &content))?;
        }
        // Attributes come last: new entries would change a directory's time, and inherit its default ACL.
        self.0
            .iter()
            .try_for_each(|entry| entry.with_parent(&root, |parent, name| entry.apply_attributes(parent, name)))
    }
}

/// Returns `None` for a socket, and for an entry that was removed or replaced while it was read.
fn read_entry(entry: &WalkEntry<'_>, copies: &mut FileCopies) -> io::Result<Option<Entry>> {
    let new = |kind, stat: &Stat, xattrs| Entry {
        path: entry.path.as_os_str().as_bytes().to_vec(),
        kind,
        mode: stat.st_mode,
        uid: stat.st_uid,
        gid: stat.st_gid,
        modified: (stat.st_mtime, stat.st_mtime_nsec as i64),
        xattrs,
    };
    let (kind, xattrs) = match entry.file_type() {
        FileType::RegularFile => {
            return Ok(copies.update(entry)?.map(|file| new(Kind::File(file.key), &file.stat, file.xattrs)));
        }
        FileType::Directory => match open_dir_no_symlinks(entry.parent, Path::new(entry.name)) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            opened => (Kind::Directory, read_xattrs(&File::from(opened?))?),
        },
        FileType::Symlink => match rustix::fs::readlinkat(entry.parent, entry.name, Vec::new()) {
            Err(Errno::NOENT | Errno::INVAL) => return Ok(None),
            target => (Kind::Symlink(target?.into_bytes()), Xattrs::new()),
        },
        FileType::Fifo | FileType::CharacterDevice | FileType::BlockDevice => {
            (Kind::Special(entry.stat.st_rdev), Xattrs::new())
        }
        FileType::Socket | FileType::Unknown => return Ok(None),
    };
    Ok(Some(new(kind, &entry.stat, xattrs)))
}

impl Entry {
    /// Calls `work` with the entry's directory below `root`, and its name there.
    fn with_parent(&self, root: &File, work: impl FnOnce(BorrowedFd<'_>, &OsStr) -> io::Result<()>) -> io::Result<()> {
        let path = Path::new(OsStr::from_bytes(&self.path));
        let parent = open_dir_no_symlinks(root.as_fd(), path.parent().unwrap_or_else(|| Path::new("")))?;
        work(parent.as_fd(), path.file_name().unwrap_or_else(|| OsStr::new(".")))
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn create(
        &self,
        parent: BorrowedFd<'_>,
        name: &OsStr,
        content: impl Fn(u64) -> io::Result<PathBuf>,
    ) -> io::Result<()> {
        let file_type = FileType::from_raw_mode(self.mode);
        Ok(match &self.kind {
            Kind::Directory => rustix::fs::mkdirat(parent, name, Mode::RWXU),
            Kind::File(key) => rustix::fs::linkat(CWD, content(*key)?, parent, name, AtFlags::empty()),
            Kind::Symlink(target) => rustix::fs::symlinkat(OsStr::from_bytes(target), parent, name),
            Kind::Special(device) => rustix::fs::mknodat(parent, name, file_type, Mode::empty(), *device),
        }?)
    }

    fn apply_attributes(&self, parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
        // The owner comes first, because changing it clears the setuid bit and file capabilities.
        let owner = Some(Uid::from_raw_unchecked(self.uid));
        let group = Some(Gid::from_raw_unchecked(self.gid));
        rustix::fs::chownat(parent, name, owner, group, AtFlags::SYMLINK_NOFOLLOW)?;
        if !self.xattrs.is_empty() && matches!(self.kind, Kind::Directory | Kind::File(_)) {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?);
            self.xattrs.iter().try_for_each(|(name, value)| file.set_xattr(OsStr::from_bytes(name), value))?;
        }
        if !matches!(self.kind, Kind::Symlink(_)) {
            rustix::fs::chmodat(parent, name, Mode::from_raw_mode(self.mode), AtFlags::empty())?;
        }
        let modified = Timespec { tv_sec: self.modified.0, tv_nsec: self.modified.1 };
        let times = Timestamps { last_access: modified, last_modification: modified };
        Ok(rustix::fs::utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
