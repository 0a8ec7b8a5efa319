//! Packs a directory into a reproducible tar: equal content gives equal bytes, wherever it is stored.
//!
//! Order, owners, modes, modification times in whole seconds, hard links and extended attributes are kept; anything
//! that differs between copies of the same content is not. The directory may belong to a running container and is
//! untrusted, so all access goes through directory descriptors and no symlink is followed.
//!
//! A layer is packed completely or not at all. A container's files may change meanwhile: removed files are skipped, and
//! growing files are cut at the size in their header.

use super::dir_walk::{self, WalkEntry};
use super::error::{ImageError, ImageResult};
use super::sparse_tar_writer::{self, SparseEntryContent};
use super::tar_header::{fill_header_field, fill_header_from_stat, header_from_stat, pax_record_for_negative_mtime};
use super::tar_io_adapters::{AbortableWriter, ExactSizeReader};
use super::whiteout;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use skep_fs::detached_mounts::{is_mount_point, reopen_if_regular_file};
use skep_model::shim_protocol::UserNamespaceIdRange;
use skep_model::xattr_names::escape_xattr_name;
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

/// Maximum length of a name or link target in a tar header. Longer ones get a separate GNU entry.
const HEADER_NAME_BYTES_MAX: usize = 100;
/// The kernel's size limit for one xattr value and for the list of xattr names.
const XATTR_BYTES_MAX: usize = 64 * 1024;
/// The extended attribute that holds file capabilities.
const CAPABILITY_XATTR: &str = "security.capability";
/// Magic numbers of kernel file systems, from `linux/magic.h`: proc, sysfs, cgroup, cgroup2, devpts, mqueue, debugfs,
/// tracefs, securityfs, bpf.
const KERNEL_FILESYSTEMS: [u32; 10] = [
    0x9fa0,
    0x6265_6572,
    0x0027_e0eb,
    0x6367_7270,
    0x1cd1,
    0x1980_0202,
    0x6462_6720,
    0x7472_6163,
    0x7363_6673,
    0xcafe_4a11,
];

type ShouldSkipEntryFn = Box<dyn FnMut(&Path, &Stat) -> bool>;

/// How a volume is packed.
pub struct VolumePackOptions {
    /// A callback that returns `true` to leave a file out of the archive. It is called before each regular file is
    /// read, except for files with multiple hard links.
    pub skip: ShouldSkipEntryFn,
    /// The limit on the total size of the files written as sparse tar entries. Once it is reached, the holes of further
    /// files are written as zeros.
    pub sparse_bytes_max: u64,
}

impl Default for VolumePackOptions {
    fn default() -> Self {
        Self { skip: Box::new(|_, _| false), sparse_bytes_max: u64::MAX }
    }
}

/// The kind of directory being packed.
pub(crate) enum PackedDirectoryKind {
    /// An image layer. Overlayfs whiteouts and opaque directories become `.wh.` entries.
    Layer {
        /// Paths to exclude.
        without: BTreeSet<PathBuf>,
    },
    Container(ContainerPackOptions),
    /// A volume, packed with all attributes and exact times. An unreadable file is an error.
    Volume(VolumePackOptions),
}

/// Options for packing files from a container.
pub struct ContainerPackOptions {
    /// The name of the directory itself in the archive.
    pub name: PathBuf,
    /// The directory's path inside the container.
    pub place: PathBuf,
    /// Whether to pack each mount point as an empty file or directory.
    pub without_mounts: bool,
    /// The container's user namespace range, if host owners must be translated to container IDs.
    pub users: Option<UserNamespaceIdRange>,
}

/// Packs the content of `directory`, without the directory itself, into `out` and returns `out`.
pub(crate) fn pack_layer<W: Write>(directory: &Path, out: W) -> ImageResult<W> {
    pack_layer_excluding_paths(directory, BTreeSet::new(), out)
}

/// Packs a directory like [`pack_layer`], excluding the paths in `without` (relative to `directory`).
pub(crate) fn pack_layer_excluding_paths<W: Write>(
    directory: &Path,
    without: BTreeSet<PathBuf>,
    out: W,
) -> ImageResult<W> {
    let root = dir_walk::open_root_dir(directory)?;
    let mut packer = TarPacker::new(PackedDirectoryKind::Layer { without }, out);
    packer.pack_contents(root.as_fd())?;
    packer.finish()
}

