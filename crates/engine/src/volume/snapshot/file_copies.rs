//! The copies of a snapshot's regular files, and the detection of changes to the originals.
//!
//! Copies are found by the original's inode, so a renamed file keeps its copy, and hard links share one.

use super::changed_blocks::RemoteFile;
use super::clone_changes;
use super::file_content::ContentCopier;
use crate::volume::change_times;
use rustix::fs::{Mode, OFlags, Stat};
use rustix::io::Errno;
use skep_fs::detached_mounts::reopen_if_regular_file;
use skep_image::dir_walk::WalkEntry;
use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use xattr::FileExt;

/// A smaller file has so few extents that cloning it whole is quicker than finding its changes.
const UPDATED_IN_PLACE_BYTES_MIN: u64 = 256 << 10;

/// A device and an inode number.
type FileId = (u64, u64);

/// Extended attributes, as names and values.
pub(super) type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// One walk over the volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// The containers run, and a capture follows. Files that the capture must clone whole anyway are left to it.
    Prepare,
    /// The containers run, and no capture follows.
    CopyAll,
    /// The containers are paused or stopped, so this pass records all files as they are at one moment.
    Capture,
}

pub(crate) struct FileCopies {
    directory: PathBuf,
    keys: HashMap<FileId, u64>,
    copies: BTreeMap<u64, FileCopy>,
    pass: Pass,
    pass_number: u64,
    /// Whether this pass has met a file that may have changed.
    has_changes: bool,
    /// By device, the time in seconds before which a change time proves that the file has no dirty pages; `None` where
    /// it never does.
    flushed_before_s: HashMap<u64, Option<i64>>,
    /// Outdated clones are removed after the pause, because releasing their extents takes as long as making new ones.
    outdated: Vec<u64>,
    has_reflinks: bool,
    is_xfs: bool,
    copier: ContentCopier,
    next_number: u64,
}

#[derive(Default)]
pub(crate) struct FileCopy {
    /// The copy's file name; 0 until the file has been copied.
    number: u64,
    is_clone: bool,
    /// The clone that `remote` was last compared with, if it has been replaced since.
    compared_clone: Option<u64>,
    /// The original's change time when it was copied, if every later write is certain to alter that.
    change_time: Option<(i64, u64)>,
    xattrs: Xattrs,
    last_pass: u64,
    /// The copy's size.
    pub(crate) size: u64,
    /// Set if another node has a version of the file.
    pub(crate) remote: Option<RemoteFile>,
}

/// A regular file as a pass has found it.
pub(super) struct FoundFile {
    /// Identifies the file's copy.
    pub(super) key: u64,
    pub(super) stat: Stat,
    pub(super) xattrs: Xattrs,
}

