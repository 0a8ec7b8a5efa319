//! The HTTP client for the daemon's API.

pub(crate) mod access_key;
mod assume_identity;
mod daemon_address;
mod endpoint;
pub(crate) mod error_hints;
mod failover;
mod session;
pub(crate) mod ssh;
mod stdio;
pub(crate) mod tls;

use crate::long_query_string::{self, QueryRewritingConnection};
use crate::response::decode;
use anyhow::{Context, anyhow};
use bytes::Bytes;
use daemon_address::Transport;
pub(crate) use endpoint::Endpoint;
use failover::Failover;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::WARNING;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_api_types::Lossless;
use skep_api_types::container::ContainerDetails;
pub(crate) use skep_api_types::paths::{build_query_string, encode_path_segment};
use skep_api_types::system::{Info, VersionInfo};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use tokio_util::io::ReaderStream;

/// Chunk size for streamed request bodies. It is large because every chunk has overhead on both sides.
const CHUNK_BYTES: usize = 128 * 1024;
/// Prefix of the error message for a user without permission on the socket.
pub(crate) const FORBIDDEN: &str = "permission denied at the socket";
const API_VERSION: u32 = 50;
/// The minor version of the oldest Engine API that this client supports, so 39 means API 1.39. All Docker releases
/// since 2018 support that version.
const API_VERSION_OLDEST: u32 = 39;
const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// An error response from the daemon. Its `Display` adds a hint about what to do next, if one is known.
#[derive(Debug, thiserror::Error)]
#[error("Error response from daemon: {}", error_hints::format_with_hint(message))]
pub struct ApiError {
    pub status: u16,
    pub message: String,
}

/// An API client for one daemon, or for whichever manager of a swarm responds. Each request opens its own connection.
#[derive(Clone)]
pub struct Client {
    endpoints: Arc<Failover>,
    /// Whether the endpoints are the servers that a context lists for its swarm.
    is_for_swarm: bool,
    /// The name by which error messages refer to the daemon.
    daemon: &'static str,
    /// The API minor version used in requests (`/v1.N`).
    revision: u32,
    /// Whether this is a dry run, in which mutating requests are skipped.
    is_dry_run: bool,
    /// Whether the progress of tasks is hidden.
    is_quiet: bool,
    /// Whether a daemon warning has been printed. A command prints at most one, however many requests it makes.
    has_warned: Arc<AtomicBool>,
    /// The request that begins each connection, if this client acts as an identity.
    assume_request: Option<Arc<str>>,
}

/// Body of a request.
pub(crate) enum RequestPayload {
    Empty,
    Json(Value),
    Stream { reader: Box<dyn AsyncRead + Send + Sync + Unpin>, content_type: &'static str },
}

type BoxedRequestBody = BoxBody<Bytes, std::io::Error>;

impl Client {
    /// Creates a client for the address in `--host`, `SKEP_HOST` or `DOCKER_HOST`, in that order, or for the default
    /// socket. `tls` is used for TCP addresses.
    pub(crate) fn new(host: Option<&str>, tls: Option<TlsConnector>) -> anyhow::Result<Self> {
        let from_environment = || {
            ["SKEP_HOST", "DOCKER_HOST"].into_iter().find_map(|name| std::env::var(name).ok().filter(|v| !v.is_empty()))
        };
        let host = host.map(str::to_owned).or_else(from_environment).unwrap_or_else(|| DEFAULT_HOST.to_owned());
        Ok(Self::for_endpoint(Endpoint::parse(&host, tls)?))
    }

    pub(crate) fn for_endpoint(endpoint: Endpoint) -> Self {
        Self::with_endpoints(Failover::single(endpoint), false)
    }

