//! BuildKit sessions: connections on which the client acts as a gRPC server for the daemon.

use futures_util::future::BoxFuture;
use http::HeaderMap;
use hyper::rt::{Read, ReadBufCursor, Write};
use skep_model::{Error, Result};
use std::collections::{HashMap, HashSet};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::{Channel, Endpoint};

/// Maximum number of open sessions.
const SESSIONS_MAX: usize = 256;
/// How long a build waits for its client's BuildKit session to open. Clients send both requests concurrently, so the
/// build may arrive first.
const SESSION_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of gRPC methods that one session may announce.
const METHODS_MAX: usize = 128;
/// The header that carries the session ID in the HTTP upgrade request that opens a BuildKit session.
const ID_HEADER: &str = "x-docker-expose-session-uuid";
const METHOD_HEADER: &str = "x-docker-expose-session-grpc-method";

/// A connection that was upgraded to HTTP/2.
pub trait UpgradedConnection: Read + Write + Send + Unpin + 'static {}
impl<T: Read + Write + Send + Unpin + 'static> UpgradedConnection for T {}

/// The session ID and gRPC methods that a client announces when it opens a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSessionInfo {
    pub id: String,
    /// The gRPC methods that the client serves, as `/package.Service/Method`.
    pub methods: HashSet<String>,
}

impl ClientSessionInfo {
    /// Parses the headers of the upgrade request.
    ///
    /// # Errors
    /// The session ID is missing.
    pub fn from_headers(headers: &HeaderMap) -> Result<Self> {
        let id = headers.get(ID_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if id.is_empty() {
            return Err(Error::invalid("the session has no id"));
        }
        let methods: HashSet<String> = headers
            .get_all(METHOD_HEADER)
            .iter()
            .take(METHODS_MAX)
            .filter_map(|value| value.to_str().ok())
            .map(str::to_owned)
            .collect();
        Ok(Self { id: id.to_owned(), methods })
    }
}

/// An open BuildKit session, over which the daemon makes gRPC calls to the client.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) channel: Channel,
    methods: Arc<HashSet<String>>,
    /// Cancelled when the connection closes.
    pub(crate) closed: CancellationToken,
}

impl Session {
    pub(crate) fn supports_method(&self, method: &str) -> bool {
        self.methods.contains(method)
    }
}

/// All open sessions.
#[derive(Debug, Default)]
pub(crate) struct SessionRegistry {
    open: Mutex<HashMap<String, Session>>,
    changes: watch::Sender<u64>,
}

impl SessionRegistry {
    /// Registers the session and keeps it until its connection closes.
    pub(crate) fn serve_session(
        &self,
        announced: ClientSessionInfo,
        connection: Box<dyn UpgradedConnection>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let closed = CancellationToken::new();
            let watched = CancelTokenOnDrop { connection, _closed: closed.clone().drop_guard() };
            // There is only one connection, so a second connect attempt means that it broke.
            let slot = Arc::new(Mutex::new(Some(watched)));
            let connector = tower::service_fn(move |_: http::Uri| {
                let taken = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
                async move { taken.ok_or_else(|| io::Error::other("the client's session is closed")) }
            });
            let channel = Endpoint::from_static("http://session").connect_with_connector(connector).await;
            let channel =
                channel.map_err(|error| Error::internal(format!("cannot start the build session: {error}")))?;
            let session = Session { channel, methods: Arc::new(announced.methods), closed: closed.clone() };
            {
                let mut open = self.lock();
                if open.len() >= SESSIONS_MAX {
                    return Err(Error::unavailable("too many build sessions are open"));
                }
                if open.contains_key(&announced.id) {
                    return Err(Error::conflict(format!("session {} is already open", announced.id)));
                }
                open.insert(announced.id.clone(), session);
            }
            self.changes.send_modify(|count| *count += 1);
            closed.cancelled().await;
            self.lock().remove(&announced.id);
            Ok(())
        })
    }

    /// Returns the session with this ID, waiting briefly for it to open.
    pub(crate) async fn wait_for_session(&self, id: &str) -> Result<Session> {
        let mut changes = self.changes.subscribe();
        let found = async {
            loop {
                if let Some(session) = self.lock().get(id).cloned() {
                    return session;
                }
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::time::timeout(SESSION_WAIT_MAX, found)
            .await
            .map_err(|_| Error::invalid(format!("no active session for {id}: the client must open one")))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Session>> {
        // Poisoning is harmless: entries are inserted and removed in one step.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Connection wrapper that cancels a token when dropped.
struct CancelTokenOnDrop<C> {
    connection: C,
    _closed: DropGuard,
}

impl<C: UpgradedConnection> Read for CancelTokenOnDrop<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(context, buffer)
    }
}

impl<C: UpgradedConnection> Write for CancelTokenOnDrop<C> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_says_who_it_is_and_what_it_serves() {
        let mut headers = HeaderMap::new();
        assert!(ClientSessionInfo::from_headers(&headers).is_err());
        headers.insert(ID_HEADER, "abc".parse().unwrap());
        headers.append(METHOD_HEADER, "/a.B/C".parse().unwrap());
        headers.append(METHOD_HEADER, "/a.B/D".parse().unwrap());
        let announced = ClientSessionInfo::from_headers(&headers).unwrap();
        assert_eq!((announced.id.as_str(), announced.methods.len()), ("abc", 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_that_never_opens_is_said() {
        let error = SessionRegistry::default().wait_for_session("nope").await.unwrap_err();
        assert_eq!(error.message, "no active session for nope: the client must open one");
    }
}
