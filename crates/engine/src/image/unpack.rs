//! Unpacks a layer's tar into a directory without ever writing outside it.
//!
//! The tar is untrusted. Names that escape the root are rejected. Parents are opened with `openat2(RESOLVE_IN_ROOT)`,
//! so a symlink planted by an earlier entry resolves inside the root, as it would in the container. The last component
//! of a name is never followed.

use super::attributes::{Attributes, DEFAULT_ACL_XATTR, apply, parse_attributes, set_times, set_xattr, to_timestamps};
use super::error::{ImageError, ImageResult};
use super::metadata_limit::MetadataLimitedReader;
use super::sparse::SparseFile;
use super::tar_split::{RecordingReader, TarRecorder};
use super::tree::{self, open_in_root};
use super::unpack_volume::{self, DISK_BLOCK_BYTES, TRAILER_BYTES_MAX, VolumeFile, WRITEBACK_BYTES};
use super::whiteout::{self, Mark};
use crate::sys::disk_space::FreeSpaceGuard;
use crate::sys::writeback;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, XattrFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use tar::EntryType;

/// Maximum unpacked size of one layer, including holes.
const LAYER_BYTES_MAX: u64 = 512 * 1024 * 1024 * 1024;
/// Maximum total size of one layer's sparse files. The limit is needed because holes take no space in the tar, yet must
/// be read as zeros.
const SPARSE_BYTES_MAX: u64 = 64 * 1024 * 1024 * 1024;
const COPY_BUFFER_BYTES: usize = 128 * 1024;
/// Mode of parent directories that have no entry of their own.
const IMPLIED_DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);

/// A summary of the unpacked content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct UnpackSummary {
    /// Total size of the regular files, in bytes.
    pub(crate) size: u64,
    pub(crate) entries: u64,
    /// Whether an entry set the root directory's owner and mode.
    pub(crate) has_root: bool,
}

/// Unpacks all of `stream` below `root`, which should be an empty directory.
///
/// Whiteouts are converted to overlayfs form: character devices 0/0 and the opaque attribute. Reads to the end of the
/// stream. On error the directory is left partly filled, so callers unpack into a temporary one.
pub(crate) fn unpack(stream: impl Read, root: &Path) -> ImageResult<UnpackSummary> {
    unpack_recorded(stream, root, None)
}

/// Unpacks a layer like [`unpack`], while `recorder` records the tar for later reassembly.
pub(crate) fn unpack_recorded(
    stream: impl Read,
    root: &Path,
    recorder: Option<&TarRecorder>,
) -> ImageResult<UnpackSummary> {
    unpack_with(Unpacker::new(root, recorder)?, stream)
}

/// Unpacks a volume's tar archive below `root`. Unlike for a layer, whiteouts get no special treatment, only disk space
/// limits the size, and the tar's end marker is required.
pub(crate) fn unpack_volume(stream: impl Read, root: &Path) -> ImageResult<UnpackSummary> {
    unpack_with(Unpacker { is_volume: true, ..Unpacker::new(root, None)? }, stream)
}

fn unpack_with(mut unpacker: Unpacker<'_>, stream: impl Read) -> ImageResult<UnpackSummary> {
    let recorder = unpacker.recorder;
    let (stream, meter) = MetadataLimitedReader::new(RecordingReader { inner: stream, recorder });
    let mut archive = tar::Archive::new(stream);
    meter.expect_metadata();
    for entry in archive.entries().map_err(ImageError::Tar)? {
        let mut entry = entry.map_err(ImageError::Tar)?;
        unpacker.unpack_entry(&mut entry, &meter.expect_content())?;
        drain(&mut entry, u64::MAX).map_err(ImageError::Tar)?;
        meter.expect_metadata();
    }
    meter.expect_content();
    if unpacker.is_volume {
        unpack_volume::check_end_marker(archive.into_inner())?;
    } else {
        // The digest of a layer covers what follows the end marker.
        drain(&mut archive.into_inner(), TRAILER_BYTES_MAX).map_err(ImageError::Tar)?;
    }
    unpacker.finish()
}

