//! Unpacks an archive into a container for `cp`. Existing mounts stay in place and read-only paths are not modified.

use super::open_filesystem::OpenContainerFilesystem;
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, StatVfsMountFlags, StatxFlags, Uid};
use skep_fs::detached_mounts::{RootfsSubdir, is_mount_point, proc_fd_path};
use skep_image::sparse_tar_reader::SparseFile;
use skep_image::tar_attributes::{
    TarEntryAttributes, apply_attributes, entry_type, mtime_to_timestamps, parse_attributes, set_file_times,
};
use skep_image::tar_metadata_limit::TarHeaderLimitedReader;
use skep_image::{decompress, dir_walk};
use skep_model::{Error, Result};
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

/// Options for unpacking an archive into a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExtractOptions {
    /// Whether to refuse replacing a file with a directory or vice versa.
    pub keep_kinds: bool,
    /// Whether to make the container's configured user the owner of all extracted files, instead of the owners recorded
    /// in the archive.
    pub as_user: bool,
}

/// The container directory into which an archive is unpacked.
pub(crate) struct ExtractTarget {
    pub(crate) view: OpenContainerFilesystem,
    pub(crate) directory: OwnedFd,
    /// The directory's path inside the container.
    pub(crate) path: String,
    pub(crate) keep_kinds: bool,
    /// The UID and GID that override the archive's owners.
    pub(crate) owner: Option<(u32, u32)>,
}

impl ExtractTarget {
    /// Unpacks the archive into the directory, resolving every path inside the container.
    pub(crate) fn extract(&self, archive: impl Read) -> Result<()> {
        let (compression, archive) = decompress::detect_compression(archive)?;
        let (stream, meter) = TarHeaderLimitedReader::new(decompress::decompressing_reader(compression, archive)?);
        let base = self.view.tree.subdirectory(&self.directory, Path::new(&self.path))?;
        let mut archive = tar::Archive::new(stream);
        meter.begin_entry_metadata();
        for entry in archive.entries()? {
            let mut entry = entry?;
            let extended = meter.begin_entry_content();
            // Skip global pax headers, such as those written by `git archive`.
            if !entry.header().entry_type().is_pax_global_extensions() {
                self.extract_entry(&base, &mut entry, &extended)?;
            }
            std::io::copy(&mut entry, &mut std::io::sink())?;
            meter.begin_entry_metadata();
        }
        // Drain the padding after the end marker, so that the sender can finish writing.
        meter.begin_entry_content();
        std::io::copy(&mut archive.into_inner(), &mut std::io::sink())?;
        Ok(())
    }

    fn extract_entry(
        &self,
        base: &RootfsSubdir,
        entry: &mut tar::Entry<'_, impl Read>,
        extended: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<()> {
        let sparse = SparseFile::from_pax_records(extended)?;
        let named = sparse.as_ref().and_then(|sparse| sparse.name.clone());
        let relative = sanitize_entry_path(&named.unwrap_or_else(|| entry.path_bytes().into_owned()))?;
        let Some(name) = relative.file_name() else { return Ok(()) };
        let parent = base.open_or_create_dirs(relative.parent().unwrap_or_else(|| Path::new("")));
        let parent = parent.map_err(|error| match error.kind() {
            std::io::ErrorKind::ReadOnlyFilesystem => read_only_error(false),
            _ => Error::from(error).context(relative.display()),
        })?;
        self.check_writable(&parent)?;
        let mut attributes = parse_attributes(entry.header(), extended)?;
        if let Some((uid, gid)) = self.owner {
            attributes.uid = Uid::from_raw(uid);
            attributes.gid = Gid::from_raw(gid);
        }
        if let Some(users) = self.view.users {
            attributes.uid = Uid::from_raw(users.to_host_id(attributes.uid.as_raw()));
            attributes.gid = Gid::from_raw(users.to_host_id(attributes.gid.as_raw()));
        }
        let place = ParentDirAndName { parent: parent.as_fd(), name: Path::new(name) };
        let kind = entry_type(entry);
        let made = self.remove_existing_entry(kind.is_dir(), place, &relative).and_then(|present_dir| match kind {
            tar::EntryType::Link => create_hard_link(base, entry, place),
            tar::EntryType::Directory => create_directory(place, present_dir, &attributes),
            tar::EntryType::Regular | tar::EntryType::Continuous | tar::EntryType::GNUSparse => {
                create_file(entry, sparse, place, &attributes)
            }
            _ => create_special_file(entry, place, &attributes),
        });
        made.map_err(|error| error.context(relative.display()))
    }

    /// Checks that the directory is on a writable mount.
    ///
    /// # Errors
    /// The mount is read-only. The message matches Docker's.
    pub(crate) fn check_writable(&self, directory: &OwnedFd) -> Result<()> {
        let mounted = rustix::fs::fstatvfs(directory).map_err(std::io::Error::from)?;
        if !mounted.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Ok(());
        }
        let root = self.view.tree.open_in_root("/", OFlags::PATH)?;
        Err(read_only_error(mount_id(directory.as_fd())? == mount_id(root.as_fd())?))
    }

