//! The copies of a snapshot's regular files, and the detection of changes to the originals.
//!
//! Copies are found by the original's inode, so a renamed file keeps its copy, and hard links share one.

use super::file_content::ContentCopier;
use crate::image::dir_walk::WalkEntry;
use crate::sys::detached_mounts::reopen_if_regular_file;
use crate::volume::change_times;
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, Stat};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use xattr::FileExt;

/// A device and an inode number.
pub(super) type FileId = (u64, u64);

/// Extended attributes, as names and values.
pub(super) type Xattrs = Vec<(OsString, Vec<u8>)>;

pub(super) struct FileCopies {
    directory: PathBuf,
    copies: HashMap<FileId, FileCopy>,
    /// By device, the time in seconds before which a change time proves that the file has no dirty pages.
    flushed_before_s: HashMap<u64, i64>,
    has_reflinks: bool,
    copier: ContentCopier,
    next_number: u64,
}

struct FileCopy {
    /// The copy's file name.
    number: u64,
    is_clone: bool,
    /// The original's change time when it was copied, if every later write is certain to alter that.
    change_time: Option<(i64, u64)>,
    xattrs: Xattrs,
}

impl FileCopies {
    pub(super) fn create(directory: &Path, cancelled: CancellationToken) -> io::Result<Self> {
        fs::create_dir(directory)?;
        let probe = tempfile::tempfile_in(directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            copies: HashMap::new(),
            flushed_before_s: HashMap::new(),
            has_reflinks: rustix::fs::ioctl_ficlone(tempfile::tempfile_in(directory)?, probe).is_ok(),
            copier: ContentCopier::new(cancelled),
            next_number: 0,
        })
    }

    pub(super) fn has_reflinks(&self) -> bool {
        self.has_reflinks
    }

    pub(super) fn report_progress_to(&mut self, progress: Option<watch::Sender<()>>) {
        self.copier.progress = progress;
    }

    /// Call this before a volume's files are first copied. Otherwise all of them count as changed afterwards.
    pub(super) fn flush_pending_writes(&mut self, volume: &OwnedFd) -> io::Result<()> {
        let device = rustix::fs::fstat(volume)?.st_dev;
        if !self.flushed_before_s.contains_key(&device)
            && let Some(before_s) = change_times::flush_and_get_trusted_time(volume)?
        {
            self.flushed_before_s.insert(device, before_s);
        }
        Ok(())
    }

    /// Copies a regular file unless its copy is up to date. Returns the file's status, or `None` if it has disappeared.
    pub(super) fn update(&mut self, entry: &WalkEntry<'_>) -> io::Result<Option<Stat>> {
        self.copier.report_progress()?;
        let known = self.copies.get(&file_id(&entry.stat));
        if known.is_some_and(|copy| copy.change_time == Some(change_time(&entry.stat))) {
            return Ok(Some(entry.stat));
        }
        let Some(original) = open_regular_file(entry)? else { return Ok(None) };
        let stat = rustix::fs::fstat(&original)?;
        let (number, is_clone) = self.copy_content(&original, &stat)?;
        let is_clean = self.flushed_before_s.get(&stat.st_dev).is_some_and(|before_s| stat.st_ctime < *before_s);
        let change_time = is_clean.then(|| change_time(&stat));
        self.copies.insert(file_id(&stat), FileCopy { number, is_clone, change_time, xattrs: read_xattrs(&original)? });
        Ok(Some(stat))
    }

    /// Returns the number of the copy, and whether it is a clone.
    fn copy_content(&mut self, original: &File, stat: &Stat) -> io::Result<(u64, bool)> {
        // An outdated clone is left for later, because releasing its extents takes as long as making a new one.
        let reused = self.copies.get(&file_id(stat)).filter(|copy| !copy.is_clone).map(|copy| copy.number);
        let number = reused.unwrap_or_else(|| {
            self.next_number += 1;
            self.next_number
        });
        let copy = File::options().read(true).write(true).create(true).truncate(false).open(self.path(number))?;
        if self.has_reflinks && reused.is_none() {
            match rustix::fs::ioctl_ficlone(&copy, original) {
                Ok(()) => return Ok((number, true)),
                // The file is on another file system, or btrfs does not copy it on write.
                Err(Errno::XDEV | Errno::INVAL | Errno::NOTSUP) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        self.copier.update(original, &copy, u64::try_from(stat.st_size).unwrap_or(0))?;
        Ok((number, false))
    }

    /// Returns the path of a file's copy, and the extended attributes of the original.
    pub(super) fn find(&self, id: FileId) -> io::Result<(PathBuf, &Xattrs)> {
        let copy = self.copies.get(&id).ok_or(io::ErrorKind::NotFound)?;
        Ok((self.path(copy.number), &copy.xattrs))
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(number.to_string())
    }
}

pub(super) fn file_id(stat: &Stat) -> FileId {
    (stat.st_dev, stat.st_ino)
}

pub(super) fn read_xattrs(file: &File) -> io::Result<Xattrs> {
    let names = match file.list_xattr() {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(Vec::new()),
        names => names?,
    };
    let with_value = |name: OsString| Ok(file.get_xattr(&name)?.map(|value| (name, value)));
    names.map(with_value).filter_map(io::Result::transpose).collect()
}

fn change_time(stat: &Stat) -> (i64, u64) {
    (stat.st_ctime, stat.st_ctime_nsec)
}

/// Returns `None` if the file was removed, or replaced by one of another type.
fn open_regular_file(entry: &WalkEntry<'_>) -> io::Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(entry.parent, entry.name, flags, Mode::empty()) {
        Ok(found) => Ok(reopen_if_regular_file(&found)?.map(File::from)),
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}
