//! A proxy backend and its connection pool. A backend is a task on this node or the proxy of another node.

use crate::body::RequestBody;
use crate::peer_monitor::{PeerMonitor, RequestInFlight};
use crate::peer_stream::PeerStream;
use crate::task_exit_watcher::TaskProcessExitWatcher;
use crate::worker_threads;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use skep_model::https_routing::PEER_NAME;
use skep_model::id::TaskId;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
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
/// `TCP_USER_TIMEOUT`: a connection to a node is closed if data stays unacknowledged for this long.
const UNACKNOWLEDGED_MAX_MS: u32 = 20_000;

/// Counts the live [`Backend`] values of each swarm task. Routing tables and in-flight requests keep those values
/// alive, so once a task's count is zero, the proxy no longer uses that task.
pub(crate) type BackendRefCountsByTask = Arc<watch::Sender<BTreeMap<TaskId, usize>>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BackendAddress {
    Task(TaskId, SocketAddr),
    Node(SocketAddr),
}

pub(crate) struct Backend {
    pub(crate) place: BackendAddress,
    pub(crate) process: TaskProcessExitWatcher,
    /// TLS client configurations for HTTP/1.1 and HTTP/2 connections to a node.
    tls: [Arc<ClientConfig>; 2],
    in_use: BackendRefCountsByTask,
    /// One connection pool per worker thread.
    pools: Vec<Mutex<ConnectionPool>>,
    failed_at: RwLock<Option<Instant>>,
    /// If the backend is another node's proxy, the monitor that tracks whether that node responds.
    monitor: Option<Arc<PeerMonitor>>,
}

#[derive(Default)]
struct ConnectionPool {
    /// Idle connections with the time at which their last response ended, newest last.
    idle: Vec<(http1::SendRequest<RequestBody>, Instant)>,
    shared: Option<http2::SendRequest<RequestBody>>,
}

/// Describes a request that got no response.
pub(crate) struct SendFailure {
    /// The original request, handed back for a retry if no part of it was sent.
    pub(crate) unsent: Option<Request<RequestBody>>,
    /// Whether the connection was reused, in which case the backend may just have closed it as idle.
    pub(crate) was_reused: bool,
    pub(crate) reason: String,
}

/// Keeps a backend marked as in use, and returns its connection to the pool once the response has been forwarded.
pub(crate) struct BackendLease {
    backend: Arc<Backend>,
    connection: Option<http1::SendRequest<RequestBody>>,
    _in_flight: Option<RequestInFlight>,
}

/// Options for sending a request to a backend: the HTTP version, and whether to fail over if the backend's node stops
/// responding.
pub(crate) struct SendOptions<F> {
    /// Whether to use HTTP/2 instead of HTTP/1.1.
    pub(crate) is_grpc: bool,
    /// Whether the request is safe to retry on another backend, even if this one may have received it.
    pub(crate) is_repeatable: bool,
    /// Returns whether another backend could take the request.
    pub(crate) has_alternative: F,
}

impl Drop for BackendLease {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take().filter(|connection| !connection.is_closed()) else { return };
        let mut pool = self.backend.lock_connection_pool();
        if pool.idle.len() < IDLE_MAX {
            pool.idle.push((connection, Instant::now()));
        }
    }
}

trait BackendStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> BackendStream for T {}

