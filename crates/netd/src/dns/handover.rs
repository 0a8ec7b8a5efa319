//! Keeps the resolvers' sockets open while netd is replaced, so that queries wait instead of failing. The daemon copies
//! them from the previous netd, which may be of any version, and the next netd copies them from the daemon.

use crate::kernel::socket_namespace::namespace_inode;
use crate::rules::dns_redirect::ADDRESS;
use procfs::process::{FDTarget, Process};
use rustix::io::Errno;
use rustix::net::{SocketType, getsockname, sockopt};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Resource, getrlimit, pidfd_getfd, pidfd_open};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

/// Sockets of resolvers, by the inode of their namespace and their port.
#[derive(Default)]
pub struct ResolverSockets {
    udp: BTreeMap<(u64, u16), UdpSocket>,
    tcp: BTreeMap<(u64, u16), TcpListener>,
}

impl ResolverSockets {
    /// Copies as many as possible from a process. That needs Linux 5.6 and the permission to trace the process.
    pub fn copy_from(process: Pid) -> Self {
        let mut sockets = Self::default();
        if let Err(error) = sockets.copy_all(process) {
            tracing::warn!(%error, "cannot keep the resolvers' sockets open; DNS lookups fail for a moment");
        }
        sockets
    }

    fn copy_all(&mut self, process: Pid) -> io::Result<()> {
        let pidfd = pidfd_open(process, PidfdFlags::empty())?;
        let descriptors = Process::new(process.as_raw_nonzero().get()).and_then(|process| process.fd());
        // The caller needs descriptors for its other work.
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
        for descriptor in descriptors.map_err(io::Error::other)?.flatten() {
            if !matches!(descriptor.target, FDTarget::Socket(_)) {
                continue;
            }
            if (self.udp.len() + self.tcp.len()) as u64 >= limit {
                return Err(Errno::MFILE.into());
            }
            match pidfd_getfd(&pidfd, descriptor.fd, PidfdGetfdFlags::empty()) {
                // The process has just closed it.
                Err(Errno::BADF) => {}
                socket => self.keep_if_listener(socket?)?,
            }
        }
        Ok(())
    }

    fn keep_if_listener(&mut self, socket: OwnedFd) -> io::Result<()> {
        // Other families have no such address.
        let address = getsockname(&socket).and_then(SocketAddr::try_from).ok();
        let Some(address) = address.filter(|address| address.ip() == ADDRESS) else { return Ok(()) };
        let key = (namespace_inode(&socket)?, address.port());
        if sockopt::socket_type(&socket)? == SocketType::DGRAM {
            self.udp.insert(key, socket.into());
        } else if sockopt::socket_acceptconn(&socket)? {
            self.tcp.insert(key, socket.into());
        }
        Ok(())
    }

    pub(super) fn take(&mut self, namespace_inode: u64, port: u16) -> Option<(UdpSocket, TcpListener)> {
        let key = (namespace_inode, port);
        self.udp.remove(&key).zip(self.tcp.remove(&key))
    }
}