    /// Creates a client that uses `preferred` while that is a working manager of the swarm `swarm_id`, and otherwise
    /// one of `others`. An empty `swarm_id` accepts any swarm. `on_switch` receives the address of each new choice.
    pub(crate) fn for_swarm(
        preferred: Endpoint,
        others: Vec<Endpoint>,
        swarm_id: String,
        on_switch: impl Fn(&str) + Send + Sync + 'static,
    ) -> Self {
        Self::with_endpoints(Failover::new(preferred, others, swarm_id, Box::new(on_switch)), true)
    }

    fn with_endpoints(endpoints: Failover, is_for_swarm: bool) -> Self {
        Self {
            endpoints: Arc::new(endpoints),
            is_for_swarm,
            daemon: "the skep daemon",
            revision: API_VERSION,
            is_dry_run: false,
            is_quiet: false,
            has_warned: Arc::default(),
            assume_request: None,
        }
    }

    /// Returns a client whose connections have only the rights of `actor`, if there is one.
    pub(crate) fn acting_as(self, actor: Option<&str>, from: Option<&str>) -> Self {
        Self { assume_request: actor.map(|actor| assume_identity::build_request(actor, from).into()), ..self }
    }

    /// Returns a dry-run client, which skips mutating requests and returns an empty response for them.
    pub(crate) fn dry_run_client(&self) -> Self {
        Self { is_dry_run: true, ..self.clone() }
    }

    /// Negotiates the API version with a Docker daemon, which may be older than this client. The version request itself
    /// uses the oldest API version, which every daemon supports.
    pub(crate) async fn negotiate_docker_version(self) -> crate::CommandResult<Self> {
        let oldest = Self { daemon: "Docker", revision: API_VERSION_OLDEST, ..self };
        let version: VersionInfo = oldest.get_decoded("/version").await?;
        let latest = version.api_version.strip_prefix("1.").and_then(|minor| minor.parse().ok());
        Ok(Self { revision: latest.unwrap_or(API_VERSION_OLDEST).min(API_VERSION), ..oldest })
    }

    /// Returns the daemon's address as the user gave it, without parsing.
    pub(crate) fn host(&self) -> &str {
        self.endpoints.current().host()
    }

    /// Returns the daemon in use.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        self.endpoints.current()
    }

    /// Returns every daemon that this client may use.
    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        self.endpoints.all()
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Box<dyn Transport>> {
        let connected = Box::pin(self.endpoints.connect()).await;
        let mut connection =
            connected.map_err(|error| match self.endpoints.current().address.permission_hint(&error) {
                Some(reason) => anyhow!("{FORBIDDEN} {}: {reason}", self.host()),
                None if self.endpoints().len() > 1 => error,
                None => {
                    let daemon = self.daemon;
                    error.context(format!("Cannot connect to {daemon} at {}. Is {daemon} running?", self.host()))
                }
            })?;
        if let Some(request) = &self.assume_request {
            assume_identity::send_request(&mut connection, request).await?;
        }
        Ok(connection)
    }

    /// Proxies stdin to the daemon's socket and its responses to stdout, until the daemon closes the connection.
    pub(crate) async fn dial_stdio(&self) -> crate::CommandResult {
        if self.assume_request.is_some() {
            assume_identity::refuse_other_ssh_command()?;
        }
        // A swarm's context may lead back to this server, where each SSH login would then start another.
        let daemon = if self.is_for_swarm { Self::new(None, None)? } else { self.clone() };
        let daemon = Self { assume_request: self.assume_request.clone(), ..daemon };
        // The error is printed on the client's machine.
        let on_this_host = || format!("server {}", rustix::system::uname().nodename().to_string_lossy());
        let (mut from_daemon, mut to_daemon) = tokio::io::split(daemon.connect().await.with_context(on_this_host)?);
        let sending = tokio::spawn(async move {
            // A read error counts as the end of the input, and a closed connection also ends the copy to stdout.
            let _ = skep_framing::relay(&mut stdio::input(), &mut to_daemon).await;
            // Only half-close, because the daemon may still respond.
            let _ = to_daemon.shutdown().await;
        });
        skep_framing::relay(&mut from_daemon, &mut stdio::output()).await?;
        sending.abort();
        Ok(())
    }

