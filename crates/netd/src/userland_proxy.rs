//! A user-space proxy for published ports that have no NAT rules. Connections terminate in this process, so the host's
//! input firewall rules apply to them, and are then forwarded to the container.
//!
//! It serves hosts with `"iptables": false`, and IPv6 clients of IPv4-only containers. The container sees the gateway's
//! address, and a restart of netd closes the connections.

use crate::socket_helpers;
use skep_model::network::Protocol;
use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Maximum number of TCP connections or UDP clients per proxied port. Further TCP connections wait. For UDP, the
/// clients that have been idle the longest are evicted.
const CLIENTS_MAX: usize = 4096;
/// The same for a target with a name, whose lookups each take a thread.
const NAMED_CLIENTS_MAX: usize = 128;
/// Number of UDP clients evicted at a time.
const EVICTION_BATCH: usize = CLIENTS_MAX / 8;
/// A UDP client is dropped when the container has sent it no response for this long.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Pause after a failed `accept`, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long dropping a proxy waits for the runtime to close its socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Handle to a running proxy. Dropping it stops the proxy and closes all its connections. Outside the runtime, the
/// port can be bound again at once.
#[derive(Debug)]
pub struct UserlandProxy {
    task: JoinHandle<()>,
    closed: mpsc::Receiver<()>,
}

/// A proxy's socket. Its fields are dropped in order, so the channel ends after the socket is closed.
struct ProxySocket<T> {
    socket: T,
    _open: mpsc::Sender<()>,
}

impl Drop for UserlandProxy {
    fn drop(&mut self) {
        self.task.abort();
        // The runtime's only thread would wait for itself.
        if Handle::try_current().is_err() && self.closed.recv_timeout(CLOSE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::debug!("the port of a stopped proxy is not free yet");
        }
    }
}

impl UserlandProxy {
    /// Spawns a proxy on `runtime` that forwards traffic from a bound, non-blocking socket to `target`.
    ///
    /// # Errors
    /// A system call failed.
    pub fn start(runtime: &Handle, protocol: Protocol, socket: OwnedFd, target: SocketAddr) -> io::Result<Self> {
        let _entered = runtime.enter();
        Ok(match protocol {
            Protocol::Tcp => {
                Self::spawn(TcpListener::from_std(socket.into())?, |listener| proxy_tcp(listener, target, CLIENTS_MAX))
            }
            Protocol::Udp => Self::spawn(UdpSocket::from_std(socket.into())?, |socket| proxy_udp(socket, target)),
            Protocol::Sctp => return Err(io::ErrorKind::Unsupported.into()),
        })
    }

    /// Like [`Self::start`] for TCP, to a `HOST:PORT` that is resolved for each connection.
    pub(crate) fn start_to_name(runtime: &Handle, socket: OwnedFd, target: String) -> io::Result<Self> {
        let _entered = runtime.enter();
        let listener = TcpListener::from_std(socket.into())?;
        Ok(Self::spawn(listener, |listener| proxy_tcp(listener, target, NAMED_CLIENTS_MAX)))
    }

    fn spawn<T, F: Future<Output = ()> + Send + 'static>(socket: T, serve: impl FnOnce(ProxySocket<T>) -> F) -> Self {
        let (open, closed) = mpsc::channel();
        Self { task: tokio::spawn(serve(ProxySocket { socket, _open: open })), closed }
    }
}

