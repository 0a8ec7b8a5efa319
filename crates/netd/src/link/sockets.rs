//! UDP sockets for both IP families.

use crate::nft::expression::IpFamily;
use crate::socket_helpers::wildcard_address;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

const BUFFER_BYTES: usize = 4 << 20;

/// Binds a socket that does not block to `port` on all addresses.
pub(super) fn bind_dual_stack(port: u16) -> io::Result<UdpSocket> {
    let socket = match rustix::net::socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None) {
        Err(Errno::AFNOSUPPORT) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?,
        created => {
            let socket = created?;
            sockopt::set_ipv6_v6only(&socket, false)?;
            rustix::net::bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))?;
            socket.into()
        }
    };
    socket.set_nonblocking(true)?;
    // In a user namespace the system's limit applies.
    sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES))?;
    sockopt::set_socket_send_buffer_size_force(&socket, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(&socket, BUFFER_BYTES))?;
    Ok(socket)
}

/// Returns the largest UDP payload that this host's route to `endpoint` takes.
pub(super) fn payload_limit(endpoint: SocketAddr) -> io::Result<u32> {
    let socket = UdpSocket::bind((wildcard_address(IpFamily::from_address(endpoint.ip())), 0))?;
    socket.connect(endpoint)?;
    let mtu = if endpoint.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) };
    Ok(mtu?.saturating_sub(header_bytes(endpoint)))
}

/// Returns the size of the IP and UDP headers.
pub(super) fn header_bytes(to: SocketAddr) -> u32 {
    if to.is_ipv4() { 28 } else { 48 }
}