/// Reads and discards the rest of a stream. Fails if it reaches `limit` bytes.
fn drain(reader: &mut impl Read, limit: u64) -> io::Result<()> {
    let count = io::copy(&mut reader.take(limit), &mut io::sink())?;
    if count == limit {
        return Err(io::Error::other("too much data after the end of the archive"));
    }
    Ok(())
}

struct Unpacker<'a> {
    root: OwnedFd,
    recorder: Option<&'a TarRecorder>,
    /// The previous entry's open parent directory, cached because most entries share it.
    parent: Option<(PathBuf, OwnedFd)>,
    /// The modification time and default ACL of each directory. They are applied after everything is unpacked, because
    /// writing into a directory changes its time, and new files would inherit its default ACL.
    directories: Vec<(PathBuf, Timespec, Option<Vec<u8>>)>,
    done: UnpackSummary,
    bytes: u64,
    sparse_bytes: u64,
    is_volume: bool,
    reserve: FreeSpaceGuard,
    buffer: Vec<u8>,
}

impl<'a> Unpacker<'a> {
    fn new(root: &Path, recorder: Option<&'a TarRecorder>) -> ImageResult<Self> {
        Ok(Self {
            root: tree::open_root(root)?,
            recorder,
            parent: None,
            directories: Vec::new(),
            done: UnpackSummary::default(),
            bytes: 0,
            sparse_bytes: 0,
            is_volume: false,
            reserve: FreeSpaceGuard::default(),
            buffer: vec![0; COPY_BUFFER_BYTES],
        })
    }