impl FileCopies {
    pub(super) fn create(directory: &Path, cancelled: CancellationToken) -> io::Result<Self> {
        fs::create_dir(directory)?;
        let probe = tempfile::tempfile_in(directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            keys: HashMap::new(),
            copies: BTreeMap::new(),
            pass: Pass::Prepare,
            pass_number: 0,
            has_changes: false,
            flushed_before_s: HashMap::new(),
            outdated: Vec::new(),
            is_xfs: clone_changes::is_on_xfs(&probe)?,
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

    pub(super) fn begin_pass(&mut self, pass: Pass) {
        self.pass = pass;
        self.pass_number += 1;
        self.has_changes = false;
        if pass != Pass::Capture {
            self.flushed_before_s.clear();
        }
    }

    /// Whether the last pass has met a file that may have changed since it was copied.
    pub(super) fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Copies a regular file unless its copy is up to date. Returns `None` if the file has disappeared.
    pub(super) fn update(&mut self, entry: &WalkEntry<'_>) -> io::Result<Option<FoundFile>> {
        self.copier.report_progress()?;
        if let Some(key) = self.keys.get(&file_id(&entry.stat)).copied()
            && let Some(copy) = self.copies.get_mut(&key)
            && copy.change_time == Some(change_time(&entry.stat))
        {
            copy.last_pass = self.pass_number;
            return Ok(Some(FoundFile { key, stat: entry.stat, xattrs: copy.xattrs.clone() }));
        }
        self.has_changes = true;
        let Some(original) = open_regular_file(entry)? else { return Ok(None) };
        let trusted_before_s = self.flush_once(&original, entry.stat.st_dev)?;
        let stat = rustix::fs::fstat(&original)?;
        let is_clean = trusted_before_s.is_some_and(|before_s| stat.st_ctime < before_s);
        let key = *self.keys.entry(file_id(&stat)).or_insert_with(|| {
            self.next_number += 1;
            self.next_number
        });
        let mut copy = self.copies.remove(&key).unwrap_or_default();
        let size = u64::try_from(stat.st_size).unwrap_or(0);
        // A clean file is cloned whole, because that waits for the writes in progress, and it is not read again.
        let is_updated_in_place = self.is_xfs && !is_clean && size >= UPDATED_IN_PLACE_BYTES_MIN;
        let is_left_to_capture = self.has_reflinks && self.pass == Pass::Prepare && !is_clean && !is_updated_in_place;
        let is_done = is_updated_in_place && copy.is_clone && self.update_clone(&original, size, &mut copy)?;
        if !is_done && !is_left_to_capture {
            self.copy_content(&original, size, &mut copy)?;
        }
        copy.change_time = is_clean.then(|| change_time(&stat));
        copy.xattrs = read_xattrs(&original)?;
        copy.last_pass = self.pass_number;
        let xattrs = copy.xattrs.clone();
        self.copies.insert(key, copy);
        Ok(Some(FoundFile { key, stat, xattrs }))
    }

    /// Flushes a file system when a pass meets its first changed file, and returns the time before which its change
    /// times can be trusted. A capture does not flush, to keep the pause short.
    fn flush_once(&mut self, file: &File, device: u64) -> io::Result<Option<i64>> {
        if self.pass != Pass::Capture && !self.flushed_before_s.contains_key(&device) {
            self.flushed_before_s.insert(device, change_times::flush_and_get_trusted_time(file)?);
        }
        Ok(self.flushed_before_s.get(&device).copied().flatten())
    }

    /// Returns `false` if the file must be cloned whole.
    fn update_clone(&mut self, original: &File, size: u64, copy: &mut FileCopy) -> io::Result<bool> {
        let clone = File::options().read(true).write(true).open(self.path(copy.number))?;
        let is_complete = clone_changes::update_clone(original, &clone, size, |range| {
            copy.remote.iter_mut().for_each(|remote| remote.changed.mark(range.clone()));
            self.copier.report_progress()
        })?;
        copy.set_size(size);
        Ok(is_complete || self.pass != Pass::Capture)
    }

    fn copy_content(&mut self, original: &File, size: u64, copy: &mut FileCopy) -> io::Result<()> {
        let is_new = copy.number == 0 || copy.is_clone;
        if copy.is_clone {
            self.outdated.push(copy.number);
            copy.compared_clone.get_or_insert(copy.number);
        }
        if is_new {
            self.next_number += 1;
            copy.number = self.next_number;
        }
        let file = File::options().read(true).write(true).create(true).truncate(false).open(self.path(copy.number))?;
        copy.is_clone = is_new && self.has_reflinks && try_clone(&file, original)?;
        if !copy.is_clone {
            self.copier.update(original, &file, size, copy.remote.as_mut().map(|remote| &mut remote.changed))?;
        }
        copy.set_size(file.metadata()?.len());
        Ok(())
    }

    /// Does the work that can wait until after the pause: finds the changes between clones, and removes the copies that
    /// are outdated or that the last pass has not met.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        let unmet = self.copies.extract_if(.., |_, copy| copy.last_pass != self.pass_number);
        self.outdated.extend(unmet.map(|(_, copy)| copy.number).filter(|number| *number != 0));
        self.keys.retain(|_, key| self.copies.contains_key(key));
        for copy in self.copies.values_mut() {
            if let (Some(old), Some(remote)) = (copy.compared_clone.take(), &mut copy.remote) {
                self.copier.report_progress()?;
                let open = |number: u64| File::open(self.directory.join(number.to_string()));
                clone_changes::mark_changes(&open(old)?, &open(copy.number)?, &mut remote.changed)?;
            }
        }
        std::mem::take(&mut self.outdated).into_iter().try_for_each(|number| fs::remove_file(self.path(number)))
    }

    pub(crate) fn keys(&self) -> Vec<u64> {
        self.copies.keys().copied().collect()
    }

    /// Returns the path of the copy with this key.
    pub(crate) fn copy_path(&self, key: u64) -> io::Result<PathBuf> {
        Ok(self.path(self.copies.get(&key).ok_or(io::ErrorKind::NotFound)?.number))
    }

    pub(crate) fn copy_mut(&mut self, key: u64) -> io::Result<&mut FileCopy> {
        Ok(self.copies.get_mut(&key).ok_or(io::ErrorKind::NotFound)?)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(number.to_string())
    }
}

impl FileCopy {
    fn set_size(&mut self, size: u64) {
        self.size = size;
        let Some(remote) = &mut self.remote else { return };
        remote.shrunk_to = remote.shrunk_to.min(size);
        // Clones are compared with the one from before the file shrank, which hides content that has returned.
        if self.is_clone && remote.shrunk_to < remote.size {
            remote.changed.mark(remote.shrunk_to..size.min(remote.size));
        }
    }
}

/// Returns `false` if the file is on another file system, or if btrfs does not copy it on write.
fn try_clone(copy: &File, original: &File) -> io::Result<bool> {
    match rustix::fs::ioctl_ficlone(copy, original) {
        Ok(()) => Ok(true),
        Err(Errno::XDEV | Errno::INVAL | Errno::NOTSUP) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn file_id(stat: &Stat) -> FileId {
    (stat.st_dev, stat.st_ino)
}

pub(super) fn read_xattrs(file: &File) -> io::Result<Xattrs> {
    let names = match file.list_xattr() {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(Vec::new()),
        names => names?,
    };
    let with_value = |name: std::ffi::OsString| Ok(file.get_xattr(&name)?.map(|value| (name.into_vec(), value)));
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
