//! Finds the ports on which a process listens.

use super::netlink::{NetlinkRequest, NetlinkSocket};
use super::netns::{self, NetworkNamespace};
use crate::nft::expression::IpFamily;
use crate::nlattr::NetlinkAttrWriter;
use nix::libc::NETLINK_SOCK_DIAG;
use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP};
use skep_model::network::Protocol;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u32 = 10;
/// Size of `struct inet_diag_req_v2`.
const REQUEST_BYTES: usize = 56;
/// Offset of `id.idiag_sport` in `struct inet_diag_msg`.
const PORT_OFFSET: usize = 4;
/// Offset of `id.idiag_src` in `struct inet_diag_msg`.
const ADDRESS_OFFSET: usize = 8;

/// Lists the addresses of the listening TCP sockets in the network namespace of `process`.
///
/// # Errors
/// The process is gone.
pub fn tcp_listeners(process: u32) -> io::Result<Vec<SocketAddr>> {
    let process = process.to_string();
    let mut listeners = listeners_of_family(&process, Protocol::Tcp, IpFamily::V4)?;
    match listeners_of_family(&process, Protocol::Tcp, IpFamily::V6) {
        Ok(more) => listeners.extend(more),
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(listeners)
}

/// Whether `process` shares the network namespace of this process, where it is not alone.
pub fn is_in_own_network_namespace(process: u32) -> bool {
    netns::is_same_namespace(Path::new(&format!("/proc/{process}/ns/net")), Path::new(netns::OWN))
}

/// Returns whether a socket listens on `port`, on any address, in the network namespace of `process`.
pub fn has_listener_on_port(process: u32, protocol: Protocol, family: IpFamily, port: u16) -> bool {
    has_listener(&process.to_string(), protocol, family, port)
}

/// Returns whether a socket listens on `port`, on any address, in the calling thread's network namespace.
pub fn has_listener_in_current_namespace(protocol: Protocol, family: IpFamily, port: u16) -> bool {
    has_listener("thread-self", protocol, family, port)
}

/// Whether a socket listens on `port` in the network namespace of `process`. A process that is gone has no listener.
fn has_listener(process: &str, protocol: Protocol, family: IpFamily, port: u16) -> bool {
    listeners_of_family(process, protocol, family).is_ok_and(|all| all.iter().any(|listener| listener.port() == port))
}

/// Lists the listening sockets in the network namespace of `process`, which is the name of a directory in `/proc`, such
/// as a PID.
fn listeners_of_family(process: &str, protocol: Protocol, family: IpFamily) -> io::Result<Vec<SocketAddr>> {
    if protocol == Protocol::Tcp
        && let Ok(listeners) = query_tcp_listeners(process, family)
    {
        return Ok(listeners);
    }
    read_listeners_from_proc(process, protocol, family)
}

fn read_listeners_from_proc(process: &str, protocol: Protocol, family: IpFamily) -> io::Result<Vec<SocketAddr>> {
    // Kernel socket states: `0A` is a listening TCP socket, `07` an unconnected UDP socket.
    let (table, state) = match (protocol, family) {
        (Protocol::Tcp, IpFamily::V4) => ("tcp", "0A"),
        (Protocol::Tcp, IpFamily::V6) => ("tcp6", "0A"),
        (Protocol::Udp, IpFamily::V4) => ("udp", "07"),
        (Protocol::Udp, IpFamily::V6) => ("udp6", "07"),
        (Protocol::Sctp, _) => return Ok(Vec::new()),
    };
    let file = File::open(format!("/proc/{process}/net/{table}"))?;
    // Columns: slot number, local address, remote address, state, and more.
    let listener = |line: String| {
        let mut words = line.split_whitespace().skip(1);
        let local = words.next()?;
        parse_proc_address(local).filter(|_| words.nth(1) == Some(state))
    };
    Ok(BufReader::new(file).lines().map_while(Result::ok).filter_map(listener).collect())
}

/// Parses `ADDRESS:PORT` in hexadecimal. The kernel prints the address as 32-bit words in the host's byte order.
fn parse_proc_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for word in address.as_bytes().chunks(8) {
        bytes.extend(u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let family = if bytes.len() == 4 { IpFamily::V4 } else { IpFamily::V6 };
    Some(SocketAddr::new(address_from_bytes(family, &bytes)?, u16::from_str_radix(port, 16).ok()?))
}

fn address_from_bytes(family: IpFamily, bytes: &[u8]) -> Option<IpAddr> {
    match family {
        IpFamily::V4 => bytes.first_chunk::<4>().copied().map(IpAddr::from),
        IpFamily::V6 => bytes.first_chunk::<16>().copied().map(IpAddr::from),
    }
}

/// Lists the listening TCP sockets in the network namespace of `process`, according to sock_diag(7). Fails if
/// the process is gone or the kernel lacks `tcp_diag`.
///
/// Reading `/proc/net/tcp` instead would be slow, because that walks the host's whole connection table, which takes
/// milliseconds even when it is empty.
fn query_tcp_listeners(process: &str, family: IpFamily) -> io::Result<Vec<SocketAddr>> {
    let path = format!("/proc/{process}/ns/net");
    let open = || NetlinkSocket::open(NETLINK_SOCK_DIAG);
    let mut socket = match NetworkNamespace::open(Path::new(&path))? {
        Some(namespace) => namespace.run_inside_netns(open)?,
        None if netns::is_same_namespace(Path::new(&path), Path::new(netns::OWN)) => open()?,
        None => return Err(io::ErrorKind::NotFound.into()),
    };
    let mut header = [0; REQUEST_BYTES];
    header[0] = if family == IpFamily::V4 { AF_INET } else { AF_INET6 } as u8;
    header[1] = IPPROTO_TCP as u8;
    header[4..8].copy_from_slice(&(1_u32 << TCP_LISTEN).to_ne_bytes());
    let listeners = socket.dump(&NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, 0, &header, &NetlinkAttrWriter::new()))?;
    let address = |body: &[u8]| {
        let port = u16::from_be_bytes(*body.get(PORT_OFFSET..)?.first_chunk()?);
        Some(SocketAddr::new(address_from_bytes(family, body.get(ADDRESS_OFFSET..)?)?, port))
    };
    Ok(listeners.iter().filter_map(|listener| address(&listener.body)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};

    fn has_tcp_listener(process: &str, family: IpFamily, port: u16) -> io::Result<bool> {
        Ok(query_tcp_listeners(process, family)?.iter().any(|listener| listener.port() == port))
    }

    #[test]
    fn both_sources_give_the_address_of_a_listener() {
        let listener = TcpListener::bind("127.1.2.3:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(tcp_listeners(std::process::id()).unwrap().contains(&address));
        assert!(read_listeners_from_proc("self", Protocol::Tcp, IpFamily::V4).unwrap().contains(&address));
        let loopback = format!("{:024X}{:08X}:1F90", 0, u32::from_ne_bytes([0, 0, 0, 1]));
        assert_eq!(parse_proc_address(&loopback), Some("[::1]:8080".parse().unwrap()));
    }

    #[test]
    fn only_a_listener_of_that_family_and_namespace_counts() {
        let own = std::process::id().to_string();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(has_tcp_listener(&own, IpFamily::V4, port).unwrap());
        assert!(!has_tcp_listener(&own, IpFamily::V6, port).unwrap());
        assert!(!has_tcp_listener(&own, IpFamily::V4, client.local_addr().unwrap().port()).unwrap());

        let mut other = Command::new("unshare");
        other.args(["--net", "sh", "-c", "echo; read line"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut other = other.spawn().unwrap();
        BufReader::new(other.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let pid = other.id().to_string();
        let namespace = format!("/proc/{pid}/ns/net");
        let seen = has_tcp_listener(&pid, IpFamily::V4, port);
        let inside = NetworkNamespace::open(Path::new(&namespace)).unwrap().unwrap();
        let _inner = inside.run_inside_netns(|| TcpListener::bind(("0.0.0.0", port))).unwrap();
        assert_eq!((seen.unwrap(), has_tcp_listener(&pid, IpFamily::V4, port).unwrap()), (false, true));
        other.wait().unwrap();
        assert!(has_tcp_listener(&pid, IpFamily::V4, port).is_err());
    }
}
