//! The standard streams of the process: pipes, or one terminal.

use crate::error::ShimError;
use crate::syscalls;
use nix::cmsg_space;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::unistd::pipe2;
use skep_monitor::ShimStdioFds;
use std::fs::OpenOptions;
use std::io::IoSliceMut;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// The process's ends of the standard stream pipes.
pub(crate) struct ChildPipeEnds {
    pub(crate) stdin: OwnedFd,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
}

/// Creates the pipes for the standard streams. Without `open_stdin`, the process's stdin is `/dev/null`.
pub(crate) fn create_stdio_pipes(open_stdin: bool) -> Result<(ChildPipeEnds, ShimStdioFds), ShimError> {
    let (stdin_read, stdin_write) = if open_stdin {
        let (read, write) = pipe2(OFlag::O_CLOEXEC).map_err(ShimError::for_failed_step("make stdin pipe"))?;
        (read, Some(write))
    } else {
        let null =
            OpenOptions::new().read(true).open("/dev/null").map_err(ShimError::for_failed_step("open /dev/null"))?;
        (null.into(), None)
    };
    let (stdout_read, stdout_write) =
        pipe2(OFlag::O_CLOEXEC).map_err(ShimError::for_failed_step("make stdout pipe"))?;
    let (stderr_read, stderr_write) =
        pipe2(OFlag::O_CLOEXEC).map_err(ShimError::for_failed_step("make stderr pipe"))?;
    for fd in stdin_write.iter().chain([&stdout_read, &stderr_read]) {
        set_nonblocking(fd)?;
    }
    Ok((
        ChildPipeEnds { stdin: stdin_read, stdout: stdout_write, stderr: stderr_write },
        ShimStdioFds { stdin: stdin_write, stdout: Some(stdout_read), stderr: Some(stderr_read) },
    ))
}

impl ChildPipeEnds {
    /// Changes the pipes' owner to `uid`, so that a non-root process can open `/dev/stdout` and similar paths.
    pub(crate) fn chown_to(&self, uid: u32) {
        for fd in [&self.stdin, &self.stdout, &self.stderr] {
            // Leave /dev/null owned by root: it is world-writable and shared with the host.
            let is_pipe =
                nix::sys::stat::fstat(fd.as_fd()).is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFIFO);
            if is_pipe {
                // If this fails, the process can still use the descriptor that it inherits.
                let _ = nix::unistd::fchown(fd.as_fd(), Some(uid.into()), None);
            }
        }
    }
}

/// Returns the descriptors through which the shim writes a process's input and reads its output, given the master of
/// its pseudoterminal.
pub(crate) fn stdio_from_pty_master(master: OwnedFd, open_stdin: bool) -> Result<ShimStdioFds, ShimError> {
    set_nonblocking(&master)?;
    let stdin = if open_stdin {
        Some(master.try_clone().map_err(ShimError::for_failed_step("duplicate terminal"))?)
    } else {
        None
    };
    Ok(ShimStdioFds { stdin, stdout: Some(master), stderr: None })
}

/// If stdin is `/dev/null`, reopens it read-write. The process then holds the container's own `/dev/null`, and
/// may write to it.
pub(crate) fn reopen_dev_null_read_write() {
    let is_null = nix::sys::stat::fstat(syscalls::STDIN)
        .is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFCHR && stat.st_rdev == libc::makedev(1, 3));
    if is_null && let Ok(null) = OpenOptions::new().read(true).write(true).open("/dev/null") {
        // If this fails, stdin remains `/dev/null` in its previous mode.
        let _ = syscalls::dup_onto_stdio_fd(null.as_raw_fd(), 0);
    }
}

/// Receives one descriptor over `socket` (`SCM_RIGHTS`).
pub(crate) fn receive_fd(socket: &UnixStream) -> Result<OwnedFd, ShimError> {
    let missing = || ShimError::System {
        step: "receive terminal",
        source: std::io::Error::new(std::io::ErrorKind::UnexpectedEof, "no descriptor was received"),
    };
    let mut byte = [0u8; 64];
    let mut buffers = [IoSliceMut::new(&mut byte)];
    let mut space = cmsg_space!([std::os::fd::RawFd; 1]);
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)
        .map_err(ShimError::for_failed_step("receive terminal"))?;
    for control in message.cmsgs().map_err(ShimError::for_failed_step("receive terminal"))? {
        if let ControlMessageOwned::ScmRights(fds) = control
            && let Some(&fd) = fds.first()
        {
            return Ok(syscalls::received_fd_to_owned(fd));
        }
    }
    Err(missing())
}

/// Sets `O_NONBLOCK` on a descriptor.
pub(crate) fn set_nonblocking(fd: &impl AsFd) -> Result<(), ShimError> {
    let flags = fcntl(fd.as_fd(), FcntlArg::F_GETFL).map_err(ShimError::for_failed_step("read descriptor flags"))?;
    let flags = OFlag::from_bits_truncate(flags) | OFlag::O_NONBLOCK;
    fcntl(fd.as_fd(), FcntlArg::F_SETFL(flags)).map(drop).map_err(ShimError::for_failed_step("set descriptor flags"))
}