    fn unpack_entry(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        extended: &[(Vec<u8>, Vec<u8>)],
    ) -> ImageResult<()> {
        let kind = entry.header().entry_type();
        if kind.is_pax_global_extensions() {
            return Ok(());
        }
        self.done.entries += 1;
        if self.done.entries > tree::TREE_ENTRIES_MAX {
            return Err(ImageError::Limit(format!("the archive has more than {} entries", tree::TREE_ENTRIES_MAX)));
        }
        let sparse = SparseFile::of(extended).map_err(ImageError::Tar)?;
        let named = sparse.as_ref().and_then(|sparse| sparse.name.clone());
        let path = clean_name(&named.unwrap_or_else(|| entry.path_bytes().into_owned()))?;
        let name = display(&path);
        let mut attributes = parse_attributes(entry.header(), extended)
            .map_err(|source| ImageError::Entry { name: name.clone(), source })?;
        if self.is_volume {
            self.reserve.check_write(&self.root, DISK_BLOCK_BYTES).map_err(ImageError::io("unpacking"))?;
            let xattrs = extended.iter().filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?, value)));
            let marks = xattrs.filter(|(name, _)| whiteout::is_overlay_xattr(name));
            attributes.xattrs.extend(marks.map(|(name, value)| (OsStr::from_bytes(name).to_owned(), value.clone())));
        }
        let Some(base) = path.file_name() else {
            return self.apply_root_attributes(kind, &attributes).map_err(|source| ImageError::Entry { name, source });
        };
        let directory = path.parent().unwrap_or_else(|| Path::new(""));
        self.open_parent(directory).map_err(|source| ImageError::Entry { name: name.clone(), source })?;
        match whiteout::mark(base).filter(|_| !self.is_volume) {
            Some(Mark::Opaque) => self.make_opaque(),
            Some(Mark::Metadata) => Ok(()),
            Some(Mark::Illegal) => return Err(ImageError::BadEntry { name, why: "not a legal whiteout" }),
            Some(Mark::Whiteout(hidden)) => self.create_whiteout(hidden),
            None if kind.is_hard_link() => return self.create_hard_link(entry, base, name),
            None => self.create(entry, (kind, sparse), &path, base, &attributes),
        }
        .map_err(|source| ImageError::Entry { name, source })
    }

    /// Applies the attributes of the root's own entry (`./`).
    fn apply_root_attributes(&mut self, kind: EntryType, attributes: &Attributes) -> io::Result<()> {
        if !kind.is_dir() {
            return Err(io::Error::other("the root must be a directory"));
        }
        let fd = rustix::io::dup(&self.root)?;
        apply(fd.as_fd(), attributes)?;
        self.done.has_root = true;
        self.directories.push((PathBuf::new(), attributes.modified, attributes.default_acl.clone()));
        Ok(())
    }

    /// Opens the directory `path` as `self.parent`, creating missing directories.
    fn open_parent(&mut self, path: &Path) -> io::Result<()> {
        if self.parent.as_ref().is_some_and(|(cached, _)| cached == path) {
            return Ok(());
        }
        let fd = match open_in_root(&self.root, path) {
            Err(Errno::NOENT) => self.create_parents(path)?,
            other => other?,
        };
        self.parent = Some((path.to_owned(), fd));
        Ok(())
    }

    fn create_parents(&self, path: &Path) -> io::Result<OwnedFd> {
        let mut at = PathBuf::new();
        let mut fd = open_in_root(&self.root, &at)?;
        for component in path.components() {
            at.push(component);
            fd = match open_in_root(&self.root, &at) {
                Err(Errno::NOENT) => {
                    rustix::fs::mkdirat(&fd, component.as_os_str(), IMPLIED_DIRECTORY_MODE)?;
                    let made = open_in_root(&self.root, &at)?;
                    // The daemon's umask must not decide what containers may read.
                    rustix::fs::fchmod(&made, IMPLIED_DIRECTORY_MODE)?;
                    made
                }
                other => other?,
            };
        }
        Ok(fd)
    }

    fn parent(&self) -> io::Result<BorrowedFd<'_>> {
        let (_, fd) = self.parent.as_ref().ok_or_else(|| io::Error::other("no directory is open"))?;
        Ok(fd.as_fd())
    }

    fn make_opaque(&self) -> io::Result<()> {
        set_opaque(self.parent()?)
    }

    /// Creates an overlayfs whiteout that hides the file `hidden` of lower layers. If this layer already has an entry
    /// with that name, the entry is kept instead, and made opaque if it is a directory.
    fn create_whiteout(&self, hidden: &OsStr) -> io::Result<()> {
        let parent = self.parent()?;
        match stat_if_exists(parent, hidden)? {
            None => Ok(rustix::fs::mknodat(parent, hidden, FileType::CharacterDevice, Mode::empty(), 0)?),
            Some(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::Directory => {
                set_opaque(open_nofollow(parent, hidden)?.as_fd())
            }
            Some(_) => Ok(()),
        }
    }

    fn create_hard_link(&self, entry: &tar::Entry<'_, impl Read>, base: &OsStr, name: String) -> ImageResult<()> {
        let target = entry.link_name_bytes().unwrap_or_default();
        let target = clean_name(&target)?;
        let Some(target_base) = target.file_name() else {
            return Err(ImageError::BadEntry { name, why: "a hard link to the root" });
        };
        let link = || -> io::Result<()> {
            let from = open_in_root(&self.root, target.parent().unwrap_or_else(|| Path::new("")))?;
            // Check the target first, so that a bad link does not destroy the file it would replace.
            rustix::fs::statat(&from, target_base, AtFlags::SYMLINK_NOFOLLOW)?;
            self.remove_existing(base, false)?;
            Ok(rustix::fs::linkat(&from, target_base, self.parent()?, base, AtFlags::empty())?)
        };
        link()
            .map_err(|source| ImageError::Entry { name: format!("{name}\", a link to \"{}", display(&target)), source })
    }

    fn create(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        (kind, sparse): (EntryType, Option<SparseFile>),
        path: &Path,
        base: &OsStr,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let room = self.remove_existing(base, kind.is_dir())?;
        match kind {
            EntryType::Directory => return self.create_directory(path, base, attributes, room),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                return self.file(entry, sparse, path, base, attributes);
            }
            EntryType::Symlink => {
                let target = entry.link_name_bytes().unwrap_or_default();
                rustix::fs::symlinkat(OsStr::from_bytes(&target), self.parent()?, base)?;
                return self.apply_to_name(base, attributes, false);
            }
            EntryType::Char => self.create_special_file(entry, FileType::CharacterDevice, base, attributes)?,
            EntryType::Block => self.create_special_file(entry, FileType::BlockDevice, base, attributes)?,
            EntryType::Fifo => self.create_special_file(entry, FileType::Fifo, base, attributes)?,
            other => return Err(io::Error::other(format!("unknown entry type {:?}", char::from(other.as_byte())))),
        }
        self.apply_to_name(base, attributes, true)
    }

    /// Removes any existing entry named `base` from the directory being unpacked into. A subdirectory is kept if
    /// `keep_directory` is set.
    fn remove_existing(&self, base: &OsStr, keep_directory: bool) -> io::Result<PreviousEntry> {
        let parent = self.parent()?;
        let Some(stat) = stat_if_exists(parent, base)? else { return Ok(PreviousEntry::Free) };
        let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        if is_directory && keep_directory {
            return Ok(PreviousEntry::Directory);
        }
        self.recorder.map_or(Ok(()), TarRecorder::expect_removal)?;
        tree::remove_tree(parent, base)?;
        let hidden = FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0;
        Ok(if hidden { PreviousEntry::Whiteout } else { PreviousEntry::Free })
    }

    fn create_directory(
        &mut self,
        path: &Path,
        base: &OsStr,
        attributes: &Attributes,
        room: PreviousEntry,
    ) -> io::Result<()> {
        let parent = self.parent()?;
        if room != PreviousEntry::Directory {
            rustix::fs::mkdirat(parent, base, IMPLIED_DIRECTORY_MODE)?;
        }
        let fd = open_nofollow(parent, base)?;
        apply(fd.as_fd(), attributes)?;
        if room == PreviousEntry::Whiteout && !self.is_volume {
            set_opaque(fd.as_fd())?;
        }
        self.directories.push((path.to_owned(), attributes.modified, attributes.default_acl.clone()));
        Ok(())
    }

    fn file(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        mapped: Option<SparseFile>,
        path: &Path,
        base: &OsStr,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let size = mapped.as_ref().map_or_else(|| entry.size(), |mapped| mapped.size);
        let sparse = mapped.is_some() || entry.header().entry_type() == EntryType::GNUSparse;
        self.bytes = self.bytes.saturating_add(size);
        if self.bytes > LAYER_BYTES_MAX && !self.is_volume {
            return Err(io::Error::other(format!("the layer is larger than {LAYER_BYTES_MAX} bytes")));
        }
        self.sparse_bytes = self.sparse_bytes.saturating_add(if sparse { size } else { 0 });
        if self.sparse_bytes > SPARSE_BYTES_MAX && !self.is_volume {
            return Err(io::Error::other(format!("sparse files are larger than {SPARSE_BYTES_MAX} bytes")));
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(self.parent()?, base, flags, Mode::RUSR | Mode::WUSR)?;
        let mut file = std::fs::File::from(fd);
        if let Some(recorder) = self.recorder.filter(|_| !sparse) {
            recorder.expect_content(path, size)?;
        }
        let mut of_volume = VolumeFile { file: &mut file, reserve: &mut self.reserve };
        let written = match (mapped, self.is_volume) {
            (Some(mapped), true) => {
                mapped.write(entry, &mut of_volume).and_then(|()| file.set_len(size)).map(|()| size)?
            }
            (Some(mapped), false) => mapped.write(entry, &mut file).and_then(|()| file.set_len(size)).map(|()| size)?,
            (None, true) => of_volume.copy_from(entry, &mut self.buffer)?,
            (None, false) => copy(entry, &mut file, &mut self.buffer, sparse)?,
        };
        if written != size {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends in the middle of the file"));
        }
        self.done.size = self.done.size.saturating_add(size);
        apply(file.as_fd(), attributes)?;
        set_times(&file, attributes.modified)
    }

    fn create_special_file(
        &mut self,
        entry: &tar::Entry<'_, impl Read>,
        file_type: FileType,
        base: &OsStr,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let header = entry.header();
        let device = match file_type {
            FileType::Fifo => 0,
            _ => rustix::fs::makedev(
                header.device_major()?.unwrap_or_default(),
                header.device_minor()?.unwrap_or_default(),
            ),
        };
        Ok(rustix::fs::mknodat(self.parent()?, base, file_type, attributes.mode, device)?)
    }

    /// Sets owner, mode and time by name, for entries that cannot be opened.
    fn apply_to_name(&self, base: &OsStr, attributes: &Attributes, with_mode: bool) -> io::Result<()> {
        let parent = self.parent()?;
        let nofollow = AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::chownat(parent, base, Some(attributes.uid), Some(attributes.gid), nofollow)?;
        if with_mode {
            // We just created this entry and it is not a symlink, so nothing can be followed.
            rustix::fs::chmodat(parent, base, attributes.mode, AtFlags::empty())?;
        }
        Ok(rustix::fs::utimensat(parent, base, &to_timestamps(attributes.modified), nofollow)?)
    }

    fn finish(self) -> ImageResult<UnpackSummary> {
        for (path, modified, default_acl) in self.directories.iter().rev() {
            // A later entry may have replaced the directory.
            if let Ok(fd) = open_in_root(&self.root, path) {
                if let Some(list) = default_acl {
                    set_xattr(fd.as_fd(), OsStr::new(DEFAULT_ACL_XATTR), list)
                        .map_err(|e| ImageError::file("setting the default access of", path)(e))?;
                }
                set_times(&fd, *modified).map_err(|e| ImageError::file("setting the time of", path)(e))?;
            }
        }
        Ok(self.done)
    }
}

