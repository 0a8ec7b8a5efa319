//! Accepts connections and serves TLS and HTTP on them.

use crate::certificates::{ALPN_ACME, ALPN_H2};
use crate::error_response::ProxyResponse;
use crate::forward;
use crate::fronts::{self, RemotePeer};
use crate::headers::{HEADERS_MAX, PEER_HEADERS_MAX, normalize_host_name};
use crate::proxy_state::ProxyState;
use crate::worker_threads::WorkerThreads;
use http::{HeaderValue, StatusCode, header};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use skep_model::https_routing::PEER_NAME;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::LazyConfigAcceptor;

/// Delay after a failed `accept`, for example when file descriptors run out.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of open connections per port. Further clients wait in the listen backlog.
const CONNECTIONS_MAX: usize = 16_384;
const BACKLOG: i32 = 4096;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading an HTTP/1.1 request head, and idle time after which any connection is shut down gracefully.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Closing an HTTP/1.1 connection between two requests fails one that is on its way. So a replaced proxy waits this long
/// for the next request, whose response tells the client to reconnect.
const CLOSING_DELAY: Duration = Duration::from_secs(1);
/// A client that reads nothing for this long is disconnected, which frees the backend connection that it holds.
const STALLED_MAX_MS: u32 = 120_000;
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The same limit between two proxies, which add headers of their own.
const PEER_HEAD_BYTES_MAX: usize = HEAD_BYTES_MAX + 8 * 1024;
const STREAMS_MAX: u32 = 256;
/// The bytes of an HTTP/2 upload that the proxy accepts before the task has read them.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The same for all uploads on a trusted front's connection.
const SHARED_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STREAMS_MAX;

/// Binds a port on all addresses. Fails if the port already has a listener, unless `replaces` is set because this
/// process is taking over from an old proxy process.
pub(crate) fn bind_port(port: u16, replaces: bool) -> io::Result<std::net::TcpListener> {
    let bind = |is_shared: bool| {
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
        sockopt::set_tcp_user_timeout(&socket, STALLED_MAX_MS)?;
        rustix::net::bind(&socket, &SocketAddr::new(address, port)).map(|()| socket)
    };
    // Check first that the port is free. A web server that also sets SO_REUSEPORT would silently get half of the
    // connections.
    let alone = if replaces { Ok(()) } else { bind(false).map(drop) };
    let listener =
        alone.and_then(|()| bind(true)).and_then(|socket| rustix::net::listen(&socket, BACKLOG).map(|()| socket));
    listener.map(Into::into).map_err(|errno| io::Error::other(format!("cannot listen on port {port}: {errno}")))
}

/// Accepts connections on a port until the proxy shuts down.
pub(crate) async fn accept_connections(
    state: &Arc<ProxyState>,
    workers: &WorkerThreads,
    listener: std::net::TcpListener,
    is_tls: bool,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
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
            let served = match stream.and_then(TcpStream::from_std) {
                Ok(stream) => Box::pin(handle_connection(shared, stream, from.ip().to_canonical(), is_tls)).await,
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                tracing::debug!(%from, %error, "a connection ended early");
            }
        };
        state.connections.spawn_on(connection, workers.next_runtime());
    }
}

fn http1_server_builder(is_peer: bool) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).preserve_header_case(true);
    builder.max_buf_size(head_bytes_max(is_peer)).max_headers(if is_peer { PEER_HEADERS_MAX } else { HEADERS_MAX });
    builder
}

fn head_bytes_max(is_peer: bool) -> usize {
    if is_peer { PEER_HEAD_BYTES_MAX } else { HEAD_BYTES_MAX }
}

async fn handle_connection(
    state: Arc<ProxyState>,
    mut stream: TcpStream,
    mut address: IpAddr,
    is_tls: bool,
) -> io::Result<()> {
    let (is_front, is_relay) = state
        .routing_table()
        .map(|table| (fronts::is_in_ranges(address, &table.fronts), table.is_relay))
        .unwrap_or_default();
    let first_byte_timeout = if is_tls { HANDSHAKE_TIMEOUT } else { IDLE_TIMEOUT };
    if is_front {
        // A front may open connections in advance.
        address = tokio::time::timeout(IDLE_TIMEOUT, fronts::read_proxy_header(&mut stream)).await??.unwrap_or(address);
    } else if tokio::time::timeout(first_byte_timeout, fronts::has_proxy_header(&stream)).await?? {
        state.warn_of_untrusted_front(address, "a PROXY protocol header");
        return Ok(());
    }
    if is_tls {
        return Box::pin(handle_tls(state, stream, address)).await;
    }
    if is_relay {
        return Ok(());
    }
    Box::pin(serve_http(state, stream, RemotePeer { address, is_tls, is_peer: false }, false)).await
}

