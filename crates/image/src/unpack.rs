//! Unpacks a layer's tar into a directory without ever writing outside it.
//!
//! The tar is untrusted. Names that escape the root are rejected. Parents are opened with `openat2(RESOLVE_IN_ROOT)`,
//! so a symlink planted by an earlier entry resolves inside the root, as it would in the container. The last component
//! of a name is never followed.

use super::dir_walk::{self, open_dir_in_root};
use super::error::{ImageError, ImageResult};
use super::sparse_tar_reader::SparseFile;
use super::tar_attributes::{
    DEFAULT_ACL_XATTR, TarEntryAttributes, apply_attributes, entry_type, mtime_to_timestamps, parse_attributes,
    set_file_times, set_xattr,
};
use super::tar_metadata_limit::TarHeaderLimitedReader;
use super::tar_split::{OriginalTarRecorder, TarRecordingReader};
use super::unpack_volume::{self, DISK_BLOCK_BYTES, SparseFileWriter, TRAILER_BYTES_MAX, WRITEBACK_BYTES};
use super::whiteout::{self, WhiteoutKind};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Timespec, Uid, XattrFlags};
use rustix::io::Errno;
use skep_fs::disk_space::FreeSpaceGuard;
use skep_fs::writeback;
use skep_model::xattr_names::unescape_xattr_name;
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
pub struct UnpackSummary {
    /// Total size of the regular files, in bytes.
    pub(crate) size: u64,
    pub entries: u64,
    /// Whether an entry set the root directory's owner and mode.
    pub has_root: bool,
}

/// Unpacks all of `stream` below `root`, which should be an empty directory.
///
/// Whiteouts are converted to overlayfs form: character devices 0/0 and the opaque attribute. Reads to the end of the
/// stream. On error the directory is left partly filled, so callers unpack into a temporary one.
pub fn unpack_layer(stream: impl Read, root: &Path) -> ImageResult<UnpackSummary> {
    unpack_and_record_tar(stream, root, None)
}

/// Like [`unpack_layer`], but gives all entries the user and group `owner`, if there is one.
pub fn unpack_with_owner(stream: impl Read, root: &Path, owner: Option<(u32, u32)>) -> ImageResult<UnpackSummary> {
    unpack_all_entries(TarUnpacker { owner, ..TarUnpacker::new(root, None)? }, stream)
}

/// Unpacks a layer like [`unpack_layer`], while `recorder` records the tar for later reassembly.
pub(crate) fn unpack_and_record_tar(
    stream: impl Read,
    root: &Path,
    recorder: Option<&OriginalTarRecorder>,
) -> ImageResult<UnpackSummary> {
    unpack_all_entries(TarUnpacker::new(root, recorder)?, stream)
}

/// Unpacks a volume's tar archive below `root`. Unlike for a layer, whiteouts get no special treatment, only disk space
/// limits the size, and the tar's end marker is required.
pub fn unpack_volume(stream: impl Read, root: &Path) -> ImageResult<UnpackSummary> {
    unpack_all_entries(
        TarUnpacker { is_volume: true, reserve: FreeSpaceGuard::default(), ..TarUnpacker::new(root, None)? },
        stream,
    )
}

fn unpack_all_entries(mut unpacker: TarUnpacker<'_>, stream: impl Read) -> ImageResult<UnpackSummary> {
    let recorder = unpacker.recorder;
    let (stream, meter) = TarHeaderLimitedReader::new(TarRecordingReader { inner: stream, recorder });
    let mut archive = tar::Archive::new(stream);
    meter.begin_entry_metadata();
    for entry in archive.entries().map_err(ImageError::Tar)? {
        let mut entry = entry.map_err(ImageError::Tar)?;
        unpacker.unpack_entry(&mut entry, &meter.begin_entry_content())?;
        discard_rest_of_stream(&mut entry, u64::MAX).map_err(ImageError::Tar)?;
        meter.begin_entry_metadata();
    }
    meter.begin_entry_content();
    if unpacker.is_volume {
        unpack_volume::check_tar_end_marker(archive.into_inner())?;
    } else {
        // The digest of a layer covers what follows the end marker.
        discard_rest_of_stream(&mut archive.into_inner(), TRAILER_BYTES_MAX).map_err(ImageError::Tar)?;
    }
    unpacker.finish()
}

