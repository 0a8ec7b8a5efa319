//! Copies a directory tree with owners, modes, times, links and xattrs, to fill an empty volume from an image.
//!
//! A running container may share the volume and replace new directories with symlinks during the copy. The destination
//! is therefore accessed only through descriptors, without following symlinks.

use crate::detached_mounts::proc_fd_path;
use crate::openat2_retry::openat2;
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Copies the tree `from` into the existing, empty directory `to`.
pub fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    // Append a dot, because `from` may be a `/proc/self/fd` symlink.
    let source = from.join(".");
    let root = rustix::fs::open(to, PATH_ONLY | OFlags::DIRECTORY, Mode::empty())?;
    copy_metadata(&source, &root, &fs::metadata(&source)?)?;
    let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
    for entry in crate::walk_tree(&source).min_depth(1) {
        let entry = entry?;
        let relative = entry.path().strip_prefix(&source).map_err(io::Error::other)?;
        let (parent, name) = open_parent_dir(&root, relative)?;
        let metadata = entry.path().symlink_metadata()?;
        let inode = (metadata.is_file() && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
        if let Some(first) = inode.and_then(|inode| links.get(&inode)) {
            let (first_parent, first_name) = open_parent_dir(&root, first)?;
            rustix::fs::linkat(&first_parent, first_name, &parent, name, AtFlags::empty())?;
            continue;
        }
        links.extend(inode.map(|inode| (inode, relative.to_owned())));
        if let Some(copy) = copy_entry(entry.path(), &parent, name, &metadata)? {
            copy_metadata(entry.path(), &copy, &metadata)?;
        }
    }
    Ok(())
}

fn open_parent_dir<'a>(root: &OwnedFd, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let parent = Path::new(".").join(path.parent().unwrap_or_else(|| Path::new("")));
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok((openat2(root, parent, PATH_ONLY | OFlags::DIRECTORY, resolve)?, name))
}

/// Copies one entry with its content and returns the open copy, or `None` if the entry is skipped.
fn copy_entry(from: &Path, parent: &OwnedFd, name: &OsStr, metadata: &Metadata) -> io::Result<Option<OwnedFd>> {
    let kind = FileType::from_raw_mode(metadata.mode());
    match kind {
        FileType::RegularFile => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let mut copy = File::from(rustix::fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
            io::copy(&mut File::open(from)?, &mut copy)?;
            return Ok(Some(copy.into()));
        }
        FileType::Directory => rustix::fs::mkdirat(parent, name, Mode::RWXU)?,
        FileType::Symlink => rustix::fs::symlinkat(fs::read_link(from)?, parent, name)?,
        FileType::Fifo | FileType::CharacterDevice | FileType::BlockDevice => {
            rustix::fs::mknodat(parent, name, kind, Mode::empty(), metadata.rdev())?;
        }
        // A socket without its listener is of no use.
        FileType::Socket | FileType::Unknown => return Ok(None),
    }
    let copy = rustix::fs::openat(parent, name, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty())?;
    if FileType::from_raw_mode(rustix::fs::fstat(&copy)?.st_mode) != kind {
        return Err(io::Error::other(format!("{} was replaced while it was being copied", name.display())));
    }
    Ok(Some(copy))
}

fn copy_metadata(from: &Path, to: &OwnedFd, metadata: &Metadata) -> io::Result<()> {
    let uid = Uid::from_raw(metadata.uid());
    let gid = Gid::from_raw(metadata.gid());
    rustix::fs::chownat(to, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
    if metadata.is_symlink() {
        return Ok(());
    }
    let to = proc_fd_path(to);
    // Set the mode after the owner, because `chown` clears setuid.
    fs::set_permissions(&to, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
    copy_xattrs(from, &to)?;
    let times = Timestamps {
        last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
        last_modification: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
    };
    Ok(rustix::fs::utimensat(CWD, &to, &times, AtFlags::empty())?)
}

/// Copies xattrs, skipping those that the destination's file system does not support.
fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let names = match xattr::list(from) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTSUP) => return Ok(()),
        names => names?,
    };
    for name in names {
        let Some(value) = xattr::get(from, &name)? else { continue };
        match rustix::fs::setxattr(to, &name, &value, XattrFlags::empty()) {
            Ok(()) => {}
            // The file system does not support the attribute, or refuses it, as NFS does with root squashing. The
            // volume must stay usable.
            Err(error @ (Errno::NOTSUP | Errno::PERM | Errno::ACCESS)) => {
                tracing::warn!(path = %from.display(), name = %name.display(), %error, "skipping an extended attribute");
            }
            Err(error) => {
                let text =
                    format!("cannot copy the extended attribute {} of {}: {error}", name.display(), from.display());
                return Err(io::Error::new(error.kind(), text));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_links_and_contents_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("a");
        let to = dir.path().join("b");
        fs::create_dir_all(from.join("sub")).unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(from.join("sub/f"), "x").unwrap();
        fs::set_permissions(from.join("sub/f"), fs::Permissions::from_mode(0o4711)).unwrap();
        fs::set_permissions(&from, fs::Permissions::from_mode(0o1777)).unwrap();
        std::os::unix::fs::symlink("/nowhere", from.join("link")).unwrap();
        fs::hard_link(from.join("sub/f"), from.join("other")).unwrap();
        copy_tree(&from, &to).unwrap();
        assert_eq!(fs::read_to_string(to.join("sub/f")).unwrap(), "x");
        assert_eq!(fs::metadata(to.join("sub/f")).unwrap().mode() & 0o7777, 0o4711);
        assert_eq!(fs::metadata(&to).unwrap().mode() & 0o7777, 0o1777);
        assert_eq!(fs::read_link(to.join("link")).unwrap(), Path::new("/nowhere"));
        assert_eq!(fs::metadata(to.join("other")).unwrap().nlink(), 2, "one file with two names");
    }

    #[test]
    fn a_link_in_the_destination_is_never_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to, outside] = ["from", "to", "outside"].map(|name| dir.path().join(name));
        [&from, &to, &outside].into_iter().for_each(|path| fs::create_dir(path).unwrap());
        fs::write(from.join("file"), "image").unwrap();
        // Simulates a container that plants a symlink after the volume was found empty.
        std::os::unix::fs::symlink(outside.join("file"), to.join("file")).unwrap();
        assert!(copy_tree(&from, &to).is_err());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}
