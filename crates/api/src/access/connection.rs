//! Knows who is calling on a connection, and cuts the connection off when that identity loses its access.

use crate::backend::ApiBackend;
use futures_util::task::AtomicWaker;
use skep_api_types::access::ROOT_PREFIX;
use skep_manager::ControlApi;
use skep_model::access::{Grant, ROOT};
use skep_model::operation::Submitter;
use skep_model::{Error, ErrorKind, Result};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a connection outlives this manager's contact with a leader. It covers an election.
const LEADERLESS_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct Caller {
    credential: Credential,
    pub(super) from: String,
}

#[derive(Debug)]
enum Credential {
    /// Access to the socket, with the name of a console user if there is one.
    Root(Option<String>),
    Certificate(ClientCertificate),
    /// See [`Grant::actor`].
    Actor(String),
}

/// A client certificate from the authority of identities.
#[derive(Debug)]
pub(super) struct ClientCertificate {
    pub(super) digest: String,
    /// The identity that it was issued to.
    pub(super) name: String,
}

impl Caller {
    pub(super) fn assumed(actor: &str, from: &str) -> Self {
        let credential = match actor.strip_prefix(ROOT_PREFIX) {
            Some(user) => Credential::Root(Some(user.to_owned())),
            None => Credential::Actor(actor.to_owned()),
        };
        Self { credential, from: from.to_owned() }
    }

    /// `grant` is this caller's identity, unless it is root.
    pub(super) fn as_submitter(&self, grant: Option<&Grant>) -> Submitter {
        let (name, actor) = match (grant, self.console_user()) {
            (Some(grant), _) => (grant.id.as_str(), Some(grant.actor())),
            (None, Some(user)) => (user, Some(format!("{ROOT_PREFIX}{user}"))),
            (None, None) => (ROOT, None),
        };
        Submitter { name: name.to_owned(), actor, from: self.from.clone(), ..Submitter::default() }
    }

    pub(super) fn is_root(&self) -> bool {
        matches!(self.credential, Credential::Root(_))
    }

    pub(super) fn console_user(&self) -> Option<&str> {
        if let Credential::Root(user) = &self.credential { user.as_deref() } else { None }
    }

    /// Returns the name in the credential, which is known even if the identity has been removed.
    pub(super) fn name(&self) -> &str {
        match &self.credential {
            Credential::Root(_) => skep_model::access::ROOT,
            Credential::Certificate(certificate) => &certificate.name,
            Credential::Actor(actor) => actor.split(':').next().unwrap_or_default(),
        }
    }

    pub(super) fn find_grant(&self, control: &ControlApi) -> Result<Arc<Grant>> {
        let found = control.find_grant(|grant| match &self.credential {
            Credential::Root(_) => false,
            Credential::Certificate(certificate) => grant.certificate_digest == certificate.digest,
            Credential::Actor(actor) => actor.split_once(':') == Some((&grant.id, &grant.serial)),
        });
        let refusal = |reason: &str| {
            Error::new(ErrorKind::Unauthenticated, format!("{reason}: ask an administrator for new access"))
        };
        match found {
            Some(grant) if grant.has_expired(skep_os::now()) => {
                Err(refusal(&format!("the identity {} expired at {}", grant.id, grant.expires_at.to_rfc3339())))
            }
            Some(grant) => Ok(grant),
            None => Err(refusal("this identity has been removed")),
        }
    }
}

pub(crate) struct Connection {
    first: Caller,
    assumed: OnceLock<Caller>,
    socket: OnceLock<Weak<SharedSocket>>,
}

pub(crate) trait ClientConnection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ClientConnection for T {}

