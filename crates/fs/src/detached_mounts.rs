//! Detached mounts, which never appear in the file system. They are used through a descriptor and disappear with it,
//! even if the daemon dies.
#![allow(unsafe_code)]

use crate::openat2_retry::openat2;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, OpenTreeFlags, fsconfig_create, fsconfig_set_string,
    fsmount, fsopen, mount_remount, open_tree,
};
use skep_model::shim_protocol::supports_lowerdir_append;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

const OPTION_LENGTH_MAX: usize = 255;
/// Maximum size of a container's passwd or group file. This is ample, because a file with 100,000 users takes about 10
/// MB.
const TEXT_BYTES_MAX: u64 = 64 << 20;

/// An open handle to a root file system. This is either an overlay of image layers, optionally with a container's
/// writable layer, or the root directory of a running process.
#[derive(Debug)]
pub struct RootfsHandle {
    root: OwnedFd,
}

impl RootfsHandle {
    /// Mounts image layers (topmost first) read-only.
    pub fn mount_layers(lower: &[PathBuf]) -> std::io::Result<Self> {
        match lower {
            [] => Err(std::io::Error::new(std::io::ErrorKind::NotFound, "the image has no layers")),
            [only] => Self::from_directory(only),
            many => mount_overlay(many, None),
        }
    }

    /// Mounts a stopped container's root file system, writable.
    pub fn mount_writable_overlay(lower: &[PathBuf], upper: &Path, work: &Path) -> std::io::Result<Self> {
        mount_overlay(lower, Some((upper, work)))
    }

    /// Opens an existing directory, such as `/proc/<pid>/root`, for use as a root file system.
    pub fn from_directory(path: &Path) -> std::io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self { root: rustix::fs::open(path, flags, Mode::empty())? })
    }

    /// Clones the mounts at and below `path` into a detached tree that lives as long as this value.
    pub fn clone_mount_tree(path: &Path) -> std::io::Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        Ok(Self { root: open_tree(rustix::fs::CWD, path, flags)? })
    }

    pub fn root_fd(&self) -> &OwnedFd {
        &self.root
    }

    /// Opens `path` as a process with this root would, so that no symlink can escape.
    pub fn open_in_root(&self, path: &str, flags: OFlags) -> std::io::Result<OwnedFd> {
        let relative = path.trim_start_matches('/');
        let relative = if relative.is_empty() { "." } else { relative };
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        Ok(openat2(&self.root, relative, flags | OFlags::CLOEXEC, resolve)?)
    }

    /// Returns `path` relative to the root, with all symlinks resolved.
    pub fn resolve_symlinks(&self, path: &str) -> std::io::Result<PathBuf> {
        let name = |path: &str| std::fs::read_link(proc_fd_path(&self.open_in_root(path, OFlags::PATH)?));
        let found = name(path)?;
        found.strip_prefix(name("/")?).map(Path::to_owned).map_err(std::io::Error::other)
    }

    /// Reads the container's `etc/passwd` or `etc/group`. A missing or unreadable file counts as empty, since numeric
    /// IDs work without it. An unreadable file is logged.
    pub fn read_passwd_or_group_file(&self, container: &str, path: &str) -> String {
        self.read_text_file(path).unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(container, path, %error, "cannot read an account file; treating it as empty");
            }
            String::new()
        })
    }

    /// Reads an untrusted text file from the container.
    pub fn read_text_file(&self, path: &str) -> std::io::Result<String> {
        let found = self.open_in_root(path, OFlags::PATH)?;
        // Reject procfs, where the daemon can read files that the container cannot.
        if rustix::fs::fstatfs(&found)?.f_type == rustix::fs::PROC_SUPER_MAGIC {
            return Err(std::io::Error::other("not a regular file"));
        }
        read_regular_file(
            reopen_if_regular_file(&found)?.ok_or_else(|| std::io::Error::other("not a regular file"))?.into(),
        )
    }

    /// Returns a handle to `directory`, which was opened at `path` in this tree. Symlinks still resolve from the
    /// tree's root, as they do inside the container.
    pub fn subdirectory(&self, directory: &OwnedFd, path: &Path) -> std::io::Result<RootfsSubdir> {
        Ok(RootfsSubdir { root: self.root.try_clone()?, directory: directory.try_clone()?, path: path.to_owned() })
    }
}