/// Reads and discards the rest of a stream. Fails if it reaches `limit` bytes.
fn discard_rest_of_stream(reader: &mut impl Read, limit: u64) -> io::Result<()> {
    let count = io::copy(&mut reader.take(limit), &mut io::sink())?;
    if count == limit {
        return Err(io::Error::other("too much data after the end of the archive"));
    }
    Ok(())
}

struct TarUnpacker<'a> {
    root: OwnedFd,
    recorder: Option<&'a OriginalTarRecorder>,
    /// The previous entry's open parent directory, cached because most entries share it.
    parent: Option<(PathBuf, OwnedFd)>,
    /// The modification time and default ACL of each directory. They are applied after everything is unpacked, because
    /// writing into a directory changes its time, and new files would inherit its default ACL.
    directories: Vec<(PathBuf, Timespec, Option<Vec<u8>>)>,
    done: UnpackSummary,
    bytes: u64,
    sparse_bytes: u64,
    is_volume: bool,
    owner: Option<(u32, u32)>,
    reserve: FreeSpaceGuard,
    buffer: Vec<u8>,
}

impl<'a> TarUnpacker<'a> {
    fn new(root: &Path, recorder: Option<&'a OriginalTarRecorder>) -> ImageResult<Self> {
        Ok(Self {
            root: dir_walk::open_root_dir(root)?,
            recorder,
            parent: None,
            directories: Vec::new(),
            done: UnpackSummary::default(),
            bytes: 0,
            sparse_bytes: 0,
            is_volume: false,
            owner: None,
            reserve: FreeSpaceGuard::for_images(),
            buffer: vec![0; COPY_BUFFER_BYTES],
        })
    }

