//! Finds the processes that listen on the host's ports.

use procfs::net::{TcpState, tcp, tcp6, udp, udp6};
use procfs::process::{FDTarget, Process, all_processes};
use skep_model::https_routing::{HTTP_PORT, HTTPS_PORT};
use skep_model::network::{PortAndProtocol, Protocol};
use std::collections::BTreeMap;

/// What holds a port that netd has reserved.
pub(super) const OWN_CONTAINER: &str = "a container of skep";
/// What holds a port whose socket belongs to the kernel, or to another PID namespace.
const UNSEEN_PROCESS: &str = "a process that skep cannot see";
pub(super) const PROXY_PORTS: [PortAndProtocol; 2] = [
    PortAndProtocol { port: HTTP_PORT, protocol: Protocol::Tcp },
    PortAndProtocol { port: HTTPS_PORT, protocol: Protocol::Tcp },
];

/// Names the process on each of `ports` that has one, such as `nginx, pid 812`. skep's proxy is left out.
pub(super) async fn find_holders(ports: Vec<PortAndProtocol>) -> BTreeMap<PortAndProtocol, String> {
    if ports.is_empty() {
        return BTreeMap::new();
    }
    let search = move || {
        let mut unclaimed = listening_sockets(&ports);
        let mut holders = search_processes(&mut unclaimed);
        // A socket that was closed during the search has no process either.
        for (_, port) in listening_sockets(&ports).into_iter().filter(|(inode, _)| unclaimed.contains_key(inode)) {
            holders.entry(port).or_insert_with(|| UNSEEN_PROCESS.to_owned());
        }
        holders
    };
    tokio::task::spawn_blocking(search).await.unwrap_or_default()
}

/// Returns the sockets by inode. A table that cannot be read is one of a family that the kernel lacks.
fn listening_sockets(ports: &[PortAndProtocol]) -> BTreeMap<u64, PortAndProtocol> {
    let mut sockets = BTreeMap::new();
    for socket in [tcp(), tcp6()].into_iter().flatten().flatten().filter(|socket| socket.state == TcpState::Listen) {
        sockets.insert(socket.inode, PortAndProtocol { port: socket.local_address.port(), protocol: Protocol::Tcp });
    }
    for socket in [udp(), udp6()].into_iter().flatten().flatten() {
        sockets.insert(socket.inode, PortAndProtocol { port: socket.local_address.port(), protocol: Protocol::Udp });
    }
    sockets.retain(|_, port| ports.contains(port));
    sockets
}

/// Removes from `sockets` those that a process has open.
fn search_processes(sockets: &mut BTreeMap<u64, PortAndProtocol>) -> BTreeMap<PortAndProtocol, String> {
    let mut holders = BTreeMap::new();
    // A process that cannot be read has ended.
    for process in all_processes().into_iter().flatten().flatten() {
        if sockets.is_empty() {
            break;
        }
        for descriptor in process.fd().into_iter().flatten().flatten() {
            // netd may hold the same port in the other address family.
            if let FDTarget::Socket(inode) = descriptor.target
                && let Some(port) = sockets.remove(&inode)
                && holders.get(&port).is_none_or(|known| known == OWN_CONTAINER)
            {
                holders.extend(describe(&process).map(|name| (port, name)));
            }
        }
    }
    holders
}

fn describe(process: &Process) -> Option<String> {
    let name = process.stat().ok()?.comm;
    let words = process.cmdline().ok()?;
    match words.get(1).map(String::as_str) {
        // Other programs have a command of that name too.
        Some("proxy") if words.iter().any(|word| word.ends_with("/proxy.sock")) => None,
        Some("netd") => Some(OWN_CONTAINER.to_owned()),
        _ => Some(format!("{}, pid {}", name.escape_debug(), process.pid)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listener_is_named_with_its_pid() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = PortAndProtocol { port: listener.local_addr().unwrap().port(), protocol: Protocol::Tcp };
        assert!(find_holders(vec![port]).await[&port].ends_with(&format!(", pid {}", std::process::id())));
    }

    #[tokio::test]
    async fn a_listener_that_no_process_has_open_still_holds_its_port() {
        use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
        use std::os::fd::AsFd;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = PortAndProtocol { port: listener.local_addr().unwrap().port(), protocol: Protocol::Tcp };
        // A descriptor in an unread message keeps its socket open.
        let (sender, _receiver) = std::os::unix::net::UnixStream::pair().unwrap();
        let descriptors = [listener.as_fd()];
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut message = SendAncillaryBuffer::new(&mut space);
        assert!(message.push(SendAncillaryMessage::ScmRights(&descriptors)));
        sendmsg(&sender, &[std::io::IoSlice::new(b"x")], &mut message, SendFlags::empty()).unwrap();
        drop(listener);
        assert_eq!(find_holders(vec![port]).await[&port], UNSEEN_PROCESS);
    }
}
