//! A proxy backend and its connection pool. A backend is a task on this node or the proxy of another node.
//!
//! A connection carries one request at a time, even with HTTP/2. Streams of one connection share its flow control, so
//! one client could otherwise stall all others.

use crate::budget::{Budget, LimitedReads, MeteredSocket, Protocol, RequestClaim, SocketClaim};
use crate::certificates::ClientConfigs;
use crate::client_turns::ClientTurns;
use crate::headers::{HEADERS_MAX, PEER_HEADERS_MAX};
use crate::peer_addresses::PeerAddresses;
use crate::peer_monitor::{PeerMonitor, RequestInFlight};
use crate::peer_stream::PeerStream;
use crate::request_body::RequestBody;
use crate::service_load::OpenRequest;
use crate::task_connection::{CONNECT_TIMEOUT, connect_to_task};
use crate::task_exit_watcher::TaskProcessExitWatcher;
use crate::task_use::{StopDelay, TaskUse};
use crate::worker_threads;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use skep_model::id::TaskId;
use std::error::Error;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Maximum number of connections that a worker thread opens to one backend at a time. Clients wait in turns,
/// and take a connection that has become idle meanwhile. A thousand simultaneous handshakes would all time out.
const OPENING_TO_TASK_MAX: usize = 8;
/// The same for another node. It is higher, because each handshake takes two round trips over the network.
const OPENING_TO_NODE_MAX: usize = 32;
/// Timeout for a TLS handshake if no other backend could take the request. Otherwise it is [`CONNECT_TIMEOUT`].
const LAST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which an unreachable backend gets no requests, unless all backends have failed.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(5);
/// Maximum number of idle connections that a worker thread keeps to one backend.
const IDLE_MAX: usize = 256;
/// Time for which an idle connection may be reused. It is shorter than most servers' idle timeout, so that a request
/// does not race with the server's close.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_millis(1900);
/// Idle time and interval of the TCP keepalive probes that detect a node that has lost power.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBES: u32 = 3;
/// The longest head of a response, and what is queued of an upload.
const BUFFER_BYTES_MAX: usize = 128 * 1024;
/// What is queued of an upload over HTTP/2.
const SEND_BUFFER_BYTES: usize = 16 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BackendAddress {
    Task(TaskId, SocketAddr),
    /// Another node's proxy, with its second address.
    Node(SocketAddr, Option<SocketAddr>),
}

impl BackendAddress {
    pub(crate) fn is_node(&self) -> bool {
        matches!(self, Self::Node(..))
    }
}

impl fmt::Display for BackendAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Task(task, address) => write!(formatter, "task {task} on port {}", address.port()),
            Self::Node(address, _) => write!(formatter, "the proxy at {address}"),
        }
    }
}

pub(crate) struct Backend {
    pub(crate) place: BackendAddress,
    pub(crate) process: TaskProcessExitWatcher,
    /// Set for another node, and for a task that speaks HTTPS.
    tls: Option<BackendTls>,
    /// Empty for another node, and once no table lists the task and no request delays its stop.
    pub(crate) task_use: Weak<TaskUse>,
    /// One connection pool per worker thread.
    pools: Vec<Mutex<ConnectionPool>>,
    /// The permits to open a connection, one set per worker thread.
    opening_permits: Vec<(ClientTurns, Semaphore)>,
    failed_at: RwLock<Option<Instant>>,
    /// If the backend is another node's proxy, the monitor that tracks whether that node responds.
    monitor: Option<Arc<PeerMonitor>>,
    node_addresses: Option<Arc<PeerAddresses>>,
}

pub(crate) struct BackendTls {
    pub(crate) configs: ClientConfigs,
    pub(crate) server_name: String,
}

/// The idle connections for HTTP/1.1 and for HTTP/2, each with the time at which its last response ended, newest last.
type ConnectionPool = [Vec<(Connection, Instant)>; 2];

/// A connection serves one request at a time, even with HTTP/2. Streams of one connection share its flow control window
/// and its limit of streams, so a client that does not read would stall the calls of all others.
struct Connection {
    sender: Sender,
    socket: Arc<SocketClaim>,
}

enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Sender {
    /// Whether the connection is open and has finished its last response.
    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender) => sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }

    async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }
}