    fn unpack_entry(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        extended: &[(Vec<u8>, Vec<u8>)],
    ) -> ImageResult<()> {
        let kind = entry_type(entry);
        if kind.is_pax_global_extensions() {
            return Ok(());
        }
        self.done.entries += 1;
        if self.done.entries > dir_walk::TREE_ENTRIES_MAX {
            return Err(ImageError::Limit(format!("the archive has more than {} entries", dir_walk::TREE_ENTRIES_MAX)));
        }
        let sparse = SparseFile::from_pax_records(extended).map_err(ImageError::Tar)?;
        let named = sparse.as_ref().and_then(|sparse| sparse.name.clone());
        let path = sanitize_entry_name(&named.unwrap_or_else(|| entry.path_bytes().into_owned()))?;
        let name = path_to_string(&path);
        let mut attributes = parse_attributes(entry.header(), extended)
            .map_err(|source| ImageError::Entry { name: name.clone(), source })?;
        if let Some((user, group)) = self.owner {
            attributes.uid = Uid::from_raw(user);
            attributes.gid = Gid::from_raw(group);
        }
        if self.is_volume {
            self.reserve
                .check_space_for_write(&self.root, DISK_BLOCK_BYTES)
                .map_err(ImageError::wrap_io_error("unpacking"))?;
            let xattrs = extended.iter().filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?, value)));
            let marks = xattrs.filter(|(name, _)| whiteout::is_overlay_xattr(name));
            attributes.xattrs.extend(marks.map(|(name, value)| (OsStr::from_bytes(name).to_owned(), value.clone())));
            for (name, _) in &mut attributes.xattrs {
                if let Some(escaped) = name.to_str() {
                    *name = unescape_xattr_name(escaped).into();
                }
            }
        }
        let Some(base) = path.file_name() else {
            return self.apply_root_attributes(kind, &attributes).map_err(|source| ImageError::Entry { name, source });
        };
        let directory = path.parent().unwrap_or_else(|| Path::new(""));
        self.open_parent_dir(directory).map_err(|source| ImageError::Entry { name: name.clone(), source })?;
        match whiteout::classify_whiteout(base).filter(|_| !self.is_volume) {
            Some(WhiteoutKind::Opaque) => self.mark_parent_dir_opaque(),
            Some(WhiteoutKind::Metadata) => Ok(()),
            Some(WhiteoutKind::Illegal) => return Err(ImageError::BadEntry { name, why: "not a legal whiteout" }),
            Some(WhiteoutKind::Whiteout(hidden)) => self.create_whiteout(hidden),
            None if kind.is_hard_link() => return self.create_hard_link(entry, base, name),
            None => self.create_entry(entry, (kind, sparse), &path, base, &attributes),
        }
        .map_err(|source| ImageError::Entry { name, source })
    }

    /// Applies the attributes of the root's own entry (`./`).
    fn apply_root_attributes(&mut self, kind: EntryType, attributes: &TarEntryAttributes) -> io::Result<()> {
        if !kind.is_dir() {
            return Err(io::Error::other("the root must be a directory"));
        }
        let fd = rustix::io::dup(&self.root)?;
        apply_attributes(fd.as_fd(), attributes)?;
        self.done.has_root = true;
        self.directories.push((PathBuf::new(), attributes.modified, attributes.default_acl.clone()));
        Ok(())
    }

    /// Opens the directory `path` as `self.parent`, creating missing directories.
    fn open_parent_dir(&mut self, path: &Path) -> io::Result<()> {
        if self.parent.as_ref().is_some_and(|(cached, _)| cached == path) {
            return Ok(());
        }
        let fd = match open_dir_in_root(&self.root, path) {
            Err(Errno::NOENT) => self.create_parent_dirs(path)?,
            other => other?,
        };
        self.parent = Some((path.to_owned(), fd));
        Ok(())
    }

    fn create_parent_dirs(&self, path: &Path) -> io::Result<OwnedFd> {
        let mut at = PathBuf::new();
        let mut fd = open_dir_in_root(&self.root, &at)?;
        for component in path.components() {
            at.push(component);
            fd = match open_dir_in_root(&self.root, &at) {
                Err(Errno::NOENT) => {
                    rustix::fs::mkdirat(&fd, component.as_os_str(), IMPLIED_DIRECTORY_MODE)?;
                    let made = open_dir_in_root(&self.root, &at)?;
                    // The daemon's umask must not decide what containers may read.
                    rustix::fs::fchmod(&made, IMPLIED_DIRECTORY_MODE)?;
                    made
                }
                other => other?,
            };
        }
        Ok(fd)
    }

    fn parent_dir_fd(&self) -> io::Result<BorrowedFd<'_>> {
        let (_, fd) = self.parent.as_ref().ok_or_else(|| io::Error::other("no directory is open"))?;
        Ok(fd.as_fd())
    }

    fn mark_parent_dir_opaque(&self) -> io::Result<()> {
        set_opaque_xattr(self.parent_dir_fd()?)
    }

    /// Creates an overlayfs whiteout that hides the file named `hidden` in lower layers. If this layer already has an
    /// entry with that name, no whiteout is created. The entry is kept, and is marked opaque if it is a directory.
    fn create_whiteout(&self, hidden: &OsStr) -> io::Result<()> {
        let parent = self.parent_dir_fd()?;
        match stat_if_exists(parent, hidden)? {
            None => Ok(rustix::fs::mknodat(parent, hidden, FileType::CharacterDevice, Mode::empty(), 0)?),
            Some(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::Directory => {
                set_opaque_xattr(open_nofollow(parent, hidden)?.as_fd())
            }
            Some(_) => Ok(()),
        }
    }

    fn create_hard_link(&self, entry: &tar::Entry<'_, impl Read>, base: &OsStr, name: String) -> ImageResult<()> {
        let target = entry.link_name_bytes().unwrap_or_default();
        let target = sanitize_entry_name(&target)?;
        let Some(target_base) = target.file_name() else {
            return Err(ImageError::BadEntry { name, why: "a hard link to the root" });
        };
        let link = || -> io::Result<()> {
            let from = open_dir_in_root(&self.root, target.parent().unwrap_or_else(|| Path::new("")))?;
            // Check the target first, so that a bad link does not destroy the file it would replace.
            rustix::fs::statat(&from, target_base, AtFlags::SYMLINK_NOFOLLOW)?;
            self.remove_existing_entry(base, false)?;
            Ok(rustix::fs::linkat(&from, target_base, self.parent_dir_fd()?, base, AtFlags::empty())?)
        };
        link().map_err(|source| ImageError::Entry {
            name: format!("{name}\", a link to \"{}", path_to_string(&target)),
            source,
        })
    }

    fn create_entry(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        (kind, sparse): (EntryType, Option<SparseFile>),
        path: &Path,
        base: &OsStr,
        attributes: &TarEntryAttributes,
    ) -> io::Result<()> {
        let room = self.remove_existing_entry(base, kind.is_dir())?;
        match kind {
            EntryType::Directory => return self.create_directory(path, base, attributes, room),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                return self.create_regular_file(entry, sparse, path, base, attributes);
            }
            EntryType::Symlink => {
                let target = entry.link_name_bytes().unwrap_or_default();
                rustix::fs::symlinkat(OsStr::from_bytes(&target), self.parent_dir_fd()?, base)?;
                return self.apply_attributes_without_opening(base, attributes, false);
            }
            EntryType::Char => self.create_special_file(entry, FileType::CharacterDevice, base, attributes)?,
            EntryType::Block => self.create_special_file(entry, FileType::BlockDevice, base, attributes)?,
            EntryType::Fifo => self.create_special_file(entry, FileType::Fifo, base, attributes)?,
            other => return Err(io::Error::other(format!("unknown entry type {:?}", char::from(other.as_byte())))),
        }
        self.apply_attributes_without_opening(base, attributes, true)
    }

    /// Removes any existing entry named `base` from the directory being unpacked into. A subdirectory is kept if
    /// `keep_directory` is set.
    fn remove_existing_entry(&self, base: &OsStr, keep_directory: bool) -> io::Result<ExistingFileAtTargetPath> {
        let parent = self.parent_dir_fd()?;
        let Some(stat) = stat_if_exists(parent, base)? else { return Ok(ExistingFileAtTargetPath::Free) };
        let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        if is_directory && keep_directory {
            return Ok(ExistingFileAtTargetPath::Directory);
        }
        self.recorder.map_or(Ok(()), OriginalTarRecorder::switch_to_compressing_whole_tar)?;
        dir_walk::remove_tree(parent, base)?;
        let hidden = FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0;
        Ok(if hidden { ExistingFileAtTargetPath::Whiteout } else { ExistingFileAtTargetPath::Free })
    }

    fn create_directory(
        &mut self,
        path: &Path,
        base: &OsStr,
        attributes: &TarEntryAttributes,
        room: ExistingFileAtTargetPath,
    ) -> io::Result<()> {
        let parent = self.parent_dir_fd()?;
        if room != ExistingFileAtTargetPath::Directory {
            rustix::fs::mkdirat(parent, base, IMPLIED_DIRECTORY_MODE)?;
        }
        let fd = open_nofollow(parent, base)?;
        apply_attributes(fd.as_fd(), attributes)?;
        if room == ExistingFileAtTargetPath::Whiteout && !self.is_volume {
            set_opaque_xattr(fd.as_fd())?;
        }
        self.directories.push((path.to_owned(), attributes.modified, attributes.default_acl.clone()));
        Ok(())
    }

    fn create_regular_file(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        mapped: Option<SparseFile>,
        path: &Path,
        base: &OsStr,
        attributes: &TarEntryAttributes,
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
        let fd = rustix::fs::openat(self.parent_dir_fd()?, base, flags, Mode::RUSR | Mode::WUSR)?;
        let mut file = std::fs::File::from(fd);
        if let Some(recorder) = self.recorder.filter(|_| !sparse) {
            recorder.begin_file_content(path, size)?;
        }
        let mut of_volume = SparseFileWriter { file: &mut file, reserve: &mut self.reserve };
        let written = match (mapped, self.is_volume) {
            (Some(mapped), true) => {
                mapped.write_data_ranges(entry, &mut of_volume).and_then(|()| file.set_len(size)).map(|()| size)?
            }
            (Some(mapped), false) => {
                mapped.write_data_ranges(entry, &mut file).and_then(|()| file.set_len(size)).map(|()| size)?
            }
            (None, true) => of_volume.copy_from(entry, &mut self.buffer)?,
            (None, false) => copy_entry_content(entry, &mut file, &mut self.reserve, &mut self.buffer, sparse)?,
        };
        if written != size {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends in the middle of the file"));
        }
        self.done.size = self.done.size.saturating_add(size);
        apply_attributes(file.as_fd(), attributes)?;
        set_file_times(&file, attributes.modified)
    }

    fn create_special_file(
        &mut self,
        entry: &tar::Entry<'_, impl Read>,
        file_type: FileType,
        base: &OsStr,
        attributes: &TarEntryAttributes,
    ) -> io::Result<()> {
        let header = entry.header();
        let device = match file_type {
            FileType::Fifo => 0,
            _ => rustix::fs::makedev(
                header.device_major()?.unwrap_or_default(),
                header.device_minor()?.unwrap_or_default(),
            ),
        };
        Ok(rustix::fs::mknodat(self.parent_dir_fd()?, base, file_type, attributes.mode, device)?)
    }

    /// Sets owner, mode and time by name, for entries that cannot be opened.
    fn apply_attributes_without_opening(
        &self,
        base: &OsStr,
        attributes: &TarEntryAttributes,
        with_mode: bool,
    ) -> io::Result<()> {
        let parent = self.parent_dir_fd()?;
        let nofollow = AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::chownat(parent, base, Some(attributes.uid), Some(attributes.gid), nofollow)?;
        if with_mode {
            // We just created this entry and it is not a symlink, so nothing can be followed.
            rustix::fs::chmodat(parent, base, attributes.mode, AtFlags::empty())?;
        }
        Ok(rustix::fs::utimensat(parent, base, &mtime_to_timestamps(attributes.modified), nofollow)?)
    }

    fn finish(self) -> ImageResult<UnpackSummary> {
        for (path, modified, default_acl) in self.directories.iter().rev() {
            // A later entry may have replaced the directory.
            if let Ok(fd) = open_dir_in_root(&self.root, path) {
                if let Some(list) = default_acl {
                    set_xattr(fd.as_fd(), OsStr::new(DEFAULT_ACL_XATTR), list)
                        .map_err(|e| ImageError::wrap_file_error("setting the default access of", path)(e))?;
                }
                set_file_times(&fd, *modified)
                    .map_err(|e| ImageError::wrap_file_error("setting the time of", path)(e))?;
            }
        }
        Ok(self.done)
    }
}

/// What is at a path before a tar entry is unpacked there: nothing, a directory or a whiteout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExistingFileAtTargetPath {
    Free,
    Directory,
    Whiteout,
}

/// Resolves `.` and `..` in a name and drops a leading `/`. Fails if the name escapes the root.
fn sanitize_entry_name(name: &[u8]) -> ImageResult<PathBuf> {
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

fn path_to_string(path: &Path) -> String {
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

fn set_opaque_xattr(directory: BorrowedFd<'_>) -> io::Result<()> {
    Ok(rustix::fs::fsetxattr(directory, whiteout::OPAQUE_XATTR, b"y", XattrFlags::empty())?)
}

/// Copies an entry's content to a file, preserving the holes of a sparse one.
fn copy_entry_content(
    from: &mut impl Read,
    file: &mut std::fs::File,
    reserve: &mut FreeSpaceGuard,
    buffer: &mut [u8],
    sparse: bool,
) -> io::Result<u64> {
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
            reserve.check_space_for_write(&*file, count)?;
            file.write_all(data)?;
        }
        total += count as u64;
        if total % WRITEBACK_BYTES < count as u64 {
            writeback::start_writeback(file);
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
