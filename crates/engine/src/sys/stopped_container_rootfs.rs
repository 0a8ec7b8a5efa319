//! Assembles a stopped container's file system, including its mounts, as its processes would see it. A thread mounts
//! everything in a private namespace and clones the result into a detached tree.

use rustix::fs::{Mode, OFlags};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use skep_fs::detached_mounts::{RootfsHandle, mount_overlay_with_fsconfig, set_mount_readonly};
use skep_fs::old_kernel_overlayfs;
use skep_model::container::BindRecursion;
use skep_model::shim_protocol::{OverlayMount, supports_lowerdir_append};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const STACK_BYTES: usize = 256 * 1024;

/// A host path to bind-mount into the container's tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BindMount {
    pub(crate) source: PathBuf,
    /// The part of `source` to mount, resolved inside it; empty for all of it.
    pub(crate) subpath: PathBuf,
    /// Absolute path inside the container.
    pub(crate) target: String,
    pub(crate) readonly: bool,
    /// How submounts of the source are treated.
    pub(crate) reach: BindRecursion,
}

impl BindMount {
    /// Opens the source in the calling thread's mount namespace.
    pub(crate) fn open_source(&self) -> io::Result<OwnedFd> {
        if self.subpath.as_os_str().is_empty() {
            return open_path_fd(&self.source);
        }
        skep_os::open_subpath(&self.source, &self.subpath)
    }
}

/// Mounts a stopped container's overlayfs and its bind mounts. Missing mount points are created, just as when the
/// container starts. Blocking.
///
/// # Errors
/// A mount fails. The message names the mount point.
pub(crate) fn mount_rootfs(
    overlay: &OverlayMount,
    readonly_root: bool,
    binds: Vec<BindMount>,
) -> io::Result<RootfsHandle> {
    let work = move || {
        old_kernel_overlayfs::unshare_mount_namespace()?;
        // After the unshare, the umask affects only this thread.
        rustix::process::umask(Mode::from_raw_mode(0o022));
        mount_overlay_and_binds(overlay, readonly_root, binds)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("stopped-tree".into()).stack_size(STACK_BYTES);
        thread.spawn_scoped(scope, work)?.join().unwrap_or_else(|_| Err(io::Error::other("a mounting thread panicked")))
    })
}

fn mount_overlay_and_binds(
    overlay: &OverlayMount,
    readonly_root: bool,
    mut binds: Vec<BindMount>,
) -> io::Result<RootfsHandle> {
    // Any directory works as the mount point, because the namespace is private.
    let at = overlay.upper.as_path();
    let writable = Some((overlay.upper.as_path(), overlay.work.as_path()));
    let release = rustix::system::uname();
    if supports_lowerdir_append(&release.release().to_string_lossy()) {
        attach_mount(mount_overlay_with_fsconfig(&overlay.lower, writable)?.root_fd(), &open_path_fd(at)?)?;
    } else {
        old_kernel_overlayfs::mount_in_current_namespace(at, &overlay.lower, writable)?;
    }
    let root = RootfsHandle::from_directory(at)?;
    // Mount parents before their children.
    binds.sort_by_key(|bind| bind.target.split('/').filter(|part| !part.is_empty()).count());
    for bind in &binds {
        let failed = |error: io::Error| {
            io::Error::new(error.kind(), format!("mount {} at {}: {error}", bind.source.display(), bind.target))
        };
        mount_bind(&root, bind).map_err(failed)?;
    }
    if readonly_root {
        set_mount_readonly(root.root_fd(), false)?;
    }
    RootfsHandle::clone_mount_tree(at)
}

fn mount_bind(root: &RootfsHandle, bind: &BindMount) -> io::Result<()> {
    let source = std::fs::File::from(bind.open_source()?);
    let target = open_mount_point(root, &bind.target, source.metadata()?.is_dir())?;
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    flags.set(OpenTreeFlags::AT_RECURSIVE, bind.reach != BindRecursion::Alone);
    let source = open_tree(&source, "", flags)?;
    attach_mount(&source, &target)?;
    if bind.readonly {
        set_mount_readonly(&source, bind.reach == BindRecursion::Whole)?;
    }
    Ok(())
}

/// Attaches a detached mount at an open mount point.
pub(super) fn attach_mount(mount: &OwnedFd, at: &OwnedFd) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(mount, "", at, "", flags)?)
}

/// Opens a mount point, creating it if needed. Symlinks resolve as they do inside the container.
fn open_mount_point(root: &RootfsHandle, path: &str, is_directory: bool) -> io::Result<OwnedFd> {
    match root.open_in_root(path, OFlags::PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && path.len() > 1 => {}
        other => return other,
    }
    let path = Path::new(path);
    let (Some(parent), Some(name)) = (path.parent().and_then(Path::to_str), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let parent = open_mount_point(root, parent, true)?;
    if is_directory {
        rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755))?;
    } else {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        rustix::fs::openat(&parent, name, flags, Mode::from_raw_mode(0o644))?;
    }
    Ok(rustix::fs::openat(&parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

fn open_path_fd(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn bind(source: PathBuf, target: &str, readonly: bool) -> BindMount {
        BindMount { source, subpath: PathBuf::new(), target: target.into(), readonly, reach: BindRecursion::Whole }
    }

    #[test]
    fn all_mounts_are_seen_where_the_container_has_them() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        for name in ["low/etc", "upper", "work", "volume", "below"] {
            fs::create_dir_all(at(name)).unwrap();
        }
        std::os::unix::fs::symlink("/vol", at("low/link")).unwrap();
        fs::write(at("volume/data"), "volume").unwrap();
        fs::write(at("below/data"), "below").unwrap();
        fs::write(at("single"), "single").unwrap();
        let overlay = OverlayMount { lower: vec![at("low")], upper: at("upper"), work: at("work") };
        let binds = vec![
            // Mounted in this order, the second would hide the first.
            bind(at("below"), "/link/deep", true),
            bind(at("volume"), "/vol", false),
            bind(at("single"), "/etc/single", false),
        ];
        let tree = mount_rootfs(&overlay, true, binds).unwrap();
        for (path, text) in
            [("/vol/data", "volume"), ("/link/data", "volume"), ("/vol/deep/data", "below"), ("/etc/single", "single")]
        {
            assert_eq!(tree.read_text_file(path).unwrap(), text, "{path}");
        }
        let create = |path: &str| {
            let (directory, name) = path.rsplit_once('/').unwrap();
            let directory = tree.open_in_root(directory, OFlags::PATH).unwrap();
            let flags = OFlags::WRONLY | OFlags::CREATE;
            rustix::fs::openat(&directory, name, flags, Mode::from_raw_mode(0o600)).map(drop)
        };
        assert_eq!(create("/vol/new"), Ok(()));
        assert!(at("volume/new").exists());
        assert_eq!(create("/vol/deep/new"), Err(rustix::io::Errno::ROFS));
        assert_eq!(create("/etc/new"), Err(rustix::io::Errno::ROFS));
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(directory.path().to_str().unwrap()), "nobody else sees them");
    }
}