/// Packs a container's directory and its content. If `files.name` is empty, packs only the content.
pub fn pack_container_dir<W: Write>(directory: &OwnedFd, files: ContainerPackOptions, out: W) -> ImageResult<W> {
    pack_container_dirs([(directory, files)].into_iter(), out)
}

/// Packs several directories into one archive, each like [`pack_container_dir`].
pub(crate) fn pack_container_dirs<'a, W: Write>(
    trees: impl Iterator<Item = (&'a OwnedFd, ContainerPackOptions)>,
    out: W,
) -> ImageResult<W> {
    let mut packer = TarPacker::new(PackedDirectoryKind::Layer { without: BTreeSet::new() }, out);
    for (directory, files) in trees {
        let stat =
            rustix::fs::fstat(directory).map_err(|e| ImageError::wrap_file_error("reading", &files.place)(e.into()))?;
        let mut name = files.name.as_os_str().to_owned();
        packer.content = PackedDirectoryKind::Container(files);
        if !name.is_empty() {
            name.push(if name == "/" { "" } else { "/" });
            let header = header_from_stat(&stat, EntryType::Directory);
            packer.write_entry(
                Path::new(&name),
                header,
                None,
                &pax_record_for_negative_mtime(&stat),
                std::io::empty(),
            )?;
        }
        packer.pack_contents(directory.as_fd())?;
    }
    packer.finish()
}

/// Packs a volume: its root directory as `./`, then its content.
pub fn pack_volume<W: Write>(directory: &Path, options: VolumePackOptions, out: W) -> ImageResult<W> {
    let root = dir_walk::open_root_dir(directory)?;
    let name = OsStr::new(".");
    let parent = root.as_fd();
    let stat = rustix::fs::fstat(&root).map_err(|e| ImageError::wrap_file_error("reading", directory)(e.into()))?;
    let mut packer = TarPacker::new(PackedDirectoryKind::Volume(options), out);
    packer.pack_directory(&WalkEntry { path: Path::new(name), parent, name, stat })?;
    packer.pack_contents(parent)?;
    packer.finish()
}

/// Packs a single non-directory file of a container.
pub fn pack_container_file<W: Write>(
    parent: &OwnedFd,
    base: &OsStr,
    files: ContainerPackOptions,
    out: W,
) -> ImageResult<W> {
    let stat = rustix::fs::statat(parent, base, AtFlags::SYMLINK_NOFOLLOW);
    let stat = stat.map_err(|e| ImageError::wrap_file_error("reading", &files.place)(e.into()))?;
    let mut packer = TarPacker::new(PackedDirectoryKind::Container(files), out);
    packer.pack_entry(&WalkEntry { path: Path::new(""), parent: parent.as_fd(), name: base, stat })?;
    packer.finish()
}

struct TarPacker<W: Write> {
    builder: tar::Builder<AbortableWriter<W>>,
    content: PackedDirectoryKind,
    /// The first archive name of each hard-linked file, by device and inode.
    seen: HashMap<(u64, u64), PathBuf>,
}

impl<W: Write> TarPacker<W> {
    fn new(content: PackedDirectoryKind, out: W) -> Self {
        let builder = tar::Builder::new(AbortableWriter { inner: out, is_broken: false });
        Self { builder, content, seen: HashMap::new() }
    }

    fn finish(self) -> ImageResult<W> {
        let out = self.builder.into_inner().map_err(ImageError::wrap_io_error("writing the archive"))?;
        Ok(out.inner)
    }

    fn pack_contents(&mut self, root: BorrowedFd<'_>) -> ImageResult<()> {
        let reasons = if self.is_packing_container() { &dir_walk::UNREACHABLE[..] } else { &[] };
        let packer = std::cell::RefCell::new(&mut *self);
        let walked = dir_walk::walk_tree_skipping_errors(
            root,
            reasons,
            |path, fd| packer.borrow_mut().enter_directory(path, fd),
            |node| packer.borrow_mut().pack_entry(node),
        );
        // Stop the builder from writing an end marker after an incomplete archive.
        self.builder.get_mut().is_broken = walked.is_err();
        walked
    }

