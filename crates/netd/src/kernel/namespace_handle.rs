//! A handle to a network namespace, with the netlink sockets that operate in it.

use crate::kernel::netlink::NetlinkSocket;
use crate::kernel::netns::NetworkNamespace;
use crate::kernel::{link_dump, link_requests};
use crate::kernel_state::{LinkConfig, LinkKind};
use nix::libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// Netlink sockets opened in one network namespace. The handle keeps the namespace alive.
pub struct NamespaceHandle {
    /// `None` for the namespace that netd runs in.
    namespace: Option<NetworkNamespace>,
    pub route: NetlinkSocket,
    pub netfilter: NetlinkSocket,
    /// The conntrack socket, opened on first use.
    flows: Option<ConntrackSocket>,
    indices: BTreeMap<String, u32>,
}

impl NamespaceHandle {
    /// Opens a handle to the calling thread's namespace.
    ///
    /// # Errors
    /// The netlink sockets cannot be opened.
    pub fn open_host() -> io::Result<Self> {
        let (route, netfilter) = open_netlink_sockets()?;
        Ok(Self { namespace: None, route, netfilter, flows: None, indices: BTreeMap::new() })
    }

    /// Opens a handle to a namespace.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub fn open(namespace: NetworkNamespace) -> io::Result<Self> {
        let (route, netfilter) = namespace.run_inside_netns(open_netlink_sockets)?;
        Ok(Self { namespace: Some(namespace), route, netfilter, flows: None, indices: BTreeMap::new() })
    }

    /// Returns whether `path` refers to this namespace.
    pub fn is_at_path(&self, path: &Path) -> bool {
        let inode = self.namespace.as_ref().and_then(|namespace| namespace.inode().ok());
        inode.is_some() && inode == std::fs::metadata(path).ok().map(|facts| facts.ino())
    }

    /// Runs `work` with the calling thread inside this namespace.
    ///
    /// # Errors
    /// `work` failed, or the namespace cannot be entered.
    pub fn run_inside_netns<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        match &self.namespace {
            Some(namespace) => namespace.run_inside_netns(work),
            None => work(),
        }
    }

    /// Returns the dedicated conntrack socket of this namespace, opening it on first use.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn conntrack_socket(&mut self) -> io::Result<ConntrackSocket> {
        if let Some(flows) = &self.flows {
            return Ok(flows.clone());
        }
        let flows = Arc::new(Mutex::new(self.run_inside_netns(|| NetlinkSocket::open(NETLINK_NETFILTER))?));
        self.flows = Some(flows.clone());
        Ok(flows)
    }

    /// Returns the interface index of a link, cached until [`Self::clear_link_index_cache`].
    ///
    /// # Errors
    /// The link does not exist.
    pub fn link_index(&mut self, name: &str) -> io::Result<u32> {
        if let Some(index) = self.indices.get(name) {
            return Ok(*index);
        }
        // The name may come from a user, and a very long one does not fit into a netlink attribute.
        if name.len() >= nix::libc::IFNAMSIZ {
            return Err(io::ErrorKind::NotFound.into());
        }
        let response = self.route.query_one(&link_requests::get_link_request(name))?;
        let index = response.as_ref().and_then(link_dump::link_index).ok_or(io::ErrorKind::NotFound)?;
        self.indices.insert(name.to_owned(), index);
        Ok(index)
    }

    /// Clears the cached interface indices, because links may have been added or removed.
    pub fn clear_link_index_cache(&mut self) {
        self.indices.clear();
    }
}

fn open_netlink_sockets() -> io::Result<(NetlinkSocket, NetlinkSocket)> {
    Ok((NetlinkSocket::open(NETLINK_ROUTE)?, NetlinkSocket::open(NETLINK_NETFILTER)?))
}

/// Brings up the loopback interface in the calling thread's namespace.
///
/// # Errors
/// A system call failed.
pub fn bring_loopback_up() -> io::Result<()> {
    let loopback = LinkConfig { kind: LinkKind::Existing, mtu: 0, alias: String::new(), port: None };
    NetlinkSocket::open(NETLINK_ROUTE)?.send_one(&link_requests::update_link_request("lo", &loopback, None))
}

/// A shared conntrack socket for one network namespace.
pub type ConntrackSocket = Arc<Mutex<NetlinkSocket>>;
