//! Small wrappers around the system calls that have no safe binding.
#![allow(unsafe_code)]

use nix::errno::Errno;
use nix::unistd::Pid;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// Sets the terminal's size in characters.
///
/// # Errors
/// The descriptor is not a terminal.
pub fn set_window_size(master: RawFd, height: u16, width: u16) -> nix::Result<()> {
    let size = libc::winsize { ws_row: height, ws_col: width, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads a `winsize`, which lives to the end of the call.
    Errno::result(unsafe { libc::ioctl(master, libc::TIOCSWINSZ, &size) }).map(drop)
}

/// Sends a signal by number, including real-time signals, which nix has no names for.
pub(crate) fn send_signal(process: Pid, number: i32) -> nix::Result<()> {
    // SAFETY: `kill` touches no memory.
    Errno::result(unsafe { libc::kill(process.as_raw(), number) }).map(drop)
}

/// Takes ownership of a descriptor inherited across `execve`.
pub(crate) fn inherited_fd_to_owned(fd: RawFd) -> nix::Result<OwnedFd> {
    // SAFETY: reads the flags of a descriptor, no memory.
    let flags = Errno::result(unsafe { libc::fcntl(fd, libc::F_GETFD) })?;
    if fd <= libc::STDERR_FILENO || flags & libc::FD_CLOEXEC != 0 {
        return Err(Errno::EBADF);
    }
    // SAFETY: sets the flags of a descriptor, no memory.
    Errno::result(unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: the descriptor is open and has no owner: every descriptor that this program opens or takes over is
    // close-on-exec, and this one was not.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
