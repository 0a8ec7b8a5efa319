//! systemd socket activation (`-H fd://`), compatible with dockerd.

use anyhow::{Context, Result, bail, ensure};
use listenfd::ListenFd;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;

/// The first file descriptor that systemd passes.
const FIRST_FD: usize = 3;

pub(crate) enum ActivatedSocket {
    Unix(UnixListener),
    Tcp(TcpListener),
}

/// Takes the activated sockets with this name or descriptor number, or all of them if `name` is empty.
///
/// # Errors
/// No socket matches.
pub(crate) fn take_activated_sockets(name: &str) -> Result<Vec<ActivatedSocket>> {
    let mut passed = ListenFd::from_env();
    let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
    let matches_name = |index: &usize| socket_matches_name(name, *index, &names);
    let meant: Vec<usize> = (0..passed.len()).filter(matches_name).collect();
    ensure!(
        !meant.is_empty(),
        "no sockets found via socket activation for fd://{name}: make sure the service was started by systemd, and \
         that a .socket unit belongs to it"
    );
    meant.into_iter().map(|index| take_socket(&mut passed, index)).collect()
}

fn socket_matches_name(name: &str, index: usize, names: &str) -> bool {
    name.is_empty() || name.parse() == Ok(index + FIRST_FD) || names.split(':').nth(index) == Some(name)
}

/// Takes one activated socket and sets close-on-exec, so that child processes do not inherit it.
fn take_socket(passed: &mut ListenFd, index: usize) -> Result<ActivatedSocket> {
    let closed = |fd: std::os::fd::BorrowedFd<'_>| fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC));
    if let Ok(Some(unix)) = passed.take_unix_listener(index) {
        unix.set_nonblocking(true)?;
        closed(unix.as_fd())?;
        return Ok(ActivatedSocket::Unix(unix));
    }
    match passed.take_tcp_listener(index).context("cannot take a socket from systemd")? {
        Some(tcp) => {
            tcp.set_nonblocking(true)?;
            closed(tcp.as_fd())?;
            Ok(ActivatedSocket::Tcp(tcp))
        }
        None => bail!("a socket from systemd was taken twice: name each host once"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_go_by_name_or_number() {
        let meant = |name: &str| {
            (0..3).filter(|index| socket_matches_name(name, *index, "api:metrics:api")).collect::<Vec<_>>()
        };
        assert_eq!(meant(""), [0, 1, 2]);
        assert_eq!(meant("api"), [0, 2]);
        assert_eq!(meant("4"), [1]);
        assert!(meant("other").is_empty());
    }
}
