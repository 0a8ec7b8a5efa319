//! The system calls that have no safe wrapper, each small enough to check by eye.
#![allow(unsafe_code)]

use nix::errno::Errno;
use nix::unistd::Pid;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// Sets the terminal's size in characters.
///
/// # Errors
/// It is no terminal.
pub fn set_window_size(master: RawFd, height: u16, width: u16) -> nix::Result<()> {
    let size = libc::winsize { ws_row: height, ws_col: width, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads a `winsize`, which lives to the end of the call.
    Errno::result(unsafe { libc::ioctl(master, libc::TIOCSWINSZ, &size) }).map(drop)
}

/// Sends any signal number, also the real-time ones nix has no name for.
pub(crate) fn send_signal(process: Pid, number: i32) -> nix::Result<()> {
    // SAFETY: `kill` touches no memory.
    Errno::result(unsafe { libc::kill(process.as_raw(), number) }).map(drop)
}

/// Takes ownership of a descriptor that the former program of this process left open.
pub(crate) fn own_inherited(fd: RawFd) -> nix::Result<OwnedFd> {
    // SAFETY: reads the flags of a descriptor, no memory.
    let flags = Errno::result(unsafe { libc::fcntl(fd, libc::F_GETFD) })?;
    if fd <= libc::STDERR_FILENO || flags & libc::FD_CLOEXEC != 0 {
        return Err(Errno::EBADF);
    }
    // SAFETY: sets the flags of a descriptor, no memory.
    Errno::result(unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: it is open and had no owner: all that this program opens or takes is closed on exec.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