    /// Called before descending into a directory. Returns whether to pack its content.
    fn enter_directory(&mut self, path: &Path, directory: BorrowedFd<'_>) -> ImageResult<bool> {
        match &self.content {
            PackedDirectoryKind::Layer { .. } if is_opaque_dir(directory) => {
                self.write_whiteout(&path.join(whiteout::OPAQUE_NAME)).map(|()| true)
            }
            PackedDirectoryKind::Layer { .. } | PackedDirectoryKind::Volume(_) => Ok(true),
            PackedDirectoryKind::Container(_) if path.as_os_str().is_empty() => Ok(!is_on_pseudo_filesystem(directory)),
            PackedDirectoryKind::Container(files) => {
                let is_covered = files.without_mounts && is_mount_point(directory, Path::new("")).unwrap_or(false);
                Ok(!is_covered && !is_pseudo_fs_directory(&files.place.join(path), directory))
            }
        }
    }

    fn pack_entry(&mut self, node: &WalkEntry<'_>) -> ImageResult<()> {
        if let PackedDirectoryKind::Layer { without } = &self.content {
            if without.contains(node.path) {
                return Ok(());
            }
            if node.is_whiteout() {
                return self.write_whiteout(&node.path.with_file_name(whiteout::whiteout_name(node.name)));
            }
            if whiteout::classify_whiteout(node.name).is_some() {
                return Err(pack_error(node, "names starting with .wh. mean deletion in a layer"));
            }
        }
        let is_special = !matches!(node.file_type(), FileType::RegularFile | FileType::Directory | FileType::Socket);
        if is_special
            && matches!(self.content, PackedDirectoryKind::Volume(_))
            && self.try_pack_hard_link(node.path, &node.stat)?
        {
            return Ok(());
        }
        let kind = match node.file_type() {
            FileType::RegularFile => return self.pack_regular_file(node),
            FileType::Directory => return self.pack_directory(node),
            FileType::Symlink => return self.pack_symlink(node),
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            FileType::Fifo => EntryType::Fifo,
            // A socket means nothing without the process that listens on it.
            FileType::Socket | FileType::Unknown => return Ok(()),
        };
        let mut header = header_from_stat(&node.stat, kind);
        let set_device = |header: &mut Header| -> std::io::Result<()> {
            header.set_device_major(rustix::fs::major(node.stat.st_rdev))?;
            header.set_device_minor(rustix::fs::minor(node.stat.st_rdev))
        };
        set_device(&mut header).map_err(|e| pack_error(node, e))?;
        self.write_entry(&self.name_in_archive(node), header, None, &self.pax_mtime_records(node), std::io::empty())
    }

    /// Returns the name that a directory entry gets in the archive.
    fn name_in_archive(&self, node: &WalkEntry<'_>) -> PathBuf {
        match &self.content {
            PackedDirectoryKind::Layer { .. } | PackedDirectoryKind::Volume(_) => node.path.to_owned(),
            PackedDirectoryKind::Container(files) if node.path.as_os_str().is_empty() => files.name.clone(),
            PackedDirectoryKind::Container(files) => files.name.join(node.path),
        }
    }

    /// Returns a pax `mtime` record if the file's time is before 1970 (see [`pax_record_for_negative_mtime`]). Files of
    /// image layers never get one, because a layer's tar must stay identical across skep versions.
    fn pax_mtime_records(&self, node: &WalkEntry<'_>) -> Vec<(String, Vec<u8>)> {
        match (&self.content, node.stat.st_mtime, node.stat.st_mtime_nsec) {
            (PackedDirectoryKind::Layer { .. }, ..) => Vec::new(),
            (PackedDirectoryKind::Volume(_), seconds @ 0.., nanos) => {
                vec![("mtime".into(), format!("{seconds}.{nanos:09}").into())]
            }
            _ => pax_record_for_negative_mtime(&node.stat),
        }
    }

