//! The API server: listens on Unix and TCP sockets and serves HTTP on each connection.

use crate::backend::ApiBackend;
use crate::http_settings::http1_connection_builder;
use crate::request_rewriting::{RemovedQueryStringSlot, RequestHeadRewriter};
use crate::router::build_router;
use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use skep_model::{Error, Result};
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt;

/// Maximum number of concurrent API connections across all listeners. The limit is set far above what a busy host uses,
/// because each attach, followed log and event stream keeps a connection open.
const CONNECTIONS_MAX: usize = 4096;
/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period for in-flight requests during shutdown. Endless streams (logs, events, attach) are closed when it
/// expires.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after a failed `accept`, which usually means that file descriptors ran out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A socket on which the API listens.
pub enum ApiListener {
    Unix(UnixListener),
    /// Plain TCP without TLS, for loopback and tests.
    Tcp(TcpListener),
    Tls(TcpListener, TlsAcceptor),
}

impl ApiListener {
    /// Binds a Unix socket with mode 0660, replacing a stale socket file.
    ///
    /// # Errors
    /// A running daemon uses the path, or the socket cannot be created.
    pub fn bind_unix(path: &Path) -> Result<Self> {
        use std::os::unix::fs::PermissionsExt;
        let what = |e: std::io::Error| Error::from(e).context(format!("cannot listen on {}", path.display()));
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            return Err(Error::conflict(format!("cannot listen on {}: another daemon serves it", path.display())));
        }
        match std::fs::remove_file(path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(what(e)),
            _ => {}
        }
        // Bind under a temporary name first, so that the socket is never reachable with wider permissions.
        let hidden = path.with_extension(format!("{}.new", std::process::id()));
        // The file normally does not exist. After any other failure, `bind` reports the problem.
        let _ = std::fs::remove_file(&hidden);
        let listener = UnixListener::bind(&hidden).map_err(what)?;
        std::fs::set_permissions(&hidden, std::fs::Permissions::from_mode(0o660)).map_err(what)?;
        std::fs::rename(&hidden, path).map_err(what)?;
        Ok(Self::Unix(listener))
    }
}

/// Serves the API until `shutdown` resolves, then lets in-flight requests finish.
///
/// # Errors
/// Currently never fails: listener errors are retried.
pub async fn serve_api<F: Future>(backend: ApiBackend, listeners: Vec<ApiListener>, shutdown: F) -> Result<()> {
    let app = build_router(backend);
    let (stop, stopped) = watch::channel(false);
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut tasks = JoinSet::new();
    for listener in listeners {
        tasks.spawn(accept_loop(listener, app.clone(), Arc::clone(&slots), stopped.clone()));
    }
    shutdown.await;
    stop.send_replace(true);
    while tasks.join_next().await.is_some() {}
    Ok(())
}

async fn accept_loop(
    listener: ApiListener,
    app: axum::Router,
    slots: Arc<Semaphore>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut connections = JoinSet::new();
    loop {
        let slot = tokio::select! {
            _ = stopped.wait_for(|stop| *stop) => break,
            slot = Arc::clone(&slots).acquire_owned() => slot.expect("the semaphore is never closed"),
        };
        let accepted = tokio::select! {
            _ = stopped.wait_for(|stop| *stop) => break,
            accepted = accept_connection(&listener) => accepted,
        };
        // Reap finished tasks, so that the set only holds live connections.
        while connections.try_join_next().is_some() {}
        let accepted = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let app = app.clone();
        let stopped = stopped.clone();
        connections.spawn(async move {
            let _slot = slot;
            match accepted.complete_handshake().await {
                Ok(stream) => {
                    if let Err(error) = serve_connection(stream, app, stopped).await {
                        tracing::debug!(%error, "connection ended early");
                    }
                }
                Err(refused) => tracing::info!("{refused}"),
            }
        });
    }
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::info!(open = connections.len(), "aborting requests that did not finish in time");
    }
    connections.shutdown().await;
}

async fn serve_connection(
    stream: Box<dyn ClientConnection>,
    app: axum::Router,
    mut stopped: watch::Receiver<bool>,
) -> hyper::Result<()> {
    let taken = RemovedQueryStringSlot::default();
    let stream = RequestHeadRewriter::new(stream, taken.clone());
    let app = app.map_request(move |request: Request<Incoming>| taken.attach_query_to_request(request));
    let connection = http1_connection_builder()
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(app))
        .with_upgrades();
    let mut connection = pin!(connection);
    tokio::select! {
        result = connection.as_mut() => return result,
        _ = stopped.wait_for(|stop| *stop) => {}
    }
    // Idle connections close immediately, others after their current response.
    connection.as_mut().graceful_shutdown();
    connection.await
}

trait ClientConnection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ClientConnection for T {}

/// An accepted connection whose TLS handshake, if any, is still to be done. The handshake is deferred so that it cannot
/// block the accept loop.
enum AcceptedConnection {
    Plain(Box<dyn ClientConnection>),
    Tls(TcpStream, SocketAddr, TlsAcceptor),
}

impl AcceptedConnection {
    /// Performs the TLS handshake if needed. The error names the rejected client and the reason.
    async fn complete_handshake(self) -> std::result::Result<Box<dyn ClientConnection>, String> {
        let (stream, client, acceptor) = match self {
            Self::Plain(stream) => return Ok(stream),
            Self::Tls(stream, client, acceptor) => (stream, client, acceptor),
        };
        let refused = |why: String| format!("TLS handshake error from {client}: {why}");
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => Ok(Box::new(stream)),
            Ok(Err(error)) => Err(refused(error.to_string())),
            Err(_) => Err(refused("it timed out".into())),
        }
    }
}

async fn accept_connection(listener: &ApiListener) -> std::io::Result<AcceptedConnection> {
    let accept_tcp = async |listener: &TcpListener| {
        let (stream, client) = listener.accept().await?;
        stream.set_nodelay(true)?;
        std::io::Result::Ok((stream, client))
    };
    Ok(match listener {
        ApiListener::Unix(unix) => AcceptedConnection::Plain(Box::new(unix.accept().await?.0)),
        ApiListener::Tcp(tcp) => AcceptedConnection::Plain(Box::new(accept_tcp(tcp).await?.0)),
        ApiListener::Tls(tcp, acceptor) => {
            let (stream, client) = accept_tcp(tcp).await?;
            AcceptedConnection::Tls(stream, client, acceptor.clone())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[tokio::test]
    async fn the_socket_is_for_owner_and_group_and_replaces_a_stale_one() {
        let path = std::env::temp_dir().join(format!("skep-api-{}.sock", std::process::id()));
        let first = ApiListener::bind_unix(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
        assert!(ApiListener::bind_unix(&path).is_err(), "a living daemon keeps its socket");
        drop(first);
        let second = ApiListener::bind_unix(&path);
        std::fs::remove_file(&path).unwrap();
        assert!(second.is_ok());
    }
}
