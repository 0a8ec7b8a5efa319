//! Writes copied files into an image's file system. Runs with the image as the root directory, so all paths and
//! symlinks resolve inside it.

use super::super::error::{BuildError, BuildResult};
use super::super::size_limited_reader::SizeLimitedReader;
use super::owner::{FileOwner, ROOT};
use super::source::{ResolvedCopySource, SourceEntry, SourceFileType, SourceTree, open_decompressed};
use super::{Chmod, CopyRequest, DockerfileDialect};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps};
use skep_fs::disk_space::DiskSpace;
use skep_image::unpack;
use skep_model::Error;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Mode of implicitly created parent directories.
const IMPLIED_DIRECTORY_MODE: u32 = 0o755;
/// Mode of files created from here-documents.
const INLINE_FILE_MODE: u32 = 0o644;
/// Maximum size of an archive after decompression.
const ARCHIVE_BYTES_MAX: u64 = 64 << 30;
/// So much is copied even on a nearly full disk, because it may be the repair of what fills the disk.
const SMALL_COPY_BYTES: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4096;
/// The only extended attribute that a copy preserves, as in Docker: file capabilities.
const CAPABILITY_XATTR: &str = "security.capability";

/// Writes the resolved sources of a `COPY` or `ADD` (`items`) to the instruction's destination path.
pub(crate) fn copy_to_destination(
    tree: &SourceTree,
    items: &[ResolvedCopySource],
    request: &CopyRequest,
    chown: Option<FileOwner>,
) -> BuildResult<()> {
    let owner = chown.unwrap_or(ROOT);
    let archive_owner = chown.filter(|_| request.rules == DockerfileDialect::BuildKit);
    let destination = Path::new(&request.destination);
    let is_directory =
        request.destination.ends_with('/') || request.destination.ends_with("/.") || destination.is_dir();
    let writer = DestinationWriter {
        tree,
        chown,
        chmod: request.chmod.as_ref(),
        rules: request.rules,
        written: &RefCell::new(HashMap::new()),
        copied_bytes: &Cell::new(0),
    };
    for item in items {
        match item {
            ResolvedCopySource::Directory(entries) => writer.copy_directory(entries, destination)?,
            ResolvedCopySource::File { name, entry } => {
                let path = prepare_target_path(destination, name, is_directory, owner)?;
                writer.copy_entry(entry, &path)?;
            }
            ResolvedCopySource::Other { tree, name, entry } => {
                let path = prepare_target_path(destination, name, is_directory, owner)?;
                DestinationWriter { tree, ..writer }.copy_entry(entry, &path)?;
            }
            ResolvedCopySource::Inline { name, content } => {
                let path = prepare_target_path(destination, OsStr::new(name), is_directory, owner)?;
                writer.write_heredoc_file(content, &path)?;
            }
            ResolvedCopySource::Archive { entry, .. } => {
                create_dirs_with_owner(destination, owner)?;
                unpack_archive(tree, entry, destination, archive_owner)?;
            }
            ResolvedCopySource::OtherArchive { tree, entry } => {
                create_dirs_with_owner(destination, owner)?;
                unpack_archive(tree, entry, destination, archive_owner)?;
            }
            ResolvedCopySource::OtherDirectory { tree, entries } => {
                DestinationWriter { tree, ..writer }.copy_directory(entries, destination)?
            }
        }
    }
    Ok(())
}

/// Returns the target path of a single file and creates its parent directories.
fn prepare_target_path(destination: &Path, name: &OsStr, is_directory: bool, owner: FileOwner) -> BuildResult<PathBuf> {
    let path = if is_directory { destination.join(name) } else { destination.to_owned() };
    create_dirs_with_owner(path.parent().unwrap_or_else(|| Path::new("/")), owner)?;
    resolve_symlink(path, owner)
}

/// Follows a symlink at `path` as `cp` does, even if its target does not exist yet.
fn resolve_symlink(path: PathBuf, owner: FileOwner) -> BuildResult<PathBuf> {
    match (std::fs::read_link(&path), path.canonicalize()) {
        (Err(_), _) => Ok(path),
        (Ok(_), Ok(found)) => Ok(found),
        (Ok(link), Err(error)) if error.kind() == ErrorKind::NotFound => {
            let parent = path.parent().unwrap_or_else(|| Path::new("/"));
            let next = parent.join(link);
            create_dirs_with_owner(next.parent().unwrap_or_else(|| Path::new("/")), owner)?;
            resolve_symlink(next, owner)
        }
        // A symlink loop is replaced by the copied file.
        (Ok(_), Err(_)) => Ok(path),
    }
}