    /// Sends a request. A status of 400 or above is returned as an [`ApiError`].
    ///
    /// If a manager dies without responding to a GET, which changes nothing, another manager gets the request.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        payload: RequestPayload,
    ) -> crate::CommandResult<Response<Incoming>> {
        let is_repeatable = method == Method::GET && matches!(payload, RequestPayload::Empty);
        match Box::pin(self.send_once(method, path, headers, payload)).await {
            Err(_) if is_repeatable && self.endpoints.has_lost_connection() => {
                Box::pin(self.send_once(Method::GET, path, headers, RequestPayload::Empty)).await
            }
            outcome => outcome,
        }
    }

    async fn send_once(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        payload: RequestPayload,
    ) -> crate::CommandResult<Response<Incoming>> {
        let (path, query) = long_query_string::split_long_query(path);
        let transport = QueryRewritingConnection::new(self.connect().await?, query);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(transport)).await.map_err(anyhow::Error::from)?;
        tokio::spawn(connection.with_upgrades());
        let mut request =
            Request::builder().method(method).uri(format!("/v1.{}{path}", self.revision)).header("Host", "skep");
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let body: BoxedRequestBody = match payload {
            RequestPayload::Empty => {
                request = request.header("Content-Length", "0");
                bytes_to_body(Bytes::new())
            }
            RequestPayload::Json(value) => {
                request = request.header("Content-Type", "application/json");
                bytes_to_body(serde_json::to_vec(&value)?.into())
            }
            RequestPayload::Stream { reader, content_type } => {
                request = request.header("Content-Type", content_type);
                let pieces = ReaderStream::with_capacity(reader, CHUNK_BYTES);
                let frames = futures_util::StreamExt::map(pieces, |chunk| chunk.map(Frame::data));
                BodyExt::boxed(StreamBody::new(frames))
            }
        };
        let request = request.body(body).map_err(anyhow::Error::from)?;
        let response = sender.send_request(request).await.with_context(|| {
            self.endpoints.note_lost_connection();
            self.endpoints.current().address.connection_closed_message()
        })?;
        if let Some(text) = response.headers().get(WARNING).and_then(|value| parse_warning_header(value.as_bytes()))
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            eprintln!("WARNING: {text}");
        }
        if response.status().as_u16() < 400 {
            return Ok(response);
        }
        let status = response.status().as_u16();
        let bytes = response.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
        let message = parse_error_message(&bytes);
        Err(ApiError { status, message: Box::pin(self.replace_ids_with_names(message, &path)).await }.into())
    }

    /// Replaces object IDs in an error message with the objects' names, where those can be looked up. IDs that occur in
    /// `typed`, the text of the user's request, are kept.
    async fn replace_ids_with_names(&self, mut message: String, typed: &str) -> String {
        // Such a message lists ids because their objects have the same name.
        if message.contains(" is ambiguous (") {
            return message;
        }
        for (id, path) in error_hints::find_object_ids(&message, typed) {
            let Ok(object) = self.get(&path).await else { continue };
            let names = [&object["Spec"]["Name"], &object["Name"], &object["Description"]["Hostname"]];
            if let Some(name) = names.into_iter().find_map(|name| name.as_str().filter(|name| !name.is_empty())) {
                message = message.replace(&id, name);
            }
        }
        message
    }

    async fn request_without_headers(
        &self,
        method: Method,
        path: &str,
        payload: RequestPayload,
    ) -> crate::CommandResult<Value> {
        self.request_json(method, path, &[], payload).await
    }

    /// Sends a request with extra headers and parses the response as JSON.
    pub(crate) async fn request_json(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        payload: RequestPayload,
    ) -> crate::CommandResult<Value> {
        if self.is_dry_run && method != Method::GET {
            return Ok(Value::Null);
        }
        let response = self.send(method, path, headers, payload).await?;
        let bytes = response.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        Ok(serde_json::from_slice(&bytes).context("the daemon's response is not JSON")?)
    }

    pub(crate) async fn get(&self, path: &str) -> crate::CommandResult<Value> {
        self.request_without_headers(Method::GET, path, RequestPayload::Empty).await
    }

    /// Sends a GET request and decodes the response.
    pub(crate) async fn get_decoded<T: DeserializeOwned + Default>(&self, path: &str) -> crate::CommandResult<T> {
        decode(&self.get(path).await?)
    }

    /// Like [`Self::get_decoded`], but also keeps the response's JSON.
    pub(crate) async fn get_lossless<T: DeserializeOwned + Default + Clone>(
        &self,
        path: &str,
    ) -> crate::CommandResult<Lossless<T>> {
        self.get_decoded(path).await
    }

    /// Fetches `/info`. The result is boxed because it is large, and callers hold it across `await`.
    pub(crate) async fn fetch_system_info(&self) -> crate::CommandResult<Box<Info>> {
        self.get_decoded("/info").await
    }

    /// Inspects a container by name or ID.
    pub(crate) async fn inspect_container(&self, name: &str) -> crate::CommandResult<ContainerDetails> {
        self.get_decoded(&format!("/containers/{}/json", encode_path_segment(name))).await
    }

    /// Makes the copy of `volume` on `node` the one that services use. `from` is the node of the previous one.
    pub(crate) async fn set_current_volume_copy(
        &self,
        volume: &str,
        node: &str,
        from: Option<&str>,
    ) -> crate::CommandResult {
        let options = build_query_string(&[("node", node), ("from", from.unwrap_or_default())]);
        self.post(&format!("/skep/volumes/{}/use{options}", encode_path_segment(volume)), Value::Null).await?;
        Ok(())
    }

    /// Sends a GET request and returns the unparsed response body, for `inspect`.
    pub(crate) async fn get_raw(&self, path: &str) -> crate::CommandResult<Bytes> {
        let response = self.send(Method::GET, path, &[], RequestPayload::Empty).await?;
        Ok(response.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes())
    }

    pub(crate) async fn post(&self, path: &str, body: impl Serialize) -> crate::CommandResult<Value> {
        let body = serde_json::to_value(body)?;
        let payload = if body.is_null() { RequestPayload::Empty } else { RequestPayload::Json(body) };
        self.request_without_headers(Method::POST, path, payload).await
    }

    /// Sends a POST request and decodes the response.
    pub(crate) async fn post_decoded<T: DeserializeOwned + Default>(
        &self,
        path: &str,
        body: impl Serialize,
    ) -> crate::CommandResult<T> {
        decode(&self.post(path, body).await?)
    }

    pub(crate) async fn delete(&self, path: &str) -> crate::CommandResult<Value> {
        self.request_without_headers(Method::DELETE, path, RequestPayload::Empty).await
    }

    /// Sends a POST request that hijacks the connection. Returns the bidirectional stream and whether its output is
    /// multiplexed.
    pub(crate) async fn post_and_hijack(
        &self,
        path: &str,
        body: Value,
    ) -> crate::CommandResult<(TokioIo<hyper::upgrade::Upgraded>, bool)> {
        let payload = if body.is_null() { RequestPayload::Empty } else { RequestPayload::Json(body) };
        let headers = [("Connection", "Upgrade".to_owned()), ("Upgrade", "tcp".to_owned())];
        let response = self.send(Method::POST, path, &headers, payload).await?;
        let multiplexed =
            response.headers().get("Content-Type").is_some_and(|t| t.as_bytes().ends_with(b"multiplexed-stream"));
        let upgraded = hyper::upgrade::on(response).await.context("the daemon did not switch to a stream")?;
        Ok((TokioIo::new(upgraded), multiplexed))
    }
}

