//! A task of this node, or the proxy of another, with the connections to it.

use crate::body::Upload;
use crate::process::Process;
use crate::workers;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use skep_model::https::PEER_NAME;
use skep_model::id::TaskId;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

const CONNECT_MAX: Duration = Duration::from_secs(3);
/// A backend that could not be reached gets no request for so long, unless all are like it.
const FAILED_FOR: Duration = Duration::from_secs(5);
/// Idle connections that a worker keeps to one backend.
const IDLE_MAX: usize = 256;
/// Below the time after which most servers close an idle connection, which could cross a request.
const IDLE_FOR: Duration = Duration::from_millis(1900);
/// Pauses and number of the probes that find a node whose power is cut.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBES: u32 = 3;
/// Data that a node does not take for so long ends the connection.
const UNACKNOWLEDGED_MAX_MS: u32 = 20_000;

/// Number of live [`Backend`]s by task. One lives while a table or a request holds it.
pub(crate) type InUse = Arc<watch::Sender<BTreeMap<TaskId, usize>>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Task(TaskId, SocketAddr),
    Node(SocketAddr),
}

pub(crate) struct Backend {
    pub(crate) place: Place,
    pub(crate) process: Process,
    /// For HTTP/1.1 and HTTP/2 to a node.
    tls: [Arc<ClientConfig>; 2],
    in_use: InUse,
    /// One for each worker.
    pools: Vec<Mutex<Pool>>,
    failed_at: RwLock<Option<Instant>>,
}

#[derive(Default)]
struct Pool {
    /// Each with the end of its last answer, newest last.
    idle: Vec<(http1::SendRequest<Upload>, Instant)>,
    shared: Option<http2::SendRequest<Upload>>,
}

/// A request that got no answer.
pub(crate) struct Failure {
    /// The request, if no byte of it has left.
    pub(crate) unsent: Option<Request<Upload>>,
    /// The connection had served a request before, so the backend may only have closed it for being idle.
    pub(crate) was_reused: bool,
    pub(crate) reason: String,
}

/// Keeps a backend in use, and gives its connection back once the answer has passed.
pub(crate) struct Lease {
    backend: Arc<Backend>,
    connection: Option<http1::SendRequest<Upload>>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take().filter(|connection| !connection.is_closed()) else { return };
        let mut pool = self.backend.pool();
        if pool.idle.len() < IDLE_MAX {
            pool.idle.push((connection, Instant::now()));
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Backend {
    pub(crate) fn new(place: Place, process: Process, tls: [Arc<ClientConfig>; 2], in_use: InUse) -> Self {
        if let Place::Task(task, _) = &place {
            in_use.send_modify(|in_use| *in_use.entry(task.clone()).or_default() += 1);
        }
        Self {
            place,
            process,
            tls,
            in_use,
            pools: (0..*workers::COUNT).map(|_| Mutex::default()).collect(),
            failed_at: RwLock::default(),
        }
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pools[workers::number()].lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed_at.read().unwrap_or_else(PoisonError::into_inner).is_some_and(|at| at.elapsed() < FAILED_FOR)
    }

    /// Sends a request by HTTP/1.1, or with `is_grpc` by HTTP/2.
    pub(crate) async fn send(
        self: Arc<Self>,
        request: Request<Upload>,
        is_grpc: bool,
    ) -> Result<(Response<Incoming>, Lease), Box<Failure>> {
        let unreached = |request, error: io::Error| {
            *self.failed_at.write().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
            Box::new(Failure { unsent: Some(request), was_reused: false, reason: error.to_string() })
        };
        let (answer, connection, was_reused) = if is_grpc {
            let known = self.pool().shared.clone().filter(|shared| !shared.is_closed());
            let was_reused = known.is_some();
            let mut shared = match known {
                Some(shared) => shared,
                None => match Box::pin(self.connect_http2()).await {
                    Ok(shared) => shared,
                    Err(error) => return Err(unreached(request, error)),
                },
            };
            (shared.try_send_request(request).await, None, was_reused)
        } else {
            let known = self.take_idle();
            let was_reused = known.is_some();
            let mut connection = match known {
                Some(connection) => connection,
                None => match Box::pin(self.connect_http1()).await {
                    Ok(connection) => connection,
                    Err(error) => return Err(unreached(request, error)),
                },
            };
            (connection.try_send_request(request).await, Some(connection), was_reused)
        };
        match answer {
            Ok(response) => Ok((response, Lease { backend: self, connection })),
            Err(mut error) => Err(Box::new(Failure {
                unsent: error.take_message(),
                was_reused,
                reason: error.into_error().to_string(),
            })),
        }
    }

    fn take_idle(&self) -> Option<http1::SendRequest<Upload>> {
        let idle = &mut self.pool().idle;
        let stale = idle.partition_point(|(_, since)| since.elapsed() >= IDLE_FOR);
        idle.drain(..stale);
        // One that is not ready is closed, or has not yet noticed that its answer has passed.
        let at = idle.iter().rposition(|(connection, _)| connection.is_ready())?;
        Some(idle.remove(at).0)
    }

    async fn connect_http1(&self) -> io::Result<http1::SendRequest<Upload>> {
        let (sender, connection) = http1::handshake(self.connect(false).await?).await.map_err(io::Error::other)?;
        // Its failure reaches the request that it breaks.
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    async fn connect_http2(&self) -> io::Result<http2::SendRequest<Upload>> {
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), self.connect(true).await?).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        self.pool().shared = Some(sender.clone());
        Ok(sender)
    }

    async fn connect(&self, is_http2: bool) -> io::Result<TokioIo<Box<dyn Stream>>> {
        let connected = async {
            let (Place::Task(_, address) | Place::Node(address)) = self.place;
            self.check_alive()?;
            let stream = TcpStream::connect(address).await?;
            // An address is released only after its process has ended, so this connection leads to the task.
            self.check_alive()?;
            stream.set_nodelay(true)?;
            if matches!(self.place, Place::Task(..)) {
                return Ok(Box::new(stream) as Box<dyn Stream>);
            }
            watch_node(&stream)?;
            let name = ServerName::try_from(PEER_NAME).map_err(io::Error::other)?;
            let connector = TlsConnector::from(self.tls[usize::from(is_http2)].clone());
            io::Result::Ok(Box::new(connector.connect(name, stream).await?))
        };
        Ok(TokioIo::new(tokio::time::timeout(CONNECT_MAX, connected).await??))
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.process.check_ended() { Err(io::Error::other("its task has ended")) } else { Ok(()) }
    }
}

/// Has the kernel end the connection within seconds when the other machine is gone without a word.
fn watch_node(stream: &TcpStream) -> rustix::io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_MAX_MS)
}

impl Drop for Backend {
    fn drop(&mut self) {
        if let Place::Task(task, _) = &self.place {
            self.in_use.send_modify(|in_use| {
                in_use.get_mut(task).into_iter().for_each(|count| *count -= 1);
                in_use.retain(|_, count| *count > 0);
            });
        }
    }
}