impl Backend {
    pub(crate) fn new(
        place: BackendAddress,
        process: TaskProcessExitWatcher,
        tls: [Arc<ClientConfig>; 2],
        in_use: BackendRefCountsByTask,
    ) -> Self {
        if let BackendAddress::Task(task, _) = &place {
            in_use.send_modify(|in_use| *in_use.entry(task.clone()).or_default() += 1);
        }
        let monitor = match place {
            BackendAddress::Node(address) => Some(PeerMonitor::start(address)),
            BackendAddress::Task(..) => None,
        };
        Self {
            monitor,
            place,
            process,
            tls,
            in_use,
            pools: (0..*worker_threads::COUNT).map(|_| Mutex::default()).collect(),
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
        let SendOptions { is_grpc, is_repeatable, has_alternative } = options;
        let in_flight = self.monitor.as_ref().map(|monitor| monitor.begin_request());
        let may_repeat = || is_repeatable && has_alternative();
        let unreached = |request, error: io::Error| {
            *self.failed_at.write().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
            Box::new(SendFailure { unsent: Some(request), was_reused: false, reason: error.to_string() })
        };
        let (outcome, connection, was_reused) = if is_grpc {
            let known = self.lock_connection_pool().shared.clone().filter(|shared| !shared.is_closed());
            let was_reused = known.is_some();
            let mut shared = match known {
                Some(shared) => shared,
                None => match self
                    .await_unless_node_unresponsive(Box::pin(self.connect_http2()), &has_alternative)
                    .await
                    .flatten()
                {
                    Ok(shared) => shared,
                    Err(error) => return Err(unreached(request, error)),
                },
            };
            let response = pin!(shared.try_send_request(request));
            (self.await_unless_node_unresponsive(response, may_repeat).await, None, was_reused)
        } else {
            let known = self.take_idle_connection();
            let was_reused = known.is_some();
            let mut connection = match known {
                Some(connection) => connection,
                None => match self
                    .await_unless_node_unresponsive(Box::pin(self.connect_http1()), &has_alternative)
                    .await
                    .flatten()
                {
                    Ok(connection) => connection,
                    Err(error) => return Err(unreached(request, error)),
                },
            };
            let outcome =
                self.await_unless_node_unresponsive(pin!(connection.try_send_request(request)), may_repeat).await;
            (outcome, Some(connection), was_reused)
        };
        match outcome {
            Ok(Ok(response)) => Ok((response, BackendLease { backend: self, connection, _in_flight: in_flight })),
            Err(silence) => Err(Box::new(SendFailure { unsent: None, was_reused: false, reason: silence.to_string() })),
            Ok(Err(mut error)) => Err(Box::new(SendFailure {
                unsent: error.take_message(),
                was_reused,
                reason: error.into_error().to_string(),
            })),
        }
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

    fn take_idle_connection(&self) -> Option<http1::SendRequest<RequestBody>> {
        let idle = &mut self.lock_connection_pool().idle;
        let stale = idle.partition_point(|(_, since)| since.elapsed() >= POOL_IDLE_TIMEOUT);
        idle.drain(..stale);
        // A connection that is not ready is either closed or has not yet finished its last response.
        let at = idle.iter().rposition(|(connection, _)| connection.is_ready())?;
        Some(idle.remove(at).0)
    }

    async fn connect_http1(&self) -> io::Result<http1::SendRequest<RequestBody>> {
        let (sender, connection) = http1::handshake(self.connect(false).await?).await.map_err(io::Error::other)?;
        // A connection error is reported through the request that it affects.
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    async fn connect_http2(&self) -> io::Result<http2::SendRequest<RequestBody>> {
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), self.connect(true).await?).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        self.lock_connection_pool().shared = Some(sender.clone());
        Ok(sender)
    }

    async fn connect(&self, is_http2: bool) -> io::Result<TokioIo<Box<dyn BackendStream>>> {
        let connected = async {
            let (BackendAddress::Task(_, address) | BackendAddress::Node(address)) = self.place;
            self.check_process_alive()?;
            let stream = TcpStream::connect(address).await?;
            // A task's address is released only after its process exits. If the process is still alive, this connection
            // goes to the right task.
            self.check_process_alive()?;
            stream.set_nodelay(true)?;
            let Some(monitor) = &self.monitor else { return Ok(Box::new(stream) as Box<dyn BackendStream>) };
            enable_keepalive(&stream)?;
            let stream = PeerStream::new(stream, monitor);
            let name = ServerName::try_from(PEER_NAME).map_err(io::Error::other)?;
            let connector = TlsConnector::from(self.tls[usize::from(is_http2)].clone());
            io::Result::Ok(Box::new(connector.connect(name, stream).await?))
        };
        Ok(TokioIo::new(tokio::time::timeout(CONNECT_TIMEOUT, connected).await??))
    }

    fn check_process_alive(&self) -> io::Result<()> {
        if self.process.check_exited() { Err(io::Error::other("its task has ended")) } else { Ok(()) }
    }
}

/// Enables TCP keepalive and a user timeout, so that the kernel closes the connection within seconds if the other node
/// disappears.
fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_MAX_MS)
}

impl Drop for Backend {
    fn drop(&mut self) {
        if let BackendAddress::Task(task, _) = &self.place {
            self.in_use.send_modify(|in_use| {
                in_use.get_mut(task).into_iter().for_each(|count| *count -= 1);
                in_use.retain(|_, count| *count > 0);
            });
        }
    }
}