struct SharedSocket {
    /// `None` once the connection is cut off.
    stream: Mutex<Option<Box<dyn ClientConnection>>>,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Connection {
    pub(crate) fn of_root(from: String) -> Arc<Self> {
        Self::new(Caller { credential: Credential::Root(None), from })
    }

    pub(crate) fn of_submitter(submitter: &Submitter) -> Arc<Self> {
        match &submitter.actor {
            Some(actor) => Self::new(Caller::assumed(actor, &submitter.from)),
            None => Self::of_root(submitter.from.clone()),
        }
    }

    pub(super) fn of_certificate(certificate: ClientCertificate, from: String, backend: &ApiBackend) -> Arc<Self> {
        let connection = Self::new(Caller { credential: Credential::Certificate(certificate), from });
        tokio::spawn(cut_when_revoked(Arc::downgrade(&connection), backend.clone()));
        connection
    }

    fn new(first: Caller) -> Arc<Self> {
        Arc::new(Self { first, assumed: OnceLock::new(), socket: OnceLock::new() })
    }

    pub(super) fn caller(&self) -> &Caller {
        self.assumed.get().unwrap_or(&self.first)
    }

    /// Makes root's connection act as `caller` for good.
    pub(super) fn assume(self: &Arc<Self>, caller: Caller, backend: &ApiBackend) -> Result<()> {
        if !self.first.is_root() || self.assumed.set(caller).is_err() {
            return Err(Error::forbidden("this connection has an identity already"));
        }
        if !self.caller().is_root() {
            tokio::spawn(cut_when_revoked(Arc::downgrade(self), backend.clone()));
        }
        Ok(())
    }

    /// Closes the socket itself, because nothing polls it while a command prints nothing.
    fn cut(&self) {
        if let Some(socket) = self.socket.get().and_then(Weak::upgrade) {
            *socket.stream.lock().unwrap_or_else(PoisonError::into_inner) = None;
            socket.reader.wake();
            socket.writer.wake();
        }
    }
}

/// Ends logs, events and shells that are open when their identity is removed or expires.
async fn cut_when_revoked(connection: Weak<Connection>, backend: ApiBackend) {
    let mut led_at = Instant::now();
    // The first request on the connection gets its error message in this time.
    tokio::time::sleep(CHECK_INTERVAL).await;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(connection) = connection.upgrade() else { return };
        let control = backend.swarm.manager_handle();
        if control.as_ref().is_ok_and(|control| control.require_swarm_has_leader().is_ok()) {
            led_at = Instant::now();
        }
        let is_granted = control.is_ok_and(|control| connection.caller().find_grant(&control).is_ok());
        if !is_granted || led_at.elapsed() > LEADERLESS_MAX {
            connection.cut();
            return;
        }
    }
}

/// A client's stream, which fails once its connection is cut off, also after an upgrade.
pub(super) struct RevocableStream {
    socket: Arc<SharedSocket>,
    is_write_vectored: bool,
    /// Keeps [`cut_when_revoked`] running after an upgrade, when nothing else refers to the connection.
    _connection: Arc<Connection>,
}

impl RevocableStream {
    pub(super) fn new(stream: Box<dyn ClientConnection>, connection: &Arc<Connection>) -> Self {
        let is_write_vectored = stream.is_write_vectored();
        let stream = Mutex::new(Some(stream));
        let socket = Arc::new(SharedSocket { stream, reader: AtomicWaker::new(), writer: AtomicWaker::new() });
        connection.socket.get_or_init(|| Arc::downgrade(&socket));
        Self { socket, is_write_vectored, _connection: connection.clone() }
    }

    fn poll<T>(
        &self,
        waker: &AtomicWaker,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Box<dyn ClientConnection>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        waker.register(context.waker());
        match &mut *self.socket.stream.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(stream) => poll(Pin::new(stream), context),
            None => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl AsyncRead for RevocableStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(&self.socket.reader, context, |stream, context| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for RevocableStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(&self.socket.writer, context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(&self.socket.writer, context, |stream, context| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.is_write_vectored
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(&self.socket.writer, context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(&self.socket.writer, context, |stream, context| stream.poll_shutdown(context))
    }
}
