//! The embedded resolver: one for each container namespace, on sockets that live in
//! that namespace.

pub mod forwarder;
pub mod handover;
pub mod lookup;
pub mod message;
mod query_dedup;
mod server;
#[cfg(test)]
mod test_fixture;

use crate::desired_state::DesiredState;
use crate::exits::{Exit, exits_of};
use crate::kernel::netns::ContainerNamespace;
use crate::rules::dns_redirect::ADDRESS;
use crate::socket_helpers;
use crate::userland_proxy::UserlandProxy;
use handover::ResolverSockets;
use skep_model::network::Protocol;
use skep_model::network_state::NetdCounters;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Listen backlog. Small, since TCP is only used for the rare long response.
const TCP_BACKLOG: i32 = 16;
/// Maximum attempts to find a port that is free for both UDP and TCP.
const PORT_ATTEMPTS_MAX: usize = 16;

/// The running DNS resolvers, one per container namespace.
pub struct DnsResolvers {
    runtime: Handle,
    desired: Arc<RwLock<DesiredState>>,
    open: BTreeMap<PathBuf, ResolverTask>,
    /// The relays for the names that a resolver answers with a loopback address; see [`crate::exits`].
    exits: BTreeMap<PathBuf, Vec<UserlandProxy>>,
    counters: Arc<QueryCounters>,
    inherited: ResolverSockets,
}

/// Query counts of all resolvers.
#[derive(Debug, Default)]
struct QueryCounters {
    queries: AtomicU64,
    malformed: AtomicU64,
    dropped: AtomicU64,
}

/// The Tokio task that runs one DNS resolver. Dropping this aborts the task.
struct ResolverTask(JoinHandle<()>);

impl Drop for ResolverTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl DnsResolvers {
    pub fn new(runtime: Handle, desired: Arc<RwLock<DesiredState>>, inherited: ResolverSockets) -> Self {
        Self { runtime, desired, open: BTreeMap::new(), exits: BTreeMap::new(), counters: Arc::default(), inherited }
    }

    /// Closes the previous netd's sockets that no resolver has taken. They would keep their namespaces alive.
    pub fn close_inherited_sockets(&mut self) {
        self.inherited = ResolverSockets::default();
    }

    /// Returns the query counts so far.
    pub fn counters(&self) -> NetdCounters {
        NetdCounters {
            dns_queries: self.counters.queries.load(Ordering::Relaxed),
            dns_malformed: self.counters.malformed.load(Ordering::Relaxed),
            dns_dropped: self.counters.dropped.load(Ordering::Relaxed),
            ..NetdCounters::default()
        }
    }

    pub fn is_running_in_namespace(&self, namespace: &Path) -> bool {
        self.open.contains_key(namespace)
    }

    /// Starts a resolver in a namespace, on the preferred port if it is free, and returns the port.
    ///
    /// # Errors
    /// `NotFound` if the namespace is gone, otherwise the system call's error.
    pub fn start_in_namespace(&mut self, container: &ContainerNamespace, preferred: Option<u16>) -> io::Result<u16> {
        let namespace = container.open()?.ok_or(io::ErrorKind::NotFound)?;
        let inode = namespace.inode()?;
        let inherited = preferred.and_then(|port| self.inherited.take(inode, port));
        let (udp, tcp) = namespace.run_inside_netns(|| {
            // A socket bound while loopback is down would respond from another address.
            crate::kernel::namespace_handle::bring_loopback_up()?;
            inherited.map_or_else(|| bind_preferred_or_free_port(preferred), Ok)
        })?;
        let port = udp.local_addr()?.port();
        let view = server::ContainerDnsResolver::new(self.desired.clone(), container.clone(), self.counters.clone());
        let task = self.runtime.spawn(server::serve_dns(view, udp, tcp));
        self.open.insert(container.path.clone(), ResolverTask(task));
        Ok(port)
    }

    /// Starts the relays of a namespace's exits, if it has exits and no relays yet.
    ///
    /// # Errors
    /// As for [`Self::start_in_namespace`].
    pub fn ensure_exits(&mut self, path: &Path) -> io::Result<()> {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        let exits = exits_of(&desired, path);
        if exits.is_empty() || self.exits.contains_key(path) {
            return Ok(());
        }
        let container = desired.endpoint_in_namespace(path).map(ContainerNamespace::of);
        let namespace = container.ok_or(io::ErrorKind::NotFound)?.open()?.ok_or(io::ErrorKind::NotFound)?;
        let mut relays = Vec::new();
        for Exit { host, port, listener } in exits {
            let socket = namespace.run_inside_netns(|| {
                crate::kernel::namespace_handle::bring_loopback_up()?;
                // This sets `SO_REUSEADDR`, without which the connections of the previous netd would hold the port.
                TcpListener::bind(listener)
            })?;
            socket.set_nonblocking(true)?;
            relays.push(UserlandProxy::start_to_name(&self.runtime, socket.into(), format!("{host}:{port}"))?);
        }
        self.exits.insert(path.to_owned(), relays);
        Ok(())
    }

    /// Stops the resolvers of all namespaces not in `paths`.
    pub fn retain_namespaces(&mut self, paths: &BTreeSet<PathBuf>) {
        self.open.retain(|path, _| paths.contains(path));
        self.exits.retain(|path, _| paths.contains(path));
    }
}

fn bind_preferred_or_free_port(preferred: Option<u16>) -> io::Result<(UdpSocket, TcpListener)> {
    if let Some(port) = preferred
        && let Ok(sockets) = bind_udp_and_tcp(port)
    {
        return Ok(sockets);
    }
    let mut outcome = bind_udp_and_tcp(0);
    for _ in 1..PORT_ATTEMPTS_MAX {
        if outcome.is_ok() {
            break;
        }
        outcome = bind_udp_and_tcp(0);
    }
    outcome
}

fn bind_udp_and_tcp(port: u16) -> io::Result<(UdpSocket, TcpListener)> {
    let address = |port| SocketAddr::new(ADDRESS.into(), port);
    let udp = UdpSocket::from(socket_helpers::bind_exclusive(Protocol::Udp, address(port), None)?);
    let port = udp.local_addr()?.port();
    let tcp = TcpListener::from(socket_helpers::bind_exclusive(Protocol::Tcp, address(port), Some(TCP_BACKLOG))?);
    Ok((udp, tcp))
}