    /// Writes a whiteout entry. Owner and time are fixed, because they differ between copies of a layer.
    fn write_whiteout(&mut self, path: &Path) -> ImageResult<()> {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Regular);
        header.set_size(0);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        self.write_entry(path, header, None, &[], std::io::empty())
    }

    fn pack_directory(&mut self, node: &WalkEntry<'_>) -> ImageResult<()> {
        let Some(fd) = self.open_entry(node, OFlags::DIRECTORY)? else { return Ok(()) };
        let xattrs = self.pax_records(node, &fd)?;
        let mut path = self.name_in_archive(node).into_os_string();
        path.push("/");
        self.write_entry(
            Path::new(&path),
            header_from_stat(&node.stat, EntryType::Directory),
            None,
            &xattrs,
            std::io::empty(),
        )
    }

    fn pack_symlink(&mut self, node: &WalkEntry<'_>) -> ImageResult<()> {
        let target = match rustix::fs::readlinkat(node.parent, node.name, Vec::new()) {
            Err(Errno::NOENT | Errno::INVAL) if self.may_files_change_while_packing() => return Ok(()),
            other => other.map_err(|e| pack_error(node, e))?,
        };
        let header = header_from_stat(&node.stat, EntryType::Symlink);
        self.write_entry(
            &self.name_in_archive(node),
            header,
            Some(target.to_bytes()),
            &self.pax_mtime_records(node),
            std::io::empty(),
        )
    }

    fn pack_regular_file(&mut self, node: &WalkEntry<'_>) -> ImageResult<()> {
        let name = self.name_in_archive(node);
        if let PackedDirectoryKind::Volume(VolumePackOptions { skip, .. }) = &mut self.content
            && node.stat.st_nlink == 1
            && skip(node.path, &node.stat)
        {
            return Ok(());
        }
        if let PackedDirectoryKind::Container(ContainerPackOptions { without_mounts: true, .. }) = &self.content
            && is_mount_point(node.parent, Path::new(node.name)).unwrap_or(false)
        {
            return self.write_entry(
                &name,
                header_from_stat(&node.stat, EntryType::Regular),
                None,
                &[],
                std::io::empty(),
            );
        }
        let Some(fd) = self.open_entry(node, OFlags::PATH)? else { return Ok(()) };
        let stat = rustix::fs::fstat(&fd).map_err(|e| pack_error(node, e))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return if self.may_files_change_while_packing() {
                Ok(())
            } else {
                Err(pack_error(node, "it changed while being read"))
            };
        }
        let mut xattrs = self.pax_records(node, &fd)?;
        if self.try_pack_hard_link(&name, &stat)? {
            return Ok(());
        }
        let file = File::from(fd);
        let size = u64::try_from(stat.st_size).unwrap_or(0);
        if let PackedDirectoryKind::Volume(options) = &mut self.content
            && size <= options.sparse_bytes_max
            && let Some(pieces) =
                sparse_tar_writer::data_ranges_if_sparse(&file, &stat).map_err(|e| pack_error(node, e))?
        {
            options.sparse_bytes_max -= size;
            let content = SparseEntryContent::new(file, size, pieces);
            xattrs.extend(content.pax_records(&name));
            // GNU tar looks for these records only before a POSIX header.
            let mut header = fill_header_from_stat(Header::new_ustar(), &stat, EntryType::Regular);
            header.set_size(content.size_in_archive());
            return self.write_entry(Path::new(sparse_tar_writer::PLACEHOLDER_NAME), header, None, &xattrs, content);
        }
        let mut header = header_from_stat(&stat, EntryType::Regular);
        header.set_size(size);
        let mut content = ExactSizeReader { file, left: size, may_shrink: self.may_files_change_while_packing() };
        self.write_entry(&name, header, None, &xattrs, &mut content)
    }

    /// Writes a hard link if the archive already has this inode under another name. Returns whether it did.
    fn try_pack_hard_link(&mut self, name: &Path, stat: &Stat) -> ImageResult<bool> {
        if stat.st_nlink <= 1 {
            return Ok(false);
        }
        let identity = (stat.st_dev, stat.st_ino);
        let Some(first) = self.seen.get(&identity).cloned() else {
            self.seen.insert(identity, name.to_owned());
            return Ok(false);
        };
        let target = first.as_os_str().as_bytes();
        self.write_entry(name, header_from_stat(stat, EntryType::Link), Some(target), &[], std::io::empty())?;
        Ok(true)
    }

    /// Whether files in the source directory can change while it is being packed.
    fn may_files_change_while_packing(&self) -> bool {
        !matches!(self.content, PackedDirectoryKind::Layer { .. })
    }

    fn is_packing_volume(&self) -> bool {
        matches!(self.content, PackedDirectoryKind::Volume { .. })
    }

    fn is_packing_container(&self) -> bool {
        matches!(self.content, PackedDirectoryKind::Container(_))
    }

    /// Opens a directory entry for reading. Returns `None` if the entry has disappeared. Also returns `None` for a
    /// container's file that cannot be read, which happens because file systems such as FUSE can deny access even to
    /// root.
    ///
    /// If `flags` contains `OFlags::PATH`, the entry is opened with `O_PATH` first, and reopened for reading only if it
    /// is still a regular file. This guards against a device or pipe having replaced it.
    fn open_entry(&self, node: &WalkEntry<'_>, flags: OFlags) -> ImageResult<Option<OwnedFd>> {
        let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = rustix::fs::openat(node.parent, node.name, flags, Mode::empty());
        let reopen = |found| {
            if flags.contains(OFlags::PATH) { Ok(reopen_if_regular_file(&found)?.unwrap_or(found)) } else { Ok(found) }
        };
        match opened.and_then(reopen) {
            Ok(fd) => Ok(Some(fd)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) if self.is_packing_container() => {
                tracing::warn!(path = %self.name_in_archive(node).display(), %error, "left out of an archive");
                Ok(None)
            }
            Err(e) => Err(pack_error(node, e)),
        }
    }

    /// Returns a file's pax records: its modification time if the header cannot hold it, then its portable xattrs
    /// sorted by name. For a container's files, the only xattr kept is the file capabilities.
    fn pax_records(&self, node: &WalkEntry<'_>, fd: &OwnedFd) -> ImageResult<Vec<(String, Vec<u8>)>> {
        let mut buffer = vec![0_u8; XATTR_BYTES_MAX];
        if self.is_packing_container() {
            // Keep only file capabilities, which a binary needs. The unpacker may not be allowed to set others.
            let mut records = self.pax_mtime_records(node);
            if let Ok(length) = rustix::fs::fgetxattr(fd, CAPABILITY_XATTR, &mut buffer[..]) {
                records.push((format!("SCHILY.xattr.{CAPABILITY_XATTR}"), buffer[..length].to_vec()));
            }
            return Ok(records);
        }
        let length = match rustix::fs::flistxattr(fd, &mut buffer[..]) {
            Ok(length) => length,
            Err(Errno::NOTSUP) => return Ok(self.pax_mtime_records(node)),
            Err(e) => return Err(pack_error(node, e)),
        };
        let mut names: Vec<Vec<u8>> = buffer[..length].split(|byte| *byte == 0).map(<[u8]>::to_vec).collect();
        names.sort_unstable();
        let mut xattrs = self.pax_mtime_records(node);
        for name in names {
            if !self.may_files_change_while_packing() && is_redirect_or_metacopy(&name) {
                return Err(pack_error(
                    node,
                    "overlayfs keeps a part of it in the layers below (redirect_dir or metacopy)",
                ));
            }
            if !(whiteout::is_portable_xattr(&name)
                || (self.may_files_change_while_packing() && whiteout::is_overlay_xattr(&name)))
            {
                continue;
            }
            // A pax key must be UTF-8 and cannot contain `=`. Docker's readers know no escape for that.
            let Ok(key) = String::from_utf8(name) else { continue };
            let length = match rustix::fs::fgetxattr(fd, key.as_str(), &mut buffer[..]) {
                Ok(length) => length,
                Err(Errno::NODATA) => continue,
                Err(e) => return Err(pack_error(node, e)),
            };
            if self.is_packing_volume() {
                xattrs.push((format!("SCHILY.xattr.{}", escape_xattr_name(&key)), buffer[..length].to_vec()));
            } else if !key.contains('=') {
                xattrs.push((format!("SCHILY.xattr.{key}"), buffer[..length].to_vec()));
            }
        }
        Ok(xattrs)
    }

    fn write_entry(
        &mut self,
        path: &Path,
        mut header: Header,
        link: Option<&[u8]>,
        xattrs: &[(String, Vec<u8>)],
        content: impl Read,
    ) -> ImageResult<()> {
        if let PackedDirectoryKind::Container(ContainerPackOptions { users: Some(users), .. }) = &self.content {
            for (id, set) in [
                (header.uid(), Header::set_uid as fn(&mut Header, u64)),
                (header.gid(), Header::set_gid as fn(&mut Header, u64)),
            ] {
                let id = id.ok().and_then(|id| u32::try_from(id).ok()).unwrap_or(u32::MAX);
                set(&mut header, users.to_container_id(id).into());
            }
        }
        let write = || -> std::io::Result<()> {
            if !xattrs.is_empty() {
                self.builder.append_pax_extensions(xattrs.iter().map(|(k, v)| (k.as_str(), v.as_slice())))?;
            }
            let name = path.as_os_str().as_bytes();
            if let Some(link) = link {
                self.write_long_name(EntryType::GNULongLink, link)?;
                fill_header_field(&mut header.as_old_mut().linkname, link);
            }
            self.write_long_name(EntryType::GNULongName, name)?;
            fill_header_field(&mut header.as_old_mut().name, name);
            header.set_cksum();
            self.builder.append(&header, content)
        };
        write().map_err(|e| ImageError::Pack { name: path.display().to_string(), why: e.to_string() })
    }

    /// Writes a GNU long-name entry if `name` does not fit into the header.
    fn write_long_name(&mut self, kind: EntryType, name: &[u8]) -> std::io::Result<()> {
        if name.len() <= HEADER_NAME_BYTES_MAX {
            return Ok(());
        }
        let mut header = Header::new_gnu();
        fill_header_field(&mut header.as_old_mut().name, b"././@LongLink");
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(name.len() as u64 + 1);
        header.set_entry_type(kind);
        header.set_cksum();
        self.builder.append(&header, name.chain(&[0_u8][..]))
    }
}