/// Describes a request that got no response.
pub(crate) struct SendFailure {
    /// The original request, handed back for a retry if no part of it was sent.
    pub(crate) unsent: Option<Request<RequestBody>>,
    pub(crate) kind: FailureKind,
    pub(crate) reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The connection came from the pool, so the backend may just have closed it as idle.
    ReusedConnection,
    /// The other node's proxy has another peer certificate than this one.
    PeerCertificate,
    Other,
}

/// Delays the stop of a backend's task, and returns its connection to the pool once the response has been forwarded.
pub(crate) struct BackendLease {
    backend: Arc<Backend>,
    connection: Option<Connection>,
    pub(crate) claim: Arc<RequestClaim>,
    stop_delay: StopDelay,
    _in_flight: Option<RequestInFlight>,
    /// Counts the request as load of an autoscaled service.
    pub(crate) load: Option<OpenRequest>,
}

pub(crate) struct SendOptions<F> {
    pub(crate) claim: Arc<RequestClaim>,
    /// Whether to use HTTP/2 instead of HTTP/1.1.
    pub(crate) is_http2: bool,
    /// Whether the request is safe to retry on another backend, even if this one may have received it.
    pub(crate) is_repeatable: bool,
    pub(crate) needs_new_connection: bool,
    pub(crate) stop_delay: StopDelay,
    /// Returns whether another backend could take the request.
    pub(crate) has_alternative: F,
}

impl BackendLease {
    /// Lets the task be stopped while the response goes on.
    pub(crate) fn let_task_stop(&mut self) {
        self.stop_delay = StopDelay::None;
    }
}

impl Drop for BackendLease {
    fn drop(&mut self) {
        self.claim.set_backend(None);
        if self.claim.is_ended() {
            return;
        }
        let Some(connection) = self.connection.take().filter(|connection| !connection.sender.is_closed()) else {
            return;
        };
        let idle = &mut self.backend.lock_connection_pool()[usize::from(matches!(connection.sender, Sender::Http2(_)))];
        if idle.len() < IDLE_MAX {
            idle.push((connection, Instant::now()));
        }
    }
}