/// Reopens an `O_PATH` descriptor for reading, or returns `None` if it is not a regular file.
///
/// The check is needed because a container can create any device node, and the container's device cgroup rules do not
/// apply to the daemon. For example, merely opening a watchdog device would reboot the host.
pub fn reopen_if_regular_file(found: &OwnedFd) -> rustix::io::Result<Option<OwnedFd>> {
    if !FileType::from_raw_mode(rustix::fs::fstat(found)?.st_mode).is_file() {
        return Ok(None);
    }
    // Nonblocking, so that a lease on the file does not block the caller.
    rustix::fs::open(proc_fd_path(found), OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).map(Some)
}

/// Reads a regular file to its end.
///
/// # Errors
/// The file is not regular or is larger than [`TEXT_BYTES_MAX`].
pub fn read_regular_file(file: std::fs::File) -> std::io::Result<String> {
    if !file.metadata()?.is_file() {
        return Err(std::io::Error::other("not a regular file"));
    }
    let mut text = Vec::new();
    file.take(TEXT_BYTES_MAX + 1).read_to_end(&mut text)?;
    if text.len() as u64 > TEXT_BYTES_MAX {
        return Err(std::io::Error::other(format!("more than {TEXT_BYTES_MAX} bytes")));
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Whether the entry `name` of `parent` (or `parent` itself, if `name` is empty) is a mount point. Check this before
/// removing an entry: if it is a mount point only in another mount namespace, the kernel allows the removal and
/// silently detaches that mount.
pub fn is_mount_point(parent: BorrowedFd<'_>, name: &Path) -> std::io::Result<bool> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
    let found = rustix::fs::statx(parent, name, flags, StatxFlags::TYPE)?;
    Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// An open subdirectory of a [`RootfsHandle`].
pub struct RootfsSubdir {
    root: OwnedFd,
    directory: OwnedFd,
    path: PathBuf,
}

impl RootfsSubdir {
    /// Opens the directory `path` below this one, creating missing components.
    pub fn open_or_create_dirs(&self, path: &Path) -> std::io::Result<OwnedFd> {
        let mut current = self.directory.try_clone()?;
        let mut so_far = self.path.clone();
        for part in path.components() {
            so_far.push(part);
            let name = Path::new(part.as_os_str());
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let next = match rustix::fs::openat(&current, name, flags, Mode::empty()) {
                Err(rustix::io::Errno::NOENT) => {
                    rustix::fs::mkdirat(&current, name, Mode::from_raw_mode(0o755))?;
                    rustix::fs::openat(&current, name, flags, Mode::empty())?
                }
                // Follow a symlink to a directory, resolving it within the container's root.
                Err(rustix::io::Errno::NOTDIR | rustix::io::Errno::LOOP) => self.open_from_root(&so_far)?,
                other => other?,
            };
            current = next;
        }
        Ok(current)
    }

    fn open_from_root(&self, path: &Path) -> std::io::Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(openat2(&self.root, path, flags, ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS)?)
    }
}

/// Makes a mount read-only, including its submounts if `recursive`. Before Linux 5.12 the mount must be attached in the
/// calling thread's namespace.
pub fn set_mount_readonly(mount: &OwnedFd, recursive: bool) -> std::io::Result<()> {
    if !recursive && !has_mount_setattr() {
        return Ok(mount_remount(proc_fd_path(mount), MountFlags::BIND | MountFlags::RDONLY, c"")?);
    }
    let attributes = libc::mount_attr { attr_set: libc::MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let below = if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is a static C string, the attributes live to the end of the call
    // and their size is passed with them.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | below,
            &attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether the kernel has mount_setattr(2), added in Linux 5.12, which recursive read-only mounts need.
pub fn has_mount_setattr() -> bool {
    static IS_THERE: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        // SAFETY: the kernel refuses attributes without a size before it looks at them.
        let result = unsafe { libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<u8>(), 0) };
        result == 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS)
    });
    *IS_THERE
}

/// Returns the `/proc/self/fd` path of a descriptor, for use with path-based APIs.
pub fn proc_fd_path(fd: &impl AsFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()))
}

