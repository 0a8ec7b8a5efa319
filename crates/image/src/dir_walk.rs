//! Walks and removes untrusted directory trees, using directory descriptors, never following symlinks, and without
//! recursion.

use super::error::{ImageError, ImageResult};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, RenameFlags, ResolveFlags, Stat};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Maximum number of entries in one tree. More is an attack or a mistake.
pub(crate) const TREE_ENTRIES_MAX: u64 = 20_000_000;

/// The errors that a FUSE or network file system returns when it denies access even to root, or has lost its
/// connection.
pub(crate) const UNREACHABLE: [Errno; 3] = [Errno::ACCESS, Errno::NOTCONN, Errno::STALE];

/// One entry of a directory being walked.
pub struct WalkEntry<'a> {
    /// The entry's path relative to the walked root.
    pub path: &'a Path,
    /// The directory that contains the entry.
    pub parent: BorrowedFd<'a>,
    pub name: &'a OsStr,
    pub stat: Stat,
}

impl WalkEntry<'_> {
    pub fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    /// Whether this is an overlayfs whiteout: a character device 0/0.
    pub fn is_whiteout(&self) -> bool {
        self.file_type() == FileType::CharacterDevice && self.stat.st_rdev == 0
    }
}

/// Opens a directory as the root for descriptor-based operations.
pub fn open_root_dir(path: &Path) -> ImageResult<OwnedFd> {
    rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .map_err(|e| ImageError::wrap_file_error("opening", path)(e.into()))
}

/// Opens a directory below `root` without following any symbolic link.
pub fn open_dir_no_symlinks(root: BorrowedFd<'_>, path: &Path) -> rustix::io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let how = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    skep_fs::openat2_retry::openat2(root, path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, how)
}

/// Calls `visit` for every entry below `root`, parents before children, in an order determined by names alone. `enter`
/// is called for each directory and returns whether to descend into it.
pub fn walk_tree<E: From<ImageError>>(
    root: BorrowedFd<'_>,
    enter: impl FnMut(&Path, BorrowedFd<'_>) -> Result<bool, E>,
    visit: impl FnMut(&WalkEntry<'_>) -> Result<(), E>,
) -> Result<(), E> {
    walk_tree_skipping_errors(root, &[], enter, visit)
}

/// Walks a tree like [`walk_tree`], skipping entries that fail with one of the errors in `reasons`.
pub(crate) fn walk_tree_skipping_errors<E: From<ImageError>>(
    root: BorrowedFd<'_>,
    reasons: &[Errno],
    mut enter: impl FnMut(&Path, BorrowedFd<'_>) -> Result<bool, E>,
    mut visit: impl FnMut(&WalkEntry<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut pending = vec![PathBuf::new()];
    let mut count = 0_u64;
    while let Some(directory) = pending.pop() {
        let fd = match open_dir_no_symlinks(root, &directory) {
            Ok(fd) => fd,
            // A running container may remove or replace a directory during the walk.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) if !directory.as_os_str().is_empty() => continue,
            Err(error) if reasons.contains(&error) && !directory.as_os_str().is_empty() => continue,
            Err(e) => return Err(ImageError::wrap_file_error("opening", &directory)(e.into()).into()),
        };
        if !enter(&directory, fd.as_fd())? {
            continue;
        }
        let mut children = Vec::new();
        for name in sorted_entry_names(&fd, &directory)? {
            count += 1;
            if count > TREE_ENTRIES_MAX {
                return Err(ImageError::Limit(format!("more than {TREE_ENTRIES_MAX} files")).into());
            }
            let stat = match rustix::fs::statat(&fd, name.as_os_str(), AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => stat,
                Err(Errno::NOENT) => continue,
                Err(error) if reasons.contains(&error) => continue,
                Err(e) => return Err(ImageError::wrap_file_error("reading", &directory.join(&name))(e.into()).into()),
            };
            let path = directory.join(&name);
            let node = WalkEntry { path: &path, parent: fd.as_fd(), name: &name, stat };
            visit(&node)?;
            if node.file_type() == FileType::Directory {
                children.push(path);
            }
        }
        pending.extend(children.into_iter().rev());
    }
    Ok(())
}

fn sorted_entry_names(directory: &OwnedFd, path: &Path) -> ImageResult<Vec<OsString>> {
    let mut names = read_entry_names(directory).map_err(|e| ImageError::wrap_file_error("listing", path)(e.into()))?;
    names.sort_unstable();
    Ok(names)
}

/// Returns all names in a directory, collected up front so that the caller can modify it.
pub fn read_entry_names(directory: &OwnedFd) -> rustix::io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = entry?.file_name().to_bytes().to_vec();
        if name != b"." && name != b".." {
            names.push(OsString::from_vec(name));
        }
    }
    Ok(names)
}

/// Removes `name` in `parent` recursively. A missing name is not an error.
///
/// Instead of recursing, this moves each nested directory up out of the tree and then empties these directories one by
/// one. Neither the stack nor the number of open files therefore grows with the tree's depth.
pub fn remove_tree(parent: BorrowedFd<'_>, name: &OsStr) -> rustix::io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => return Ok(()),
        Err(Errno::ISDIR | Errno::PERM) => {}
        Err(e) => return Err(e),
    }
    let mut pending = vec![name.to_owned()];
    let mut moved = 0_u64;
    while let Some(directory) = pending.pop() {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(parent, directory.as_os_str(), flags, Mode::empty())?;
        for child in read_entry_names(&fd)? {
            match rustix::fs::unlinkat(&fd, child.as_os_str(), AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(Errno::ISDIR | Errno::PERM) => {
                    pending.push(move_entry_with_unique_name(&fd, &child, parent, &mut moved)?)
                }
                Err(e) => return Err(e),
            }
        }
        rustix::fs::unlinkat(parent, directory.as_os_str(), AtFlags::REMOVEDIR)?;
    }
    Ok(())
}

/// Moves the entry `child` from the directory `from` into the directory `to` under an unused name, and returns that
/// name.
fn move_entry_with_unique_name(
    from: &OwnedFd,
    child: &OsStr,
    to: BorrowedFd<'_>,
    moved: &mut u64,
) -> rustix::io::Result<OsString> {
    loop {
        *moved += 1;
        let target = OsString::from(format!(".removing-{moved}"));
        match rustix::fs::renameat_with(from, child, to, target.as_os_str(), RenameFlags::NOREPLACE) {
            Ok(()) => return Ok(target),
            Err(Errno::EXIST) => {}
            Err(e) => return Err(e),
        }
    }
}

/// Removes a trusted path recursively, using [`remove_tree`].
pub fn remove_path_recursively(path: &Path) -> ImageResult<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(ImageError::Limit(format!("refusing to remove {}", path.display())));
    };
    match rustix::fs::open(parent, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
        Ok(fd) => remove_tree(fd.as_fd(), name).map_err(|e| ImageError::wrap_file_error("removing", path)(e.into())),
        Err(Errno::NOENT) => Ok(()),
        Err(e) => Err(ImageError::wrap_file_error("opening", parent)(e.into())),
    }
}