    /// Removes any existing file that an archive entry would overwrite. If both are directories, keeps the existing one
    /// so that their contents merge, and returns `true`.
    fn remove_existing_entry(
        &self,
        is_dir: bool,
        ParentDirAndName { parent, name }: ParentDirAndName<'_>,
        relative: &Path,
    ) -> Result<bool> {
        let present = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).ok();
        let Some(present) = present else { return Ok(false) };
        let present_dir = FileType::from_raw_mode(present.st_mode) == FileType::Directory;
        if present_dir && is_dir {
            self.check_writable(&dir_walk::open_dir_no_symlinks(parent, name).map_err(std::io::Error::from)?)?;
            return Ok(true);
        }
        if present_dir != is_dir && self.keep_kinds {
            let what = if present_dir { "directory with non-directory" } else { "non-directory with directory" };
            return Err(Error::invalid(format!("cannot overwrite {what}")));
        }
        if contains_mount_point(parent, name, present_dir)? {
            let place = Path::new(&self.path).join(relative);
            return Err(Error::conflict(format!(
                "unlinkat {}: device or resource busy: something is mounted there, so write to its source instead",
                place.display()
            )));
        }
        dir_walk::remove_tree(parent, name.as_os_str()).map_err(std::io::Error::from)?;
        Ok(false)
    }
}

/// A file's location, given as an open parent directory and a name, as the `*at` system calls take it.
#[derive(Clone, Copy)]
struct ParentDirAndName<'a> {
    parent: BorrowedFd<'a>,
    name: &'a Path,
}

