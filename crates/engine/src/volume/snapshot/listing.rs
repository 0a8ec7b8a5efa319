//! The names and attributes of a volume's files at one instant, from which a snapshot's directory tree is built.

use super::file_copies::{FileCopies, FileId, Xattrs, file_id, read_xattrs};
use crate::image::dir_walk::{self, WalkEntry, open_dir_no_symlinks};
use crate::image::{ImageError, ImageResult};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use xattr::FileExt;

/// The listing is kept in memory, at about 300 bytes for each entry.
const ENTRIES_MAX: usize = 1_000_000;

/// The entries of a volume, each directory before its content. The first is the volume's own directory.
pub(super) struct Listing(Vec<Entry>);

struct Entry {
    /// Relative to the volume's directory.
    path: PathBuf,
    kind: Kind,
    mode: u32,
    owner: (Uid, Gid),
    modified: Timespec,
}

enum Kind {
    Directory(Xattrs),
    File(FileId),
    Symlink(CString),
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

    /// Creates the directory `target` with the listed entries. Regular files become hard links to their copies.
    pub(super) fn build_tree(&self, target: &Path, copies: &FileCopies) -> io::Result<()> {
        std::fs::create_dir(target)?;
        let root = File::open(target)?;
        for entry in self.0.iter().skip(1) {
            entry.with_parent(&root, |parent, name| entry.create(parent, name, copies))?;
        }
        // Attributes come last: new entries would change a directory's time, and inherit its default ACL.
        self.0
            .iter()
            .try_for_each(|entry| entry.with_parent(&root, |parent, name| entry.apply_attributes(parent, name, copies)))
    }
}

/// Returns `None` for a socket, and for an entry that was removed or replaced while it was read.
fn read_entry(entry: &WalkEntry<'_>, copies: &mut FileCopies) -> io::Result<Option<Entry>> {
    let new = |kind, stat: &Stat| Entry {
        path: entry.path.to_owned(),
        kind,
        mode: stat.st_mode,
        owner: (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid)),
        modified: Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as i64 },
    };
    let kind = match entry.file_type() {
        FileType::RegularFile => return Ok(copies.update(entry)?.map(|stat| new(Kind::File(file_id(&stat)), &stat))),
        FileType::Directory => match open_dir_no_symlinks(entry.parent, Path::new(entry.name)) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            opened => Kind::Directory(read_xattrs(&File::from(opened?))?),
        },
        FileType::Symlink => match rustix::fs::readlinkat(entry.parent, entry.name, Vec::new()) {
            Err(Errno::NOENT | Errno::INVAL) => return Ok(None),
            target => Kind::Symlink(target?),
        },
        FileType::Fifo | FileType::CharacterDevice | FileType::BlockDevice => Kind::Special(entry.stat.st_rdev),
        FileType::Socket | FileType::Unknown => return Ok(None),
    };
    Ok(Some(new(kind, &entry.stat)))
}

impl Entry {
    /// Calls `work` with the entry's directory below `root`, and its name there.
    fn with_parent(&self, root: &File, work: impl FnOnce(BorrowedFd<'_>, &OsStr) -> io::Result<()>) -> io::Result<()> {
        let parent = open_dir_no_symlinks(root.as_fd(), self.path.parent().unwrap_or_else(|| Path::new("")))?;
        work(parent.as_fd(), self.path.file_name().unwrap_or_else(|| OsStr::new(".")))
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display())))
    }

    fn create(&self, parent: BorrowedFd<'_>, name: &OsStr, copies: &FileCopies) -> io::Result<()> {
        let file_type = FileType::from_raw_mode(self.mode);
        Ok(match &self.kind {
            Kind::Directory(_) => rustix::fs::mkdirat(parent, name, Mode::RWXU),
            Kind::File(id) => rustix::fs::linkat(CWD, copies.find(*id)?.0, parent, name, AtFlags::empty()),
            Kind::Symlink(target) => rustix::fs::symlinkat(target, parent, name),
            Kind::Special(device) => rustix::fs::mknodat(parent, name, file_type, Mode::empty(), *device),
        }?)
    }

    fn apply_attributes(&self, parent: BorrowedFd<'_>, name: &OsStr, copies: &FileCopies) -> io::Result<()> {
        // The owner comes first, because changing it clears the setuid bit and file capabilities.
        rustix::fs::chownat(parent, name, Some(self.owner.0), Some(self.owner.1), AtFlags::SYMLINK_NOFOLLOW)?;
        let xattrs = match &self.kind {
            Kind::Directory(xattrs) => xattrs.as_slice(),
            Kind::File(id) => copies.find(*id)?.1,
            Kind::Symlink(_) | Kind::Special(_) => &[],
        };
        if !xattrs.is_empty() {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?);
            xattrs.iter().try_for_each(|(name, value)| file.set_xattr(name, value))?;
        }
        if !matches!(self.kind, Kind::Symlink(_)) {
            rustix::fs::chmodat(parent, name, Mode::from_raw_mode(self.mode), AtFlags::empty())?;
        }
        let times = Timestamps { last_access: self.modified, last_modification: self.modified };
        Ok(rustix::fs::utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