fn pack_error(node: &WalkEntry<'_>, why: impl ToString) -> ImageError {
    ImageError::Pack { name: node.path.display().to_string(), why: why.to_string() }
}

/// Whether a container's directory is provided by the kernel or the runtime, like `/proc` and `/dev`, so that its
/// content is left out of an archive. `/dev` is still packed if it is itself the requested path.
fn is_pseudo_fs_directory(place: &Path, directory: BorrowedFd<'_>) -> bool {
    if place == Path::new("/dev") {
        return is_mount_point(directory, Path::new("")).unwrap_or(false);
    }
    is_on_pseudo_filesystem(directory)
}

/// Whether a file is on a kernel pseudo file system such as procfs or sysfs.
pub fn is_on_pseudo_filesystem(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| KERNEL_FILESYSTEMS.contains(&(found.f_type as u32)))
}

/// Whether a directory is marked opaque, hiding its content in lower layers.
pub fn is_opaque_dir(directory: BorrowedFd<'_>) -> bool {
    let mut value = [0_u8; 4];
    rustix::fs::fgetxattr(directory, whiteout::OPAQUE_XATTR, &mut value[..]).is_ok_and(|n| value[..n] == *b"y")
}

/// Whether `name` is the overlayfs xattr `redirect` or `metacopy`, both of which mean that a file's content is in a
/// lower layer.
fn is_redirect_or_metacopy(name: &[u8]) -> bool {
    let rest = name.strip_prefix(whiteout::OVERLAY_XATTR_PREFIX);
    rest.is_some_and(|rest| matches!(rest, b"redirect" | b"metacopy"))
}

#[cfg(test)]
#[path = "tar_packer_tests.rs"]
mod tests;