/// Returns the message in the body of an error response.
pub(crate) fn parse_error_message(body: &[u8]) -> String {
    serde_json::from_slice::<Value>(body)
        .ok()
        .and_then(|value| value["message"].as_str().map(str::to_owned))
        .unwrap_or_else(|| String::from_utf8_lossy(body).trim().to_owned())
}

/// Extracts the text of a `Warning` header (RFC 9111) of the form `110 - "text"`, optionally followed by a date.
fn parse_warning_header(header: &[u8]) -> Option<String> {
    let header = String::from_utf8_lossy(header);
    let (_, quoted) = header.split_once('"')?;
    let mut text = String::new();
    let mut characters = quoted.chars();
    loop {
        match characters.next()? {
            '"' => return Some(text),
            '\\' => text.push(characters.next()?),
            character => text.push(character),
        }
    }
}

fn bytes_to_body(bytes: Bytes) -> BoxedRequestBody {
    Full::new(bytes).map_err(|never| match never {}).boxed()
}

/// Appends a parameter to a non-empty [`build_query_string`] string, unless the value is empty.
pub(crate) fn append_query_parameter(query: &mut String, key: &str, value: &str) {
    if value.is_empty() {
        return;
    }
    query.push('&');
    query.push_str(&url::form_urlencoded::Serializer::new(String::new()).append_pair(key, value).finish());
}