/// Creates a directory and its parents like `mkdir -p`. New directories belong to `owner`.
pub(crate) fn create_dirs_with_owner(path: &Path, owner: FileOwner) -> BuildResult<()> {
    match std::fs::metadata(path) {
        Ok(found) if found.is_dir() => return Ok(()),
        Ok(_) => return Err(not_a_directory_error(path)),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Err(not_a_directory_error(path)),
        Err(error) => return Err(BuildError::wrap_io_error(format!("stat {}", path.display()))(error)),
    }
    let parent = path.parent().unwrap_or_else(|| Path::new("/"));
    // For a dangling symlink, create its target. A symlink loop already failed above.
    if let Ok(link) = std::fs::read_link(path) {
        return create_dirs_with_owner(&parent.join(link), owner);
    }
    create_dirs_with_owner(parent, owner)?;
    create_dir_with_mode(path, IMPLIED_DIRECTORY_MODE)?;
    chown(path, owner)
}

fn not_a_directory_error(path: &Path) -> BuildError {
    BuildError::Instruction(format!("cannot copy to non-directory: {}", path.display()))
}

fn create_dir_with_mode(path: &Path, mode: u32) -> BuildResult<()> {
    let doing = || format!("create the directory {}", path.display());
    DirBuilder::new().mode(mode).create(path).map_err(BuildError::wrap_io_error(doing()))?;
    // Restore the bits that the umask removed.
    std::fs::set_permissions(path, Permissions::from_mode(mode)).map_err(BuildError::wrap_io_error(doing()))
}

fn chown(path: &Path, owner: FileOwner) -> BuildResult<()> {
    std::os::unix::fs::lchown(path, Some(owner.uid), Some(owner.gid))
        .map_err(BuildError::wrap_io_error(format!("set the owner of {}", path.display())))
}

/// Unpacks an archive into a directory. Without `owner`, the files keep those of the archive.
fn unpack_archive(
    tree: &SourceTree,
    entry: &SourceEntry,
    destination: &Path,
    owner: Option<FileOwner>,
) -> BuildResult<()> {
    let name = entry.source.display();
    let limited = SizeLimitedReader::new(open_decompressed(tree, &entry.source)?, ARCHIVE_BYTES_MAX);
    unpack::unpack_with_owner(limited, destination, owner.map(|owner| (owner.uid, owner.gid)))
        .map(drop)
        .map_err(|error| BuildError::Instruction(format!("unpacking {name}: {}", Error::from(error))))
}

#[derive(Clone, Copy)]
struct DestinationWriter<'a> {
    tree: &'a SourceTree,
    /// The `--chown` owner, which overrides the owners of the sources.
    chown: Option<FileOwner>,
    chmod: Option<&'a Chmod>,
    rules: DockerfileDialect,
    /// The path at which each hard-linked source file was first written, by the source's device and inode number, so
    /// that its other names can be linked to that copy.
    written: &'a RefCell<HashMap<(u64, u64), PathBuf>>,
    copied_bytes: &'a Cell<u64>,
}