/// The state of a path before an entry is written to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PreviousEntry {
    Free,
    Directory,
    Whiteout,
}

/// Resolves `.` and `..` in a name and drops a leading `/`. Fails if the name escapes the root.
fn clean_name(name: &[u8]) -> ImageResult<PathBuf> {
    let climbs = || ImageError::EscapesRoot(String::from_utf8_lossy(name).into_owned());
    if name.contains(&0) {
        return Err(climbs());
    }
    let mut clean = PathBuf::new();
    for component in Path::new(OsStr::from_bytes(name)).components() {
        match component {
            Component::Normal(part) => clean.push(part),
            Component::ParentDir if !clean.pop() => return Err(climbs()),
            Component::ParentDir | Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(clean)
}

fn display(path: &Path) -> String {
    path.display().to_string()
}

fn open_nofollow(parent: BorrowedFd<'_>, base: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, base, flags, Mode::empty())?)
}

fn stat_if_exists(parent: BorrowedFd<'_>, base: &OsStr) -> io::Result<Option<rustix::fs::Stat>> {
    match rustix::fs::statat(parent, base, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno::NOENT) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

fn set_opaque(directory: BorrowedFd<'_>) -> io::Result<()> {
    Ok(rustix::fs::fsetxattr(directory, whiteout::OPAQUE_XATTR, b"y", XattrFlags::empty())?)
}

/// Copies an entry's content to a file, preserving the holes of a sparse one.
fn copy(from: &mut impl Read, file: &mut std::fs::File, buffer: &mut [u8], sparse: bool) -> io::Result<u64> {
    let mut total = 0_u64;
    loop {
        let count = match from.read(buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(e),
        };
        let data = &buffer[..count];
        if sparse && data.iter().all(|b| *b == 0) {
            file.seek(SeekFrom::Current(count as i64))?;
        } else {
            file.write_all(data)?;
        }
        total += count as u64;
        if total % WRITEBACK_BYTES < count as u64 {
            writeback::start(file);
        }
    }
    if sparse {
        file.set_len(total)?;
    }
    Ok(total)
}

#[cfg(test)]
#[path = "unpack_tests.rs"]
mod tests;