/// Spawns the tasks of an HTTP/2 connection. The first one owns the socket, so the socket's claim can end it.
#[derive(Clone)]
struct ConnectionExecutor(Arc<Mutex<Option<Arc<SocketClaim>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for ConnectionExecutor {
    fn execute(&self, work: F) {
        let task = tokio::spawn(work);
        if let Some(socket) = skep_os::lock_ignoring_poison(&self.0).take() {
            socket.set_task(task.abort_handle());
        }
    }
}

trait BackendStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> BackendStream for T {}

impl Backend {
    pub(crate) fn new(
        place: BackendAddress,
        process: TaskProcessExitWatcher,
        tls: Option<BackendTls>,
        task_use: Weak<TaskUse>,
    ) -> Self {
        let node_addresses = match place {
            BackendAddress::Node(address, fallback) => Some(Arc::new(PeerAddresses::new(address, fallback))),
            BackendAddress::Task(..) => None,
        };
        let opening_max = if place.is_node() { OPENING_TO_NODE_MAX } else { OPENING_TO_TASK_MAX };
        Self {
            monitor: node_addresses.clone().map(PeerMonitor::start),
            node_addresses,
            place,
            process,
            tls,
            task_use,
            pools: (0..*worker_threads::COUNT).map(|_| Mutex::default()).collect(),
            opening_permits: (0..*worker_threads::COUNT)
                .map(|_| (ClientTurns::new(opening_max), Semaphore::new(opening_max)))
                .collect(),
            failed_at: RwLock::default(),
        }
    }

    fn lock_connection_pool(&self) -> MutexGuard<'_, ConnectionPool> {
        self.pools[worker_threads::current_worker_index()].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the backend is on another node that has stopped responding, or a connection to the backend has failed
    /// recently.
    pub(crate) fn is_failing(&self) -> bool {
        self.monitor.as_ref().is_some_and(|monitor| monitor.is_silent())
            || self
                .failed_at
                .read()
                .unwrap_or_else(PoisonError::into_inner)
                .is_some_and(|at| at.elapsed() < FAILURE_COOLDOWN)
    }

    pub(crate) async fn send_request(
        self: Arc<Self>,
        request: Request<RequestBody>,
        options: SendOptions<impl Fn() -> bool>,
    ) -> Result<(Response<Incoming>, BackendLease), Box<SendFailure>> {
        let SendOptions { claim, is_http2, is_repeatable, needs_new_connection, stop_delay, has_alternative } = options;
        let in_flight = self.monitor.as_ref().map(|monitor| monitor.begin_request());
        let take_idle = || if needs_new_connection { None } else { self.take_idle_connection(is_http2) };
        let (mut connection, kind) = match take_idle() {
            Some(connection) => (connection, FailureKind::ReusedConnection),
            None => {
                let connecting = Box::pin(self.wait_for_connection(&claim, is_http2, take_idle, &has_alternative));
                match self.await_unless_node_unresponsive(connecting, &has_alternative).await.flatten() {
                    Ok(connection) => connection,
                    Err(error) => return Err(self.record_failed_connection(request, &error)),
                }
            }
        };
        claim.set_backend(Some(connection.socket.clone()));
        let may_repeat = || is_repeatable && has_alternative();
        let outcome = self.await_unless_node_unresponsive(pin!(connection.sender.send(request)), may_repeat).await;
        match outcome {
            Ok(Ok(response)) => {
                let connection = Some(connection);
                Ok((
                    response,
                    BackendLease { backend: self, connection, claim, stop_delay, _in_flight: in_flight, load: None },
                ))
            }
            Ok(Err(mut error)) => {
                let unsent = error.take_message();
                Err(Box::new(SendFailure {
                    unsent,
                    kind,
                    reason: describe_error(&error.into_error(), kind == FailureKind::ReusedConnection),
                }))
            }
            Err(silence) => {
                Err(Box::new(SendFailure { unsent: None, kind: FailureKind::Other, reason: silence.to_string() }))
            }
        }
    }

    fn record_failed_connection(&self, request: Request<RequestBody>, error: &io::Error) -> Box<SendFailure> {
        *self.failed_at.write().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        let kind = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) => FailureKind::PeerCertificate,
            _ => FailureKind::Other,
        };
        Box::new(SendFailure { unsent: Some(request), kind, reason: format!("cannot connect: {error}") })
    }

    /// Awaits `work`, but fails if the backend is on another node that stops responding, provided that the closure
    /// `may_give_up` returns true at that time.
    async fn await_unless_node_unresponsive<T>(
        &self,
        mut work: impl Future<Output = T> + Unpin,
        may_give_up: impl Fn() -> bool,
    ) -> io::Result<T> {
        if let Some(monitor) = &self.monitor {
            tokio::select! {
                biased;
                outcome = &mut work => return Ok(outcome),
                () = monitor.wait_until_peer_unresponsive() => {}
            }
            if may_give_up() {
                return Err(io::Error::other("its node does not respond"));
            }
        }
        Ok(work.await)
    }

    pub(crate) fn close_stale_connections(&self) {
        for pool in &self.pools {
            skep_os::lock_ignoring_poison(pool).iter_mut().for_each(remove_stale);
        }
    }

    fn take_idle_connection(&self, is_http2: bool) -> Option<Connection> {
        let idle = &mut self.lock_connection_pool()[usize::from(is_http2)];
        remove_stale(idle);
        let at = idle.iter().rposition(|(connection, _)| connection.sender.is_ready())?;
        Some(idle.remove(at).0)
    }

    /// Opens a connection when it is this request's turn, unless one has become idle by then. Also returns the kind that
    /// a failure on that connection has.
    async fn wait_for_connection(
        &self,
        claim: &RequestClaim,
        is_http2: bool,
        take_idle: impl Fn() -> Option<Connection>,
        has_alternative: impl Fn() -> bool,
    ) -> io::Result<(Connection, FailureKind)> {
        let (turns, permits) = &self.opening_permits[worker_threads::current_worker_index()];
        let had_to_wait = permits.available_permits() == 0;
        let _turn = turns.wait(claim.client).await;
        let _permit = permits.acquire().await.map_err(io::Error::other)?;
        if let Some(connection) = take_idle() {
            return Ok((connection, FailureKind::ReusedConnection));
        }
        if had_to_wait && self.is_failing() && has_alternative() {
            return Err(io::Error::other("the attempts of earlier requests have failed"));
        }
        // The box keeps the requests small that still wait.
        Ok((Box::pin(self.open_connection(claim.budget(), is_http2, has_alternative)).await?, FailureKind::Other))
    }

    /// The Tokio task that drives the connection reports its errors through the request that they affect.
    async fn open_connection(
        &self,
        budget: &Arc<Budget>,
        is_http2: bool,
        has_alternative: impl Fn() -> bool,
    ) -> io::Result<Connection> {
        let stream = self.open_socket(budget, &has_alternative).await?;
        let socket = stream.claim.clone();
        let handshake_timeout = if has_alternative() { CONNECT_TIMEOUT } else { LAST_HANDSHAKE_TIMEOUT };
        let stream = timeout(handshake_timeout, self.start_tls_if_needed(stream, is_http2)).await??;
        let stream = TokioIo::new(LimitedReads::new(stream, socket.clone()));
        if is_http2 {
            let window = budget.window_bytes();
            socket.begin_protocol(Protocol::Http2 { stream_window: window, connection_window: window });
            let mut builder = http2::Builder::new(ConnectionExecutor(Arc::new(Mutex::new(Some(socket.clone())))));
            builder.initial_stream_window_size(window).max_send_buf_size(SEND_BUFFER_BYTES);
            let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
            tokio::spawn(connection);
            return Ok(Connection { sender: Sender::Http2(sender), socket });
        }
        socket.begin_protocol(Protocol::Http1);
        let mut builder = http1::Builder::new();
        builder.max_buf_size(BUFFER_BYTES_MAX);
        builder.max_headers(if self.place.is_node() { PEER_HEADERS_MAX } else { HEADERS_MAX });
        // RFC 9112, 5.1 and 5.2: a proxy repairs both.
        builder.allow_spaces_after_header_name_in_responses(true).allow_obsolete_multiline_headers_in_responses(true);
        let (sender, connection) =
            builder.preserve_header_case(true).handshake(stream).await.map_err(io::Error::other)?;
        socket.set_task(tokio::spawn(connection.with_upgrades()).abort_handle());
        Ok(Connection { sender: Sender::Http1(sender), socket })
    }

    async fn open_socket(&self, budget: &Arc<Budget>, has_alternative: impl Fn() -> bool) -> io::Result<MeteredSocket> {
        let connected = match self.place {
            BackendAddress::Task(_, address) => {
                connect_to_task(address, &self.process, budget.is_tight(), has_alternative).await
            }
            BackendAddress::Node(..) => {
                let addresses = self.node_addresses.as_ref().expect("`new` sets them for a node");
                timeout(CONNECT_TIMEOUT, addresses.connect()).await?
            }
        };
        if connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable) {
            budget.record_lack_of_ports();
        }
        let stream = connected?;
        stream.set_nodelay(true)?;
        if self.place.is_node() {
            enable_keepalive(&stream)?;
        }
        MeteredSocket::new(budget, stream)
    }

    async fn start_tls_if_needed(&self, stream: MeteredSocket, is_http2: bool) -> io::Result<Box<dyn BackendStream>> {
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        stream.claim.begin_tls();
        let name = ServerName::try_from(tls.server_name.clone()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(tls.configs[usize::from(is_http2)].clone());
        let Some(monitor) = &self.monitor else {
            let advice = |error| io::Error::other(format!("{error}; https-task-protocol says that it speaks HTTPS"));
            return Ok(Box::new(connector.connect(name, stream).await.map_err(advice)?));
        };
        Ok(Box::new(connector.connect(name, PeerStream::new(stream, monitor)).await?))
    }
}

fn remove_stale(idle: &mut Vec<(Connection, Instant)>) {
    let stale = idle.partition_point(|(_, since)| since.elapsed() >= POOL_IDLE_TIMEOUT);
    idle.drain(..stale);
}

/// Enables TCP keepalive, so that the kernel closes an idle connection within seconds if the other node disappears.
///
/// There is no `TCP_USER_TIMEOUT`, because it would also end an upload that the task does not read for a while.
/// [`PeerStream`] ends a busy connection to a lost node.
fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)
}

/// Describes an error with its sources, which hyper leaves out.
fn describe_error(error: &hyper::Error, is_reused: bool) -> String {
    let chain = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    let text = chain.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    // A server that expects TLS may send an alert, or just close the connection.
    let may_be_other_protocol = error.is_parse() || (error.is_incomplete_message() && !is_reused);
    if may_be_other_protocol {
        format!("{text}; if the task speaks HTTPS or HTTP/2, set https-task-protocol")
    } else {
        text
    }
}
