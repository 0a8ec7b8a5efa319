//! Handles the proxy's incoming requests. The proxy answers plain HTTP requests itself, and forwards HTTPS requests to
//! a backend.

use crate::backend::BackendLease;
use crate::body::{RequestBody, ResponseBody, UploadProgress};
use crate::error_response::{
    BAD_RESPONSE, BROKEN_BODY, MALFORMED, NO_ROUTE, ProxyError, ProxyResponse, TOO_LARGE, TOO_MANY_HEADERS, TOO_SLOW,
    UNKNOWN_CODING, text_response,
};
use crate::headers::{self, HEADERS_MAX, RemotePeer};
use crate::proxy_state::ProxyState;
use crate::request_counters::RequestCounters;
use crate::retries::Forwarding;
use crate::routing_table::RoutingTable;
use crate::upgrade;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use skep_model::https_routing::CHALLENGE_PATH;
use std::borrow::Cow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const TOKEN_LENGTH_MAX: usize = 256;

/// Handles plain HTTP: answers ACME challenges and redirects everything else to HTTPS.
pub(crate) fn handle_http(state: &ProxyState, request: Request<Incoming>) -> ProxyResponse {
    let (head, _) = request.into_parts();
    let Some(host) = headers::request_authority(&head).map(|authority| headers::normalize_host_name(authority.host()))
    else {
        return MALFORMED.into_response();
    };
    let Some(table) = state.routing_table().filter(|table| table.has_host(&host)) else {
        return NO_ROUTE.into_response();
    };
    if let Some(response) = answer_acme_challenge(&table, &host, head.uri.path()) {
        return response;
    }
    let path = head.uri.path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/')).unwrap_or("/");
    let Ok(location) = HeaderValue::from_str(&format!("https://{host}{path}")) else {
        return MALFORMED.into_response();
    };
    let mut response = text_response(StatusCode::PERMANENT_REDIRECT, String::new());
    response.headers_mut().insert(header::LOCATION, location);
    response
}

/// Returns the response to an HTTP-01 challenge, if `path` is one. It only authorises the swarm's ACME account for the
/// host, so any node can send it for any token.
fn answer_acme_challenge(table: &RoutingTable, host: &str, path: &str) -> Option<ProxyResponse> {
    let token = path.strip_prefix(CHALLENGE_PATH)?;
    let is_token = (1..=TOKEN_LENGTH_MAX).contains(&token.len())
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (is_token && table.has_host(host) && !table.thumbprint.is_empty())
        .then(|| text_response(StatusCode::OK, format!("{token}.{}", table.thumbprint)))
}

pub(crate) async fn handle_https(state: &ProxyState, caller: RemotePeer, request: Request<Incoming>) -> ProxyResponse {
    let began = Instant::now();
    let mut counters = None;
    let outcome = forward_request(state, caller, request, &mut counters).await;
    let Some(counters) = counters else { return outcome.unwrap_or_else(ProxyError::into_response) };
    let response = outcome.inspect_err(|error| counters.log_error(error)).unwrap_or_else(ProxyError::into_response);
    // A request from a peer was already counted by the first proxy.
    if !caller.is_peer {
        counters.record_response(response.status(), began.elapsed());
    }
    response
}