/// Converts `--filter key=value` flags to the API's format, a JSON map of lists.
///
/// # Errors
/// A filter has no `=`.
pub(crate) fn encode_filters(given: &[String]) -> anyhow::Result<String> {
    if given.is_empty() {
        return Ok(String::new());
    }
    let mut map = serde_json::Map::new();
    for filter in given {
        let (key, value) = filter.split_once('=').ok_or_else(|| {
            anyhow!(
                "invalid argument \"{filter}\" for \"-f, --filter\" flag: bad format of filter (expected name=value)"
            )
        })?;
        let list = map.entry(key.trim().to_lowercase()).or_insert_with(|| Value::Array(Vec::new()));
        if let Value::Array(list) = list {
            list.push(value.trim().into());
        }
    }
    Ok(Value::Object(map).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_become_a_map_of_lists() {
        let given = ["name=a".to_owned(), "name=b".into(), "label=x=y".into()];
        assert_eq!(encode_filters(&given).unwrap(), r#"{"label":["x=y"],"name":["a","b"]}"#);
        assert!(encode_filters(&["name".to_owned()]).is_err());
        assert_eq!(encode_filters(&[]).unwrap(), "");
    }

    #[tokio::test]
    async fn a_command_prints_a_warning_once() {
        let (client, _) =
            crate::fake_daemon::start_fake_daemon(|_| (200, "Warning: 110 - \"old\"\r\n", "{}".to_owned()));
        assert!(!client.has_warned.load(Ordering::Relaxed));
        client.get("/nodes").await.unwrap();
        assert!(client.clone().has_warned.load(Ordering::Relaxed));
    }

    #[test]
    fn a_warnings_text_is_what_is_quoted() {
        let check =
            |header: &str, expect: Option<&str>| assert_eq!(parse_warning_header(header.as_bytes()).as_deref(), expect);
        check(r#"110 - "no leader for 9 s""#, Some("no leader for 9 s"));
        check(r#"110 node1 "it is \"old\"" "Thu, 17 Dec 2026 21:00:00 GMT""#, Some(r#"it is "old""#));
        check("110 - stale", None);
        check(r#"110 - "cut off"#, None);
    }

    #[test]
    fn queries_leave_empty_values_out() {
        assert_eq!(build_query_string(&[("a", "1 2"), ("b", "")]), "?a=1+2");
        assert_eq!(build_query_string(&[("a", "")]), "");
        let mut more = build_query_string(&[("a", "1")]);
        append_query_parameter(&mut more, "b", "x&y");
        append_query_parameter(&mut more, "c", "");
        assert_eq!(more, "?a=1&b=x%26y");
        assert_eq!(encode_path_segment("a/b c"), "a%2Fb%20c");
    }
}
