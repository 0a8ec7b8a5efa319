//! Sockets with the options that std does not offer.

use crate::nft::expression::IpFamily;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockProtocol, SockType, SockaddrIn, SockaddrIn6, bind, listen, setsockopt,
    socket, sockopt,
};
use skep_model::network::Protocol;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// TCP keep-alive idle time and probe interval, in seconds.
const KEEP_ALIVE_S: u32 = 30;

/// Returns a non-blocking bound socket whose port cannot be shared. `backlog` is the listen backlog; with `None` the
/// socket does not listen.
///
/// # Errors
/// The socket cannot be bound, notably with `AddrInUse`.
pub fn bind_exclusive(protocol: Protocol, address: SocketAddr, backlog: Option<i32>) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let (kind, number) = match protocol {
        Protocol::Tcp => (SockType::Stream, Some(SockProtocol::Tcp)),
        Protocol::Udp => (SockType::Datagram, Some(SockProtocol::Udp)),
        Protocol::Sctp => (SockType::Stream, None),
    };
    if protocol == Protocol::Sctp {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let fd = socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, number)?;
    if address.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    // Otherwise the closed connections of a previous listener block the port for a minute. A port with a listener
    // cannot be shared even with this option.
    if backlog.is_some() {
        setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    }
    match address {
        SocketAddr::V4(v4) => bind(fd.as_raw_fd(), &SockaddrIn::from(v4))?,
        SocketAddr::V6(v6) => bind(fd.as_raw_fd(), &SockaddrIn6::from(v6))?,
    }
    if let Some(backlog) = backlog {
        listen(&fd, Backlog::new(backlog).unwrap_or(Backlog::MAXCONN))?;
    }
    Ok(fd)
}

/// Returns the local source address that the kernel would use to reach `address`. No packet is sent.
///
/// # Errors
/// There is no route to the address.
pub fn source_address_for(address: IpAddr) -> io::Result<IpAddr> {
    const ANY_PORT: u16 = 9;
    let own: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((own, 0))?;
    socket.connect((address, ANY_PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Enables TCP keep-alive on a socket.
///
/// # Errors
/// A system call failed.
pub fn enable_tcp_keepalive(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    setsockopt(socket, sockopt::TcpKeepIdle, &KEEP_ALIVE_S)?;
    Ok(setsockopt(socket, sockopt::TcpKeepInterval, &KEEP_ALIVE_S)?)
}

/// Returns the wildcard address of a family.
pub fn wildcard_address(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
        IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
    }
}