fn mount_overlay(lower: &[PathBuf], writable: Option<(&Path, &Path)>) -> std::io::Result<RootfsHandle> {
    let release = rustix::system::uname();
    if supports_lowerdir_append(&release.release().to_string_lossy()) {
        mount_overlay_with_fsconfig(lower, writable)
    } else {
        super::old_kernel_overlayfs::mount_overlay_on_thread(lower, writable).map(|root| RootfsHandle { root })
    }
}

pub fn mount_overlay_with_fsconfig(
    lower: &[PathBuf],
    writable: Option<(&Path, &Path)>,
) -> std::io::Result<RootfsHandle> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let mut kept_open = Vec::new();
    let mut set = |key: &str, path: &Path| -> std::io::Result<()> {
        if path.as_os_str().len() <= OPTION_LENGTH_MAX {
            return Ok(fsconfig_set_string(&context, key, path)?);
        }
        let fd = RootfsHandle::from_directory(path)?.root;
        let result = fsconfig_set_string(&context, key, proc_fd_path(&fd));
        kept_open.push(fd);
        Ok(result?)
    };
    for layer in lower {
        set("lowerdir+", layer)?;
    }
    if let Some((upper, work)) = writable {
        set("upperdir", upper)?;
        set("workdir", work)?;
    }
    fsconfig_set_string(&context, "index", "off")?;
    fsconfig_set_string(&context, "redirect_dir", "off")?;
    fsconfig_create(&context)?;
    let attributes = if writable.is_some() { MountAttrFlags::empty() } else { MountAttrFlags::MOUNT_ATTR_RDONLY };
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    Ok(RootfsHandle { root })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_nobody_writes_or_ends_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        nix::unistd::mkfifo(&dir.path().join("passwd"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::os::unix::fs::symlink("/dev/zero", dir.path().join("group")).unwrap();
        std::fs::create_dir(dir.path().join("dev")).unwrap();
        std::fs::File::create(dir.path().join("dev/zero")).unwrap().set_len(TEXT_BYTES_MAX + 1).unwrap();
        std::fs::write(dir.path().join("whole"), "root:x:0\n").unwrap();
        let tree = RootfsHandle::from_directory(dir.path()).unwrap();
        assert_eq!(tree.read_text_file("passwd").unwrap_err().to_string(), "not a regular file");
        assert_eq!(tree.read_text_file("group").unwrap_err().to_string(), "more than 67108864 bytes");
        assert_eq!(tree.read_passwd_or_group_file("c", "passwd"), "");
        assert_eq!(tree.read_passwd_or_group_file("c", "whole"), "root:x:0\n");
        assert_eq!(tree.read_text_file("whole").unwrap(), "root:x:0\n");
    }

    #[test]
    fn directories_are_made_through_links_that_go_up_but_never_outside_the_root() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("root");
        for directory in ["root/var", "root/run", "run"] {
            std::fs::create_dir_all(outer.path().join(directory)).unwrap();
        }
        let links = [("up", "../run"), ("above", "../../run"), ("absolute", "/run"), ("chained", "absolute")];
        let tree = RootfsHandle::from_directory(&root).unwrap();
        let var = tree.subdirectory(&tree.open_in_root("/var", OFlags::RDONLY).unwrap(), Path::new("/var")).unwrap();
        for (link, target) in links {
            std::os::unix::fs::symlink(target, root.join("var").join(link)).unwrap();
            var.open_or_create_dirs(&Path::new(link).join(link)).unwrap();
            assert!(root.join("run").join(link).is_dir(), "{link}");
        }
        assert_eq!(outer.path().join("run").read_dir().unwrap().count(), 0);
    }

    #[test]
    fn a_device_is_refused_without_being_opened() {
        let dir = tempfile::tempdir().unwrap();
        // No driver has this number, so opening it would fail with ENXIO.
        let kind = FileType::CharacterDevice;
        let number = rustix::fs::makedev(4000, 0);
        rustix::fs::mknodat(rustix::fs::CWD, dir.path().join("passwd"), kind, Mode::RUSR, number).unwrap();
        let error = RootfsHandle::from_directory(dir.path()).unwrap().read_text_file("passwd").unwrap_err();
        assert_eq!(error.to_string(), "not a regular file");
    }
}