/// Opens a directory, resolving symlinks as if `root` were the root directory.
pub(crate) fn open_dir_in_root(root: &OwnedFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let how = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    skep_fs::openat2_retry::openat2(root, path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, how)
}

/// Returns the total size of the files below a directory, counting hard-linked files once. Blocking.
pub fn total_file_size(directory: &Path) -> skep_model::Result<u64> {
    let root = open_root_dir(directory)?;
    let mut seen = BTreeSet::new();
    let mut total = 0_u64;
    walk_tree(
        root.as_fd(),
        |_, _| Ok::<bool, skep_model::Error>(true),
        |node| {
            let counts = matches!(node.file_type(), FileType::RegularFile | FileType::Symlink);
            if counts && (node.stat.st_nlink == 1 || seen.insert((node.stat.st_dev, node.stat.st_ino))) {
                total += u64::try_from(node.stat.st_size).unwrap_or(0);
            }
            Ok(())
        },
    )?;
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_shows_parents_first_and_never_leaves_through_links() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("b/c")).unwrap();
        std::fs::write(dir.path().join("b/c/x"), "1").unwrap();
        std::fs::write(dir.path().join("a"), "1").unwrap();
        std::os::unix::fs::symlink("/etc", dir.path().join("b/etc")).unwrap();
        let root = open_root_dir(dir.path()).unwrap();
        let mut seen = Vec::new();
        walk_tree(
            root.as_fd(),
            |_, _| Ok::<_, ImageError>(true),
            |node| {
                seen.push(node.path.display().to_string());
                Ok(())
            },
        )
        .unwrap();
        assert_eq!(seen, ["a", "b", "b/c", "b/etc", "b/c/x"]);
        assert!(open_dir_no_symlinks(root.as_fd(), Path::new("b/etc")).is_err());
        assert!(open_dir_no_symlinks(root.as_fd(), Path::new("../..")).is_err());
    }

    #[test]
    fn very_deep_trees_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let top = open_root_dir(dir.path()).unwrap();
        let mut at = rustix::io::dup(&top).unwrap();
        for _ in 0..5_000 {
            rustix::fs::mkdirat(&at, "d", Mode::RWXU).unwrap();
            at = rustix::fs::openat(&at, "d", OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        remove_tree(top.as_fd(), OsStr::new("d")).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        remove_tree(top.as_fd(), OsStr::new("d")).unwrap();
    }
}
