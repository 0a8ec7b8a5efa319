//! The API server: listens on Unix and TCP sockets and serves HTTP on each connection.

use crate::access::AccessGate;
use crate::access::connection::{ClientConnection, Connection};
use crate::access::http_connection::{HANDSHAKE_TIMEOUT, serve_connection};
use crate::access::listener::serve_identities;
use crate::backend::ApiBackend;
use crate::drain_request_body::drain_body_on_drop;
use crate::request_log::log_request;
use crate::version::VersionMiddleware;
use axum::Router;
use axum::middleware::{from_fn, map_request};
use skep_model::{Error, Result};
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// Maximum number of concurrent API connections across all listeners. The limit is set far above what a busy host uses,
/// because each attach, followed log and event stream keeps a connection open.
const CONNECTIONS_MAX: usize = 4096;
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

/// Builds the router for all endpoints, with or without the `/vX.Y` prefix.
pub fn build_router(backend: ApiBackend) -> Router {
    Router::new()
        .fallback_service(VersionMiddleware::new(AccessGate::into_router(backend)))
        .layer(map_request(drain_body_on_drop))
        .layer(from_fn(log_request))
}

/// Serves the API until `shutdown` resolves, then lets in-flight requests finish. Callers on the `listeners` are root.
/// While this node is the leader, it also carries out the submitted rollouts and restores, as a client of this API.
/// Identities with a certificate connect to [`SystemInfo::access_address`](crate::backend::SystemInfo::access_address).
///
/// # Errors
/// Currently never fails: listener errors are retried.
pub async fn serve_api<F: Future>(backend: ApiBackend, listeners: Vec<ApiListener>, shutdown: F) -> Result<()> {
    let app = build_router(backend.clone());
    let (stop, stopped) = watch::channel(false);
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut tasks = JoinSet::new();
    for listener in listeners {
        tasks.spawn(accept_loop(listener, app.clone(), Arc::clone(&slots), stopped.clone()));
    }
    let address = backend.system.borrow().access_address;
    let operations = tokio::spawn(skep_releases::run_operations(Arc::new(backend.clone())));
    let forks = tokio::spawn(skep_forks::run_upkeep(Arc::new(backend.clone())));
    tasks.spawn(serve_identities(backend, address, app, stopped));
    shutdown.await;
    operations.abort();
    forks.abort();
    stop.send_replace(true);
    while tasks.join_next().await.is_some() {}
    Ok(())
}

async fn accept_loop(listener: ApiListener, app: Router, slots: Arc<Semaphore>, mut stopped: watch::Receiver<bool>) {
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
        let (accepted, from) = match accepted {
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
                Ok(stream) => serve_connection(stream, Connection::of_root(from), app, stopped).await,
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

/// Returns the next connection, and where it comes from.
async fn accept_connection(listener: &ApiListener) -> std::io::Result<(AcceptedConnection, String)> {
    let (tcp, acceptor) = match listener {
        ApiListener::Unix(unix) => {
            let (stream, _) = unix.accept().await?;
            let from =
                stream.peer_cred().map_or_else(|_| "socket".into(), |peer| format!("socket, uid {}", peer.uid()));
            return Ok((AcceptedConnection::Plain(Box::new(stream)), from));
        }
        ApiListener::Tcp(tcp) => (tcp, None),
        ApiListener::Tls(tcp, acceptor) => (tcp, Some(acceptor.clone())),
    };
    let (stream, client) = tcp.accept().await?;
    stream.set_nodelay(true)?;
    let accepted = match acceptor {
        Some(acceptor) => AcceptedConnection::Tls(stream, client, acceptor),
        None => AcceptedConnection::Plain(Box::new(stream)),
    };
    Ok((accepted, client.ip().to_canonical().to_string()))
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