async fn handle_tls(state: Arc<ProxyState>, stream: TcpStream, address: IpAddr) -> io::Result<()> {
    let handshake = async {
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let hello = start.client_hello();
        let name = normalize_host_name(hello.server_name().unwrap_or_default());
        let is_challenge = hello.alpn().is_some_and(|protocols| protocols.eq([ALPN_ACME]));
        let config = state.routing_table().and_then(|table| table.tls_config_for_host(&name, is_challenge));
        let stream = start.into_stream(config.ok_or_else(|| io::Error::other("this node serves no clients"))?).await?;
        io::Result::Ok((stream, RemotePeer { address, is_tls: true, is_peer: name == PEER_NAME }))
    };
    let (mut stream, caller) = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await??;
    if caller.is_peer {
        // The first proxy decides whether its client has stalled. Behind its buffers, a slow client looks like one.
        sockopt::set_tcp_user_timeout(stream.get_ref().0, 0)?;
    }
    let is_http2 = match stream.get_ref().1.alpn_protocol() {
        // The handshake is the whole challenge.
        Some(ALPN_ACME) => return stream.shutdown().await,
        protocol => protocol == Some(ALPN_H2),
    };
    serve_http(state, stream, caller, is_http2).await
}

async fn serve_http(
    state: Arc<ProxyState>,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    caller: RemotePeer,
    is_http2: bool,
) -> io::Result<()> {
    let asked = Arc::new(AtomicBool::new(false));
    let shared = state.clone();
    let was_asked = asked.clone();
    let service = service_fn(move |request| {
        asked.store(true, Ordering::Relaxed);
        let state = shared.clone();
        Box::pin(async move {
            let mut response = forward::handle_request(&state, caller, request).await;
            if !is_http2 && state.retired.is_cancelled() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<ProxyResponse, Infallible>(response)
        })
    });
    if is_http2 {
        let is_multiplexer =
            state.routing_table().is_some_and(|table| fronts::is_in_ranges(caller.address, &table.fronts));
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).keep_alive_interval(IDLE_TIMEOUT).max_concurrent_streams(STREAMS_MAX);
        // A front sends many clients' uploads over one connection. One that a task does not read must not stall the
        // rest.
        builder.initial_stream_window_size(STREAM_WINDOW_BYTES);
        builder.initial_connection_window_size(if is_multiplexer { SHARED_WINDOW_BYTES } else { STREAM_WINDOW_BYTES });
        builder.max_header_list_size(head_bytes_max(caller.is_peer) as u32);
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        Box::pin(drive_connection(&state, &was_asked, connection, |connection| connection.graceful_shutdown())).await
    } else {
        let connection =
            http1_server_builder(caller.is_peer).serve_connection(TokioIo::new(stream), service).with_upgrades();
        Box::pin(drive_connection(&state, &was_asked, connection, |connection| connection.graceful_shutdown())).await
    }
}

/// Drives a connection to completion. Calls `finish` to start a graceful shutdown when the connection is idle or the
/// proxy shuts down.
async fn drive_connection<C: Future<Output = hyper::Result<()>>>(
    state: &ProxyState,
    was_asked: &AtomicBool,
    connection: C,
    finish: impl FnOnce(Pin<&mut C>),
) -> io::Result<()> {
    let mut connection = pin!(connection);
    let is_over = async {
        while state.retired.run_until_cancelled(tokio::time::sleep(IDLE_TIMEOUT)).await.is_some()
            && was_asked.swap(false, Ordering::Relaxed)
        {}
        tokio::time::sleep(CLOSING_DELAY).await;
    };
    tokio::select! {
        ended = &mut connection => return ended.map_err(io::Error::other),
        () = is_over => finish(connection.as_mut()),
    }
    connection.await.map_err(io::Error::other)
}
