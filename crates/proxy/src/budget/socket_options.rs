//! The socket options that measure and limit the kernel's queues. nix has no types of its own for them.

use nix::sys::socket::{getsockopt, setsockopt};
use nix::{getsockopt_impl, libc, setsockopt_impl};
use std::io;
use tokio::net::TcpStream;

/// What a socket may queue beyond the data that is on its way. The kernel would otherwise queue megabytes for a client
/// that does not read. Unlike a small send buffer, this does not slow down a distant client.
const UNSENT_BYTES_MAX: usize = 32 * 1024;

/// The first fields of `SO_MEMINFO`, in the order of `SK_MEMINFO_*`.
type MemoryFields = [u32; 6];

#[derive(Clone, Copy)]
struct MemoryInfo;
getsockopt_impl!(
    MemoryInfo,
    libc::SOL_SOCKET,
    libc::SO_MEMINFO,
    MemoryFields,
    nix::sys::socket::sockopt::GetStruct<MemoryFields>
);

#[derive(Clone, Copy)]
struct UnsentLimit;
setsockopt_impl!(UnsentLimit, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, usize, nix::sys::socket::sockopt::SetUsize);

pub(super) fn limit_unsent_bytes(stream: &TcpStream) -> io::Result<()> {
    Ok(setsockopt(stream, UnsentLimit, &UNSENT_BYTES_MAX)?)
}

/// Returns the memory of the receive queue and of the send queue.
pub(super) fn queued_bytes(stream: &TcpStream) -> (usize, usize) {
    // The option exists since Linux 4.12, and cannot fail on an open socket.
    let [received, _, _, _, _, to_send] = getsockopt(stream, MemoryInfo).unwrap_or_default();
    (received as usize, to_send as usize)
}
