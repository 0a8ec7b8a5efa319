//! Checks whether a process is listening on a port.

use super::netlink::{NetlinkRequest, NetlinkSocket};
use super::netns::{self, NetworkNamespace};
use crate::nft::expression::IpFamily;
use crate::nlattr::NetlinkAttrWriter;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP};
use skep_model::network::Protocol;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u32 = 10;
/// Size of `struct inet_diag_req_v2`.
const REQUEST_BYTES: usize = 56;
/// Offset of `id.idiag_sport` in `struct inet_diag_msg`.
const PORT: std::ops::Range<usize> = 4..6;

/// Returns whether a socket listens on `port`, on any address, in the network namespace of `process`.
pub fn has_listener_on_port(process: u32, protocol: Protocol, family: IpFamily, port: u16) -> bool {
    has_listener(&process.to_string(), protocol, family, port)
}

/// Returns whether a socket listens on `port`, on any address, in the calling thread's network namespace.
pub fn has_listener_in_current_namespace(protocol: Protocol, family: IpFamily, port: u16) -> bool {
    has_listener("thread-self", protocol, family, port)
}

/// Whether a socket listens on `port` in the network namespace of `process`, which is the name of a directory in
/// `/proc`, such as a PID.
fn has_listener(process: &str, protocol: Protocol, family: IpFamily, port: u16) -> bool {
    if protocol == Protocol::Tcp
        && let Ok(listens) = has_tcp_listener(process, family, port)
    {
        return listens;
    }
    // Kernel socket states: `0A` is a listening TCP socket, `07` an unconnected UDP socket.
    let (table, state) = match (protocol, family) {
        (Protocol::Tcp, IpFamily::V4) => ("tcp", "0A"),
        (Protocol::Tcp, IpFamily::V6) => ("tcp6", "0A"),
        (Protocol::Udp, IpFamily::V4) => ("udp", "07"),
        (Protocol::Udp, IpFamily::V6) => ("udp6", "07"),
        (Protocol::Sctp, _) => return false,
    };
    let Ok(file) = File::open(format!("/proc/{process}/net/{table}")) else { return false };
    let ending = format!(":{port:04X}");
    // Columns: slot number, local address, remote address, state, and more.
    let is_it = |line: String| {
        let mut words = line.split_whitespace().skip(1);
        words.next().is_some_and(|own| own.ends_with(&ending)) && words.nth(1) == Some(state)
    };
    BufReader::new(file).lines().map_while(Result::ok).any(is_it)
}

/// Whether a TCP socket listens on `port` in the network namespace of `process`, according to sock_diag(7). Fails if
/// the process is gone or the kernel lacks `tcp_diag`.
///
/// Reading `/proc/net/tcp` instead would be slow, because that walks the host's whole connection table, which takes
/// milliseconds even when it is empty.
fn has_tcp_listener(process: &str, family: IpFamily, port: u16) -> io::Result<bool> {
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
    Ok(listeners.iter().any(|listener| listener.body.get(PORT) == Some(&port.to_be_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};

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