async fn proxy_tcp(
    listener: ProxySocket<TcpListener>,
    target: impl ToSocketAddrs + Display + Clone + Send + Sync + 'static,
    clients_max: usize,
) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= clients_max {
            connections.join_next().await;
        }
        match listener.socket.accept().await {
            Ok((client, _)) => {
                let target = target.clone();
                connections.spawn(async move {
                    // If nothing listens in the container, the client's connection is simply closed.
                    if let Err(error) = relay_connection(client, target.clone()).await {
                        tracing::debug!(%target, %error, "a relayed connection failed");
                    }
                });
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection to a published port");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn relay_connection(mut client: TcpStream, target: impl ToSocketAddrs) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    // Without keep-alive, a peer that vanished silently would occupy a slot forever.
    socket_helpers::enable_tcp_keepalive(&client)?;
    socket_helpers::enable_tcp_keepalive(&server)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}

/// The state of one UDP client.
struct UdpClient {
    upstream: Arc<UdpUpstreamSocket>,
    reply_task: AbortHandle,
}

/// The socket that forwards one client's datagrams to the container.
struct UdpUpstreamSocket {
    socket: UdpSocket,
    /// Time of the last datagram in either direction.
    active: Mutex<Instant>,
}

impl UdpUpstreamSocket {
    fn mark_active(&self) {
        *self.active.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn last_active(&self) -> Instant {
        *self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn evict_idle_clients(clients: &mut HashMap<SocketAddr, UdpClient>) {
    let mut times: Vec<Instant> = clients.values().map(|client| client.upstream.last_active()).collect();
    let (_, &mut limit, _) = times.select_nth_unstable(EVICTION_BATCH);
    clients.retain(|_, client| {
        let stays = client.upstream.last_active() > limit;
        if !stays {
            client.reply_task.abort();
        }
        stays
    });
}

async fn proxy_udp(published: ProxySocket<UdpSocket>, target: SocketAddr) {
    let published = Arc::new(published);
    let mut clients: HashMap<SocketAddr, UdpClient> = HashMap::new();
    let mut reply_tasks = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let (length, client) = tokio::select! {
            Some(gone) = reply_tasks.join_next() => {
                // A task that panicked only leaks its own client slot.
                if let Ok(client) = gone {
                    clients.remove(&client);
                }
                continue;
            }
            received = published.socket.recv_from(&mut buffer) => match received {
                Ok(received) => received,
                // The error reports an earlier response that could not be delivered.
                Err(_) => continue,
            },
        };
        let upstream = match clients.get(&client) {
            Some(known) => known.upstream.clone(),
            None => match connect_udp(target).await {
                Ok(to_container) => {
                    if clients.len() >= CLIENTS_MAX {
                        evict_idle_clients(&mut clients);
                    }
                    let upstream =
                        Arc::new(UdpUpstreamSocket { socket: to_container, active: Mutex::new(Instant::now()) });
                    let reply_task =
                        reply_tasks.spawn(proxy_udp_responses(published.clone(), upstream.clone(), client));
                    clients.insert(client, UdpClient { upstream: upstream.clone(), reply_task });
                    upstream
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot relay a datagram");
                    continue;
                }
            },
        };
        upstream.mark_active();
        // Ignore send errors: UDP may lose datagrams.
        let _ = upstream.socket.send(&buffer[..length]).await;
    }
}

async fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(target).await?;
    Ok(socket)
}

/// Forwards the container's responses to `client`, and returns the client's address after the idle timeout.
async fn proxy_udp_responses(
    published: Arc<ProxySocket<UdpSocket>>,
    upstream: Arc<UdpUpstreamSocket>,
    client: SocketAddr,
) -> SocketAddr {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    while let Ok(received) = tokio::time::timeout(UDP_IDLE_TIMEOUT, upstream.socket.recv(&mut buffer)).await {
        // Nothing is listening in the container at the moment.
        let Ok(length) = received else { continue };
        upstream.mark_active();
        // Ignore send errors: UDP may lose datagrams.
        let _ = published.socket.send_to(&buffer[..length], client).await;
    }
    client
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn local() -> SocketAddr {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0)
    }

    #[tokio::test]
    async fn connections_pass_both_ways_until_it_is_dropped() {
        let server = TcpListener::bind(local()).await.unwrap();
        let socket = socket_helpers::bind_exclusive(Protocol::Tcp, local(), Some(5)).unwrap();
        let listener = std::net::TcpListener::from(socket);
        let address = listener.local_addr().unwrap();
        let relay =
            UserlandProxy::start(&Handle::current(), Protocol::Tcp, listener.into(), server.local_addr().unwrap())
                .unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut served, _) = server.accept().await.unwrap();
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut asked = String::new();
        served.read_to_string(&mut asked).await.unwrap();
        served.write_all(b"answer").await.unwrap();
        drop(served);
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!((asked.as_str(), response.as_str()), ("question", "answer"));
        drop(relay);
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn the_port_of_a_dropped_proxy_is_free_at_once_although_it_had_a_client() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let server = std::net::TcpListener::bind(local()).unwrap();
        let mut address = local();
        for _ in 0..20 {
            let socket = socket_helpers::bind_exclusive(Protocol::Tcp, address, Some(5)).unwrap();
            let listener = std::net::TcpListener::from(socket);
            address = listener.local_addr().unwrap();
            assert!(std::net::TcpListener::bind(address).is_err());
            let target = server.local_addr().unwrap();
            let _proxy = UserlandProxy::start(runtime.handle(), Protocol::Tcp, listener.into(), target).unwrap();
            let mut client = std::net::TcpStream::connect(address).unwrap();
            // The proxy's side closes first, and so remains in TIME_WAIT.
            drop(server.accept().unwrap());
            assert_eq!(io::Read::read(&mut client, &mut [0]).unwrap(), 0);
        }
    }

    #[tokio::test]
    async fn answers_find_the_client_that_asked() {
        let server = UdpSocket::bind(local()).await.unwrap();
        let socket = std::net::UdpSocket::from(socket_helpers::bind_exclusive(Protocol::Udp, local(), None).unwrap());
        let address = socket.local_addr().unwrap();
        let _relay =
            UserlandProxy::start(&Handle::current(), Protocol::Udp, socket.into(), server.local_addr().unwrap())
                .unwrap();
        let mut clients = Vec::new();
        for name in [b"a", b"b"] {
            let client = UdpSocket::bind(local()).await.unwrap();
            client.send_to(name, address).await.unwrap();
            clients.push((client, name));
        }
        let mut buffer = [0; 8];
        for _ in &clients {
            let (length, from) = server.recv_from(&mut buffer).await.unwrap();
            server.send_to(&buffer[..length], from).await.unwrap();
        }
        for (client, name) in &clients {
            let (length, _) = client.recv_from(&mut buffer).await.unwrap();
            assert_eq!(&buffer[..length], *name);
        }
    }

    #[tokio::test]
    async fn more_clients_than_there_is_room_for_are_answered() {
        let server = UdpSocket::bind(local()).await.unwrap();
        let socket = std::net::UdpSocket::from(socket_helpers::bind_exclusive(Protocol::Udp, local(), None).unwrap());
        let address = socket.local_addr().unwrap();
        let _relay =
            UserlandProxy::start(&Handle::current(), Protocol::Udp, socket.into(), server.local_addr().unwrap())
                .unwrap();
        let mut buffer = [0; 8];
        for _ in 0..CLIENTS_MAX + 10 {
            // Acts like a DNS resolver, which sends each query from a new port.
            let client = UdpSocket::bind(local()).await.unwrap();
            client.send_to(b"question", address).await.unwrap();
            let (length, from) = server.recv_from(&mut buffer).await.unwrap();
            server.send_to(&buffer[..length], from).await.unwrap();
            let (length, _) = client.recv_from(&mut buffer).await.unwrap();
            assert_eq!(&buffer[..length], b"question");
        }
    }
}
