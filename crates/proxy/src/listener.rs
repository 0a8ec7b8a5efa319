//! Accepts connections and ends TLS on them.

use crate::budget::{MeteredSocket, STALLED_MAX};
use crate::certificates::{ALPN_ACME, ALPN_H2};
use crate::fronts::{self, RemotePeer};
use crate::headers::normalize_host_name;
use crate::http_server::{IDLE_TIMEOUT, serve_http};
use crate::proxy_state::ProxyState;
use crate::worker_threads::WorkerThreads;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use skep_model::https_routing::{HTTP_PORT, HTTPS_PORT, PEER_NAME};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::LazyConfigAcceptor;

/// Delay after a failed `accept`, for example when file descriptors run out.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of accepted connections per port that wait for their worker thread, and are not yet in the budget.
/// Further clients wait in the listen backlog.
const UNSTARTED_MAX: usize = 64;
const BACKLOG: i32 = 4096;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// What TLS encrypts ahead of a socket that takes no more.
const TLS_BUFFER_BYTES: usize = 32 * 1024;

/// Binds a port on all addresses. Fails if the port already has a listener, unless `replaces` is set because this
/// process is taking over from an old proxy process.
pub(crate) fn bind_port(port: u16, replaces: bool) -> io::Result<std::net::TcpListener> {
    // Check first that the port is free. A web server that also sets SO_REUSEPORT would silently get half of the
    // connections.
    let alone = if replaces { Ok(()) } else { bind(port, false).map(drop) };
    let listener =
        alone.and_then(|()| bind(port, true)).and_then(|socket| rustix::net::listen(&socket, BACKLOG).map(|()| socket));
    listener.map(Into::into).map_err(|errno| io::Error::other(format!("cannot listen on port {port}: {errno}")))
}

/// Whether a process listens on one of the proxy's ports. A running proxy does.
pub fn is_a_port_taken() -> bool {
    [HTTP_PORT, HTTPS_PORT].into_iter().any(|port| matches!(bind(port, false), Err(Errno::ADDRINUSE)))
}

fn bind(port: u16, is_shared: bool) -> rustix::io::Result<OwnedFd> {
    let socket = |family| {
        rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)
    };
    let (socket, address) = match socket(AddressFamily::INET6) {
        Ok(socket) => {
            sockopt::set_ipv6_v6only(&socket, false).map(|()| (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED)))?
        }
        Err(_) => (socket(AddressFamily::INET)?, Ipv4Addr::UNSPECIFIED.into()),
    };
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, is_shared)?;
    // Accepted sockets inherit these options. Keepalive ends the idle WebSocket of a client that has vanished.
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, IDLE_TIMEOUT)?;
    sockopt::set_tcp_user_timeout(&socket, STALLED_MAX.as_millis() as u32)?;
    rustix::net::bind(&socket, &SocketAddr::new(address, port)).map(|()| socket)
}

/// Accepts connections on a port until the proxy shuts down.
pub(crate) async fn accept_connections(
    state: &Arc<ProxyState>,
    workers: &WorkerThreads,
    listener: std::net::TcpListener,
    is_tls: bool,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let places = Arc::new(Semaphore::new(UNSTARTED_MAX));
    loop {
        let next = async { (places.clone().acquire_owned().await, listener.accept().await) };
        let (place, (stream, from)) = tokio::select! {
            // Drain the backlog first, because the kernel resets queued connections when the listener closes.
            biased;
            (place, accepted) = next => match accepted {
                Ok(accepted) => (place, accepted),
                Err(_) => {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
            () = state.retired.cancelled() => return Ok(()),
        };
        let shared = state.clone();
        let stream = stream.into_std();
        let connection = async move {
            let _place = place;
            if let Err(error) = stream.and_then(|stream| start_connection(&shared, stream, from, is_tls)) {
                tracing::debug!(%from, %error, "a connection cannot be served");
            }
        };
        state.connections.spawn_on(connection, workers.next_runtime());
    }
}

/// Serves a connection in a task of its own, which the budget can end.
fn start_connection(
    state: &Arc<ProxyState>,
    stream: std::net::TcpStream,
    from: SocketAddr,
    is_tls: bool,
) -> io::Result<()> {
    let stream = MeteredSocket::new(&state.budget, TcpStream::from_std(stream)?)?;
    let claim = stream.claim.clone();
    let shared = state.clone();
    let task = state.connections.spawn(async move {
        if let Err(error) = handle_connection(shared, stream, from.ip().to_canonical(), is_tls).await {
            tracing::debug!(%from, %error, "a connection ended early");
        }
    });
    claim.set_task(task.abort_handle());
    Ok(())
}

async fn handle_connection(
    state: Arc<ProxyState>,
    mut stream: MeteredSocket,
    mut address: IpAddr,
    is_tls: bool,
) -> io::Result<()> {
    let is_front = state.is_front(address);
    let claim = stream.claim.clone();
    claim.set_client((!is_front).then(|| address.into()));
    let first_byte_timeout = if is_tls { HANDSHAKE_TIMEOUT } else { IDLE_TIMEOUT };
    if is_front {
        // A front may open connections in advance.
        address = tokio::time::timeout(IDLE_TIMEOUT, fronts::read_proxy_header(&mut stream)).await??.unwrap_or(address);
        claim.set_client((!state.is_front(address)).then(|| address.into()));
    } else if tokio::time::timeout(first_byte_timeout, fronts::has_proxy_header(&stream)).await?? {
        state.warn_of_untrusted_front(address, "a PROXY protocol header");
        return Ok(());
    }
    if is_tls {
        return Box::pin(handle_tls(state, stream, address)).await;
    }
    if state.routing_table().is_some_and(|table| table.is_relay) {
        return Ok(());
    }
    Box::pin(serve_http(state, stream, claim, RemotePeer { address, is_tls, is_peer: false }, false)).await
}

async fn handle_tls(state: Arc<ProxyState>, stream: MeteredSocket, address: IpAddr) -> io::Result<()> {
    let claim = stream.claim.clone();
    claim.begin_tls();
    let handshake = async {
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let hello = start.client_hello();
        let name = normalize_host_name(hello.server_name().unwrap_or_default());
        let is_challenge = hello.alpn().is_some_and(|protocols| protocols.eq([ALPN_ACME]));
        let config = state.routing_table().and_then(|table| table.tls_config_for_host(&name, is_challenge));
        let stream = start.into_stream(config.ok_or_else(|| io::Error::other("this node serves no clients"))?).await?;
        io::Result::Ok((Box::new(stream), RemotePeer { address, is_tls: true, is_peer: name == PEER_NAME }))
    };
    let (mut stream, caller) = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await??;
    if caller.is_peer {
        // The first proxy decides whether its client has stalled. Behind its buffers, a slow client looks like one.
        stream.get_ref().0.with_stream(|socket| sockopt::set_tcp_user_timeout(&*socket, 0))?;
    }
    stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES));
    let is_http2 = match stream.get_ref().1.alpn_protocol() {
        // The handshake is the whole challenge.
        Some(ALPN_ACME) => return stream.shutdown().await,
        protocol => protocol == Some(ALPN_H2),
    };
    serve_http(state, stream, claim, caller, is_http2).await
}
