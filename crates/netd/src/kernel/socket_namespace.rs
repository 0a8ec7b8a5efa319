//! Finds the network namespace of a socket.

#![allow(unsafe_code)]

use nix::errno::Errno;
use nix::libc;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::MetadataExt;

/// Returns the inode of the namespace in which `socket` was created.
///
/// # Errors
/// A system call failed.
pub fn namespace_inode(socket: &impl AsRawFd) -> io::Result<u64> {
    // SAFETY: this call takes no argument.
    let descriptor = Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGSKNS) })?;
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { File::from_raw_fd(descriptor) }.metadata()?.ino())
}
