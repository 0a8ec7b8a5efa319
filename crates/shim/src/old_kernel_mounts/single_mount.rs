//! Makes one mount of an OCI spec as libcontainer does, but sets its flags with mount(2) after attaching it.
//!
//! The image is untrusted, so destinations are resolved inside the root file system and used through descriptors.

use libcontainer::oci_spec::runtime::Mount;
use libcontainer::rootfs::utils::{is_bind, parse_mount};
use nix::mount::MsFlags;
use nix::sys::statvfs::{FsFlags, fstatvfs};
use pathrs::{InodeType, Root};
use rustix::fs::{CWD, FileType, fstat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, open_tree, unmount,
};
use skep_fs::detached_mounts::proc_fd_path;
use std::fs::Permissions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Pairs the flags of statvfs(3) with the mount flags that they report.
const STATVFS_FLAGS: [(FsFlags, MsFlags); 7] = [
    (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
    (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
    (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
    (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
    (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
    (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
    (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
];
/// The flags that a spec can add to a mount.
const SETTABLE_FLAGS: MsFlags = MsFlags::MS_RDONLY
    .union(MsFlags::MS_NOSUID)
    .union(MsFlags::MS_NODEV)
    .union(MsFlags::MS_NOEXEC)
    .union(MsFlags::MS_NOATIME)
    .union(MsFlags::MS_NODIRATIME)
    .union(MsFlags::MS_STRICTATIME);

/// Makes the mount `wanted` below `rootfs`. Fails for recursive options such as `rro`, which cannot be enforced.
pub(super) fn mount(rootfs: &Path, wanted: &Mount) -> io::Result<()> {
    let options = parse_mount(wanted).map_err(io::Error::other)?;
    if options.rec_attr.is_some() {
        return Err(io::Error::other("recursive mount options need Linux 5.12"));
    }
    let source = wanted.source().as_ref().ok_or_else(|| io::Error::other("the mount has no source"))?;
    let kind = wanted.typ().as_deref().unwrap_or_default();
    if matches!(kind, "proc" | "sysfs") {
        check_proc_or_sysfs_destination(rootfs, wanted)?;
    }
    let tree = if is_bind(wanted) {
        clone_tree(source, wanted.options().iter().flatten().any(|option| option == "rbind"))?
    } else {
        // On cgroup v1, the bundle has a bind mount in place of this one.
        create_file_system(if kind == "cgroup" { "cgroup2" } else { kind }, source, &options.data)?
    };
    attach(&tree, rootfs, wanted.destination())?;
    let mut flags = MsFlags::from_bits_truncate(options.flags.bits()) & SETTABLE_FLAGS;
    if is_at_dev(wanted) {
        // Libcontainer keeps `/dev` writable for the device nodes.
        flags.remove(MsFlags::MS_RDONLY);
    }
    if !flags.is_empty() {
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | remount_flags(fstatvfs(&tree)?.flags(), flags);
        nix::mount::mount(None::<&str>, &proc_fd_path(&tree), None::<&str>, flags, None::<&str>)?;
    }
    Ok(())
}

pub(super) fn is_at_dev(mount: &Mount) -> bool {
    mount.destination() == Path::new("/dev")
}

/// Attaches the detached mount `tree` at `destination`, which is created if it is missing.
pub(super) fn attach(tree: &OwnedFd, rootfs: &Path, destination: &Path) -> io::Result<()> {
    let is_dir = FileType::from_raw_mode(fstat(tree)?.st_mode).is_dir();
    let mount_point = open_mount_point(rootfs, destination, is_dir)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree, "", mount_point, "", flags)?)
}

/// Unmounts the directory `destination`, and returns a detached copy of the mount with the same flags.
pub(super) fn detach(rootfs: &Path, destination: &Path) -> io::Result<OwnedFd> {
    let mounted = open_mount_point(rootfs, destination, true)?;
    let tree = clone_tree(&proc_fd_path(&mounted), true)?;
    unmount(proc_fd_path(&mounted), UnmountFlags::DETACH)?;
    Ok(tree)
}

/// Refuses a symlink, with which an image could move these file systems away from the paths that are masked.
fn check_proc_or_sysfs_destination(rootfs: &Path, wanted: &Mount) -> io::Result<()> {
    let destination = wanted.destination();
    let path = rootfs.join(destination.strip_prefix("/").unwrap_or(destination));
    match path.symlink_metadata() {
        Ok(found) if !found.is_dir() => Err(io::Error::other("must be mounted on ordinary directory")),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => libcontainer::rootfs::Mount::new().check_proc_mount(rootfs, &path, wanted, None).map_err(io::Error::other),
    }
}

fn clone_tree(source: &Path, is_recursive: bool) -> io::Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    flags.set(OpenTreeFlags::AT_RECURSIVE, is_recursive);
    Ok(open_tree(CWD, source, flags)?)
}

fn create_file_system(kind: &str, source: &Path, options: &[String]) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", source)?;
    for option in options.iter().filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some((key, value)) => fsconfig_set_string(&context, key, value)?,
            None => fsconfig_set_flag(&context, option)?,
        }
    }
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

/// Opens `destination` as the container would see it. Creates it if it is missing, as a directory or an empty file.
fn open_mount_point(rootfs: &Path, destination: &Path, is_dir: bool) -> io::Result<OwnedFd> {
    let root = Root::open(rootfs).map_err(to_io_error)?;
    let directory = if is_dir { destination } else { destination.parent().unwrap_or(destination) };
    let directory = root.mkdir_all(directory, &Permissions::from_mode(0o755)).map_err(to_io_error)?;
    if is_dir {
        return Ok(directory.into());
    }
    // Creating fails for a file that exists, so its error counts only if there is none.
    let created = root.create(destination, &InodeType::File(Permissions::from_mode(0o644)));
    root.resolve(destination).map(OwnedFd::from).map_err(|error| to_io_error(created.err().unwrap_or(error)))
}

fn to_io_error(error: pathrs::error::Error) -> io::Error {
    match error.kind() {
        pathrs::error::ErrorKind::OsError(Some(errno)) => io::Error::from_raw_os_error(errno),
        _ => io::Error::other(error),
    }
}

/// Combines a mount's `present` flags with the `added` ones, because a remount replaces all of them.
fn remount_flags(present: FsFlags, added: MsFlags) -> MsFlags {
    let mut kept = MsFlags::empty();
    for (reported, flag) in STATVFS_FLAGS {
        kept.set(flag, present.contains(reported));
    }
    // The atime modes exclude each other.
    if added.intersects(MsFlags::MS_NOATIME | MsFlags::MS_STRICTATIME) {
        kept.remove(MsFlags::MS_NOATIME | MsFlags::MS_RELATIME);
    }
    kept | added
}

#[cfg(test)]
mod tests {
    use super::*;
    use libcontainer::oci_spec::runtime::MountBuilder;

    #[test]
    fn unnamed_flags_are_kept() {
        let present = FsFlags::ST_NOSUID | FsFlags::ST_RELATIME;
        assert_eq!(
            remount_flags(present, MsFlags::MS_RDONLY),
            MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_RELATIME
        );
        assert_eq!(remount_flags(present, MsFlags::MS_NOATIME), MsFlags::MS_NOSUID | MsFlags::MS_NOATIME);
    }

    #[test]
    fn a_symlink_leads_no_mount_point_out_of_the_root() {
        let dir = tempfile::tempdir().unwrap();
        let rootfs = dir.path().join("rootfs");
        std::fs::create_dir(&rootfs).unwrap();
        std::os::unix::fs::symlink("..", rootfs.join("up")).unwrap();
        for (name, is_dir) in [("directory", true), ("file", false)] {
            open_mount_point(&rootfs, &Path::new("/up").join(name), is_dir).unwrap();
            assert!(rootfs.join(name).exists() && !dir.path().join(name).exists(), "{name}");
        }
    }

    #[test]
    fn proc_is_not_mounted_on_a_symlink() {
        let rootfs = tempfile::tempdir().unwrap();
        let wanted = MountBuilder::default().destination("/proc").typ("proc").build().unwrap();
        check_proc_or_sysfs_destination(rootfs.path(), &wanted).unwrap();
        std::os::unix::fs::symlink(".", rootfs.path().join("proc")).unwrap();
        check_proc_or_sysfs_destination(rootfs.path(), &wanted).unwrap_err();
    }
}
