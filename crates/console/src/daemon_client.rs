//! Requests to the daemon's API.

use crate::response::{self, Body, HttpError, HttpResult, bytes_to_body};
use futures_util::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use skep_api_types::access::ASSUME_PATH;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite};

/// Maximum number of idle connections kept to the daemon. They are reused because opening one over SSH takes a second.
const POOL_SIZE_MAX: usize = 16;
/// Maximum size of a buffered response, enough for the task list of a large swarm.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

pub trait DaemonStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> DaemonStream for T {}

/// Opens a connection to the daemon.
pub type DaemonConnector = Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<Box<dyn DaemonStream>>> + Send + Sync>;

/// Whom the daemon is told that a session's requests are from.
#[derive(Debug, Clone)]
pub(crate) struct Actor {
    pub(crate) name: String,
    pub(crate) from: IpAddr,
}

pub(crate) struct DaemonClient {
    dial: Arc<DaemonConnector>,
    pub(crate) actor: Option<Actor>,
    kept: Mutex<Vec<SendRequest<Body>>>,
}

impl DaemonClient {
    pub(crate) fn new(dial: DaemonConnector) -> Self {
        Self { dial: Arc::new(dial), actor: None, kept: Mutex::default() }
    }

    /// Returns a client with its own connections, on which the daemon applies the limits of `actor`.
    pub(crate) fn acting_as(&self, actor: Option<Actor>) -> Self {
        Self { dial: self.dial.clone(), actor, kept: Mutex::default() }
    }

    async fn connect(&self) -> HttpResult<SendRequest<Body>> {
        let stream = TokioIo::new((self.dial)().await.map_err(HttpError::bad_gateway)?);
        let (mut sender, connection) = handshake(stream).await.map_err(HttpError::bad_gateway)?;
        // A connection error is reported through the request that it affects.
        tokio::spawn(connection.with_upgrades());
        if let Some(Actor { name, from }) = &self.actor {
            let pairs = [("as", name.clone()), ("from", from.to_string())];
            let query = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
            let request = Request::post(format!("{ASSUME_PATH}?{query}")).header(header::HOST, "skep");
            let request = request.body(bytes_to_body("")).map_err(HttpError::bad_gateway)?;
            read_json_response(sender.send_request(request).await.map_err(HttpError::bad_gateway)?).await?;
            sender.ready().await.map_err(HttpError::bad_gateway)?;
        }
        Ok(sender)
    }

    /// Sends a request to the daemon without any of the browser's headers. If `upgrades` is set, asks the daemon to
    /// upgrade the connection to a bidirectional stream.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Body,
        upgrades: bool,
    ) -> HttpResult<Response<Incoming>> {
        let mut request = Request::builder().method(method).uri(path).header(header::HOST, "skep");
        request = request.header(header::CONTENT_TYPE, "application/json");
        if upgrades {
            request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "tcp");
        }
        let request = request.body(body).map_err(HttpError::bad_gateway)?;
        let mut sender = match self.take_idle_connection() {
            Some(idle) => idle,
            None => self.connect().await?,
        };
        let reply = sender.send_request(request).await.map_err(HttpError::bad_gateway)?;
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        if kept.len() < POOL_SIZE_MAX && !upgrades {
            kept.push(sender);
        }
        Ok(reply)
    }

    fn take_idle_connection(&self) -> Option<SendRequest<Body>> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|sender| !sender.is_closed());
        kept.iter().position(SendRequest::is_ready).map(|at| kept.swap_remove(at))
    }

    pub(crate) async fn get(&self, path: &str) -> HttpResult<Value> {
        read_json_response(self.send(Method::GET, path, bytes_to_body(""), false).await?).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> HttpResult<Value> {
        read_json_response(self.send(Method::POST, path, bytes_to_body(body.to_string()), false).await?).await
    }
}

/// Reads a JSON response. An error status from the daemon becomes a console error.
pub(crate) async fn read_json_response(reply: Response<Incoming>) -> HttpResult<Value> {
    let status = map_unauthorized_to_forbidden(reply.status());
    let value: Value =
        serde_json::from_slice(&response::read_body_with_limit(reply.into_body(), RESPONSE_BYTES_MAX).await?)
            .unwrap_or_default();
    if status.is_success() {
        Ok(value)
    } else {
        response::http_error(status, value["message"].as_str().unwrap_or("the daemon refuses"))
    }
}

/// Maps a 401 status from the daemon to 403, because the console's web page takes a 401 to mean that the user's login
/// session has ended.
pub(crate) fn map_unauthorized_to_forbidden(status: StatusCode) -> StatusCode {
    if status == StatusCode::UNAUTHORIZED { StatusCode::FORBIDDEN } else { status }
}
