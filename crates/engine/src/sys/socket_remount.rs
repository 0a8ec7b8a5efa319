//! Replaces the mount of a socket inside a running container.
//!
//! A starting daemon thus reaches the containers that have its predecessor's API socket, without systemd or a process
//! that outlives it. A process in a nested mount namespace keeps the old socket.

use super::stopped_container_rootfs::attach_mount;
use rustix::fs::{CWD, FileType, Mode, OFlags};
use rustix::mount::{OpenTreeFlags, UnmountFlags, open_tree, unmount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use skep_fs::detached_mounts::{RootfsHandle, has_mount_setattr, is_mount_point, set_mount_readonly};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

/// A running container's mount namespace and root directory.
pub(crate) struct ContainerMountNamespace<'a> {
    pub(crate) mount_namespace: BorrowedFd<'a>,
    pub(crate) root: &'a RootfsHandle,
}

/// Mounts the host's `socket` at `target` in a container, replacing an older socket. Returns whether anything changed.
/// Safe to retry after an interruption.
///
/// # Errors
/// A system call fails, or the container has removed the mount point.
pub(crate) fn replace_socket_mount(
    inside: &ContainerMountNamespace<'_>,
    socket: &Path,
    target: &str,
    readonly: bool,
) -> io::Result<bool> {
    // Use a dedicated thread, because it never leaves the container's mount namespace.
    let joined =
        std::thread::scope(|scope| scope.spawn(|| replace_mount_in_namespace(inside, socket, target, readonly)).join());
    joined.unwrap_or_else(|_| Err(io::Error::other("a mounting thread panicked")))
}

fn replace_mount_in_namespace(
    inside: &ContainerMountNamespace<'_>,
    socket: &Path,
    target: &str,
    readonly: bool,
) -> io::Result<bool> {
    let new = open_tree(CWD, socket, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    let old = inside.root.open_in_root(target, OFlags::PATH)?;
    let new_stat = rustix::fs::fstat(&new)?;
    let old_stat = rustix::fs::fstat(&old)?;
    if (new_stat.st_dev, new_stat.st_ino) == (old_stat.st_dev, old_stat.st_ino) {
        return Ok(false);
    }
    if readonly && has_mount_setattr() {
        set_mount_readonly(&new, false)?;
    }
    let descriptors = rustix::fs::open("/proc/self/fd", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    // SAFETY: the descriptor table is not unshared, so all descriptors stay valid.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS)? };
    move_into_link_name_space(inside.mount_namespace, Some(LinkNameSpaceType::Mount))?;
    // The kernel cannot mount on top of a deleted file, so unmount the old socket first.
    if FileType::from_raw_mode(old_stat.st_mode).is_socket() && is_mount_point(old.as_fd(), Path::new(""))? {
        // umount(2) needs a path, so name the descriptor through the host's `/proc`.
        rustix::process::fchdir(&descriptors)?;
        unmount(old.as_raw_fd().to_string(), UnmountFlags::DETACH)?;
    }
    attach_mount(&new, &inside.root.open_in_root(target, OFlags::PATH)?)?;
    Ok(true)
}