impl DestinationWriter<'_> {
    /// Copies a directory's content into the destination.
    fn copy_directory(&self, entries: &[SourceEntry], destination: &Path) -> BuildResult<()> {
        let mut made = Vec::new();
        for entry in entries {
            if entry.target.as_os_str().is_empty() {
                if destination.is_dir() {
                    continue;
                }
                // Only the content is copied, so the destination gets default attributes.
                create_dirs_with_owner(destination, self.chown.unwrap_or(ROOT))?;
                made.push((entry, destination.to_owned()));
                continue;
            }
            let path = destination.join(&entry.target);
            self.copy_entry(entry, &path)?;
            if entry.kind == SourceFileType::Directory {
                made.push((entry, path));
            }
        }
        // Set times last, because adding entries changes a directory's mtime.
        made.iter().rev().try_for_each(|(entry, path)| copy_timestamps(entry, path))
    }

    /// Writes one entry, replacing any existing file. A non-directory cannot replace a directory.
    fn copy_entry(&self, entry: &SourceEntry, path: &Path) -> BuildResult<()> {
        let present = match std::fs::symlink_metadata(path) {
            Ok(found) => Some(found),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(BuildError::wrap_io_error(format!("stat {}", path.display()))(error)),
        };
        let doing = || format!("create {}", path.display());
        if entry.kind == SourceFileType::Directory {
            return self.copy_subdirectory(entry, path, present.as_ref());
        }
        remove_existing_file(path, present.as_ref())?;
        if present.is_some() {
            self.written.borrow_mut().retain(|_, written| written != path);
        }
        let first = entry.shared.and_then(|file| self.written.borrow().get(&file).cloned());
        if let Some(first) = first {
            return std::fs::hard_link(first, path).map_err(BuildError::wrap_io_error(doing()));
        }
        self.written.borrow_mut().extend(entry.shared.map(|file| (file, path.to_owned())));
        match &entry.kind {
            SourceFileType::Directory => {}
            SourceFileType::File => self.copy_file(entry, path)?,
            SourceFileType::Link(target) => {
                std::os::unix::fs::symlink(target, path).map_err(BuildError::wrap_io_error(doing()))?
            }
            SourceFileType::Fifo => rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(entry.mode), 0)
                .map_err(BuildError::wrap_io_error(doing()))?,
            SourceFileType::Device(is_character, number) => {
                let kind = if *is_character { FileType::CharacterDevice } else { FileType::BlockDevice };
                rustix::fs::mknodat(CWD, path, kind, Mode::from_raw_mode(entry.mode), *number)
                    .map_err(BuildError::wrap_io_error(doing()))?;
            }
        }
        self.set_owner_and_mode(entry, path)?;
        copy_timestamps(entry, path)
    }

    fn copy_subdirectory(&self, entry: &SourceEntry, path: &Path, present: Option<&Metadata>) -> BuildResult<()> {
        match present {
            Some(found) if found.is_dir() => {}
            // Keep an existing symlink to a directory.
            Some(found) if found.is_symlink() && path.is_dir() => return Ok(()),
            Some(_) if self.rules == DockerfileDialect::BuildKit => return Err(not_a_directory_error(path)),
            Some(_) => {
                remove_existing_file(path, present)?;
                create_dir_with_mode(path, entry.mode)?;
            }
            None => create_dir_with_mode(path, entry.mode)?,
        }
        self.set_owner_and_mode(entry, path)
    }

    fn copy_file(&self, entry: &SourceEntry, path: &Path) -> BuildResult<()> {
        let mut from = self.tree.open_file(&entry.source)?;
        let mut to = create_file(path)?;
        copy_if_room(&mut from, &mut to, self.copied_bytes)
            .map_err(BuildError::wrap_io_error(format!("write {}", path.display())))?;
        let capability = xattr::FileExt::get_xattr(&from, CAPABILITY_XATTR).ok().flatten();
        // A change of owner clears capabilities, so they come last.
        self.set_owner_and_mode(entry, path)?;
        if let Some(value) = capability {
            xattr::FileExt::set_xattr(&to, CAPABILITY_XATTR, &value)
                .map_err(BuildError::wrap_io_error(format!("set the capabilities of {}", path.display())))?;
        }
        Ok(())
    }

    fn write_heredoc_file(&self, content: &str, path: &Path) -> BuildResult<()> {
        let present = std::fs::symlink_metadata(path).ok();
        remove_existing_file(path, present.as_ref())?;
        let doing = || format!("write {}", path.display());
        let mut file = create_file(path)?;
        file.write_all(content.as_bytes()).map_err(BuildError::wrap_io_error(doing()))?;
        let mode = Permissions::from_mode(self.mode_after_chmod(INLINE_FILE_MODE, false));
        file.set_permissions(mode).map_err(BuildError::wrap_io_error(doing()))?;
        chown(path, self.chown.unwrap_or(ROOT))
    }

    fn mode_after_chmod(&self, mode: u32, is_directory: bool) -> u32 {
        self.chmod.map_or(mode, |chmod| chmod.apply(mode, is_directory))
    }

    /// Sets the owner and then the mode, because `chown` clears the setuid and setgid bits.
    fn set_owner_and_mode(&self, entry: &SourceEntry, path: &Path) -> BuildResult<()> {
        if entry.kind == SourceFileType::File && xattr::get(path, CAPABILITY_XATTR).is_ok_and(|value| value.is_some()) {
            return Ok(());
        }
        chown(path, self.chown.unwrap_or(entry.owner))?;
        if matches!(entry.kind, SourceFileType::Link(_)) {
            return Ok(());
        }
        let mode = Permissions::from_mode(self.mode_after_chmod(entry.mode, entry.kind == SourceFileType::Directory));
        std::fs::set_permissions(path, mode)
            .map_err(BuildError::wrap_io_error(format!("set the mode of {}", path.display())))
    }
}

/// Leaves the last disk space to the applications.
fn copy_if_room(from: &mut File, to: &mut File, copied_bytes: &Cell<u64>) -> std::io::Result<u64> {
    let bytes = from.metadata()?.len().next_multiple_of(BLOCK_BYTES);
    copied_bytes.set(copied_bytes.get().saturating_add(bytes));
    if copied_bytes.get() > SMALL_COPY_BYTES && !DiskSpace::measure(&*to)?.for_images().has_room_for(bytes) {
        let reason = "No space left on device, except for what skep keeps free: see skep system df";
        return Err(std::io::Error::new(std::io::ErrorKind::StorageFull, reason));
    }
    std::io::copy(from, to)
}

fn create_file(path: &Path) -> BuildResult<File> {
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(BuildError::wrap_io_error(format!("create {}", path.display())))
}

fn remove_existing_file(path: &Path, present: Option<&Metadata>) -> BuildResult<()> {
    match present {
        None => Ok(()),
        Some(found) if found.is_dir() => {
            let message = format!("cannot overwrite directory {} with non-directory", path.display());
            Err(BuildError::Instruction(message))
        }
        Some(_) => std::fs::remove_file(path).map_err(BuildError::wrap_io_error(format!("replace {}", path.display()))),
    }
}

fn copy_timestamps(entry: &SourceEntry, path: &Path) -> BuildResult<()> {
    let time = Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1 };
    let times = Timestamps { last_access: time, last_modification: time };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)
        .map_err(BuildError::wrap_io_error(format!("set the time of {}", path.display())))
}