/// Normalizes an archive entry's name to a relative path. Rejects `..`.
fn sanitize_entry_path(name: &[u8]) -> Result<PathBuf> {
    let path = Path::new(OsStr::from_bytes(name));
    if path.components().any(|part| matches!(part, Component::ParentDir)) {
        return Err(Error::invalid(format!("invalid path in archive: {}", path.display())));
    }
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

fn read_only_error(is_root: bool) -> Error {
    let what = if is_root { "container rootfs" } else { "mounted volume" };
    Error::forbidden(format!("{what} is marked read-only"))
}

/// Returns the mount id of an open file.
fn mount_id(fd: BorrowedFd<'_>) -> Result<u64> {
    let found = rustix::fs::statx(fd, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID);
    Ok(found.map_err(std::io::Error::from)?.stx_mnt_id)
}

/// Whether the entry `name` of `parent` is or contains a mount point. Removing such an entry would also delete the
/// mounted files.
fn contains_mount_point(parent: BorrowedFd<'_>, name: &Path, is_directory: bool) -> std::io::Result<bool> {
    if is_mount_point(parent, name)? || !is_directory {
        return is_mount_point(parent, name);
    }
    let root = dir_walk::open_dir_no_symlinks(parent, name)?;
    let mut found = false;
    let walked = dir_walk::walk_tree(
        root.as_fd(),
        |_, _| Ok::<bool, skep_image::ImageError>(true),
        |node| {
            found |= is_mount_point(node.parent, Path::new(node.name)).unwrap_or(false);
            Ok(())
        },
    );
    walked.map_err(std::io::Error::other)?;
    Ok(found)
}

/// Creates a hard link to an existing or previously unpacked file.
fn create_hard_link(base: &RootfsSubdir, entry: &tar::Entry<'_, impl Read>, place: ParentDirAndName<'_>) -> Result<()> {
    let target = sanitize_entry_path(&entry.link_name_bytes().unwrap_or_default())?;
    let name = target.file_name().ok_or_else(|| Error::invalid("link without a target"))?;
    let parent = base.open_or_create_dirs(target.parent().unwrap_or_else(|| Path::new("")))?;
    let linked = rustix::fs::linkat(&parent, name, place.parent, place.name, AtFlags::empty());
    linked.map_err(|errno| Error::from(std::io::Error::from(errno)).context(format!("link to {}", target.display())))
}

fn create_directory(
    ParentDirAndName { parent, name }: ParentDirAndName<'_>,
    is_present: bool,
    attributes: &TarEntryAttributes,
) -> Result<()> {
    if !is_present {
        rustix::fs::mkdirat(parent, name, attributes.mode).map_err(std::io::Error::from)?;
    }
    let fd = dir_walk::open_dir_no_symlinks(parent, name).map_err(std::io::Error::from)?;
    apply_attributes(fd.as_fd(), attributes)?;
    Ok(set_file_times(&fd, attributes.modified)?)
}

fn create_file(
    entry: &mut tar::Entry<'_, impl Read>,
    sparse: Option<SparseFile>,
    ParentDirAndName { parent, name }: ParentDirAndName<'_>,
    attributes: &TarEntryAttributes,
) -> Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let fd = rustix::fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR).map_err(std::io::Error::from)?;
    let mut file = File::from(fd);
    let size = sparse.as_ref().map_or_else(|| entry.size(), |sparse| sparse.size);
    match sparse {
        Some(sparse) => sparse.write_data_ranges(entry, &mut file).and_then(|()| file.set_len(size))?,
        None if std::io::copy(entry, &mut file)? < size => {
            return Err(Error::invalid("the archive ends in the middle of the file"));
        }
        None => {}
    }
    apply_attributes(file.as_fd(), attributes)?;
    Ok(set_file_times(&file, attributes.modified)?)
}

/// Creates a symlink, FIFO or device node, without opening it for I/O.
fn create_special_file(
    entry: &tar::Entry<'_, impl Read>,
    ParentDirAndName { parent, name }: ParentDirAndName<'_>,
    attributes: &TarEntryAttributes,
) -> Result<()> {
    let header = entry.header();
    let device = |kind| -> std::io::Result<(FileType, u64)> {
        let major = header.device_major()?;
        let minor = header.device_minor()?;
        Ok((kind, rustix::fs::makedev(major.unwrap_or_default(), minor.unwrap_or_default())))
    };
    let node = match header.entry_type() {
        tar::EntryType::Symlink => None,
        tar::EntryType::Fifo => Some((FileType::Fifo, 0)),
        tar::EntryType::Char => Some(device(FileType::CharacterDevice)?),
        tar::EntryType::Block => Some(device(FileType::BlockDevice)?),
        kind => return Err(Error::invalid(format!("entries of type {kind:?} cannot be copied into a container"))),
    };
    let made = match node {
        None => {
            let target = entry.link_name_bytes().ok_or_else(|| Error::invalid("link without a target"))?;
            rustix::fs::symlinkat(OsStr::from_bytes(&target), parent, name)
        }
        Some((kind, device)) => rustix::fs::mknodat(parent, name, kind, attributes.mode, device),
    };
    made.map_err(std::io::Error::from)?;
    let nofollow = AtFlags::SYMLINK_NOFOLLOW;
    rustix::fs::chownat(parent, name, Some(attributes.uid), Some(attributes.gid), nofollow)
        .map_err(std::io::Error::from)?;
    if node.is_some() {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(parent, name, flags, Mode::empty()).map_err(std::io::Error::from)?;
        // Use the descriptor, so that the name cannot be swapped for a symlink meanwhile.
        std::fs::set_permissions(proc_fd_path(&fd), PermissionsExt::from_mode(attributes.mode.as_raw_mode()))?;
    }
    rustix::fs::utimensat(parent, name, &mtime_to_timestamps(attributes.modified), nofollow)
        .map_err(std::io::Error::from)?;
    Ok(())
}