/// Forwards an HTTPS request to a backend of the service that matches its host and path, and returns the response.
///
/// `counters` is an output parameter that receives the matched service's request counters, so that the caller can
/// record the result even if forwarding fails.
async fn forward_request(
    state: &ProxyState,
    caller: RemotePeer,
    request: Request<Incoming>,
    counters: &mut Option<Arc<RequestCounters>>,
) -> Result<ProxyResponse, ProxyError> {
    let (mut head, body) = request.into_parts();
    let mut body = RequestBody::new(body);
    if !caller.is_peer && head.headers.len() > HEADERS_MAX {
        return Err(TOO_MANY_HEADERS);
    }
    if headers::has_unknown_transfer_coding(&head.headers) {
        return Err(UNKNOWN_CODING);
    }
    let authority = headers::request_authority(&head).filter(|_| head.method != Method::CONNECT).ok_or(MALFORMED)?;
    let host = headers::normalize_host_name(authority.host());
    let facts = headers::rewrite_request_head(&mut head, authority, caller).ok_or(MALFORMED)?;
    let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| facts.is_upgrade);
    let (bytes_max, silence_max) = {
        let table = state.routing_table().ok_or(NO_ROUTE)?;
        // A CDN in front may redirect the certificate authority to HTTPS (RFC 8555, 8.3).
        if let Some(response) = answer_acme_challenge(&table, &host, head.uri.path()) {
            return Ok(response);
        }
        let (route, path) = table.find_route(&host, head.uri.path())?;
        if let Cow::Owned(path) = path {
            head.uri = headers::replace_uri_path(&head.uri, path).ok_or(MALFORMED)?;
        }
        *counters = Some(route.counts.clone());
        (route.site.body_bytes_max, route.site.timeout)
    };
    if bytes_max > 0 && body.size_hint().lower() > bytes_max {
        return Err(TOO_LARGE);
    }
    let upload = body.set_size_limit(bytes_max);
    if upload.is_some() && !facts.is_grpc && body.size_hint().exact().is_none() {
        // Without this header, hyper would drop the body of a GET.
        head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let uri = head.uri.clone();
    let is_repeatable = upload.is_none() && head.method.is_idempotent();
    let forwarding = Forwarding { state, host: &host, path: uri.path(), facts: &facts, is_repeatable };
    // Pin the future here. Otherwise each function that takes it would store and copy its several kilobytes again.
    let sent = pin!(forwarding.send(Request::from_parts(head, body)));
    // A gRPC stream may be idle for hours, and its client sets its own deadlines.
    let outcome =
        if facts.is_grpc { sent.await } else { with_idle_timeout(silence_max, upload.as_deref(), sent).await };
    let (response, lease) = outcome.map_err(|error| match upload {
        Some(upload) if upload.exceeds_limit() => TOO_LARGE,
        Some(upload) if upload.is_broken() => BROKEN_BODY,
        _ => error,
    })?;
    forward_response(state, response, lease, upgrade)
}

/// Waits for `response` until `silence_max` has passed since the start, and since the last progress of `upload`.
async fn with_idle_timeout<T>(
    silence_max: Duration,
    upload: Option<&UploadProgress>,
    mut response: Pin<&mut impl Future<Output = Result<T, ProxyError>>>,
) -> Result<T, ProxyError> {
    let mut since = Instant::now();
    loop {
        let Some(deadline) = since.checked_add(silence_max) else { return response.await };
        if let Ok(outcome) = timeout_at(deadline, &mut response).await {
            return outcome;
        }
        match upload.map(UploadProgress::last_progress) {
            Some(progress) if progress > since => since = progress,
            _ => return Err(TOO_SLOW.because(format!("no response within the https-timeout of {silence_max:?}"))),
        }
    }
}

/// Prepares a backend's response for the client. `upgrade` is the client's connection, if it asked to switch protocols.
fn forward_response(
    state: &ProxyState,
    mut response: Response<Incoming>,
    mut lease: BackendLease,
    upgrade: Option<OnUpgrade>,
) -> Result<ProxyResponse, ProxyError> {
    if headers::has_unknown_transfer_coding(response.headers()) {
        return Err(BAD_RESPONSE.because("its Transfer-Encoding is not just chunked; use Content-Encoding"));
    }
    let is_switch = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    headers::remove_hop_by_hop_headers(response.headers_mut(), is_switch);
    *response.version_mut() = http::Version::HTTP_11;
    if is_switch || headers::is_stream(response.headers()) {
        lease.let_task_stop();
    }
    if !is_switch {
        return Ok(response.map(|body| Either::Left(ResponseBody { body, _held: lease })));
    }
    let client = upgrade.ok_or_else(|| BAD_RESPONSE.because("it switches protocols without having been asked to"))?;
    let backend = hyper::upgrade::on(&mut response);
    state.connections.spawn(async move {
        let _lease = lease;
        if let Err(error) = upgrade::relay(client, backend).await {
            tracing::debug!(%error, "an upgraded connection ended early");
        }
    });
    Ok(response.map(|_| Either::Right(Full::default())))
}
