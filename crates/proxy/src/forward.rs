//! Handles the proxy's incoming requests. The proxy answers plain HTTP requests itself, and forwards HTTPS requests to
//! a backend.

use crate::backend::{Backend, BackendAddress, BackendLease, SendOptions};
use crate::body::{ByteCounter, RequestBody, ResponseBody};
use crate::headers::{self, HOPS, NO_LOCAL_TASK, RemotePeer, RequestRoutingInfo};
use crate::path_routing::RouteError;
use crate::proxy_state::ProxyState;
use crate::request_counters::RequestCounters;
use crate::routing_table::RouteEntry;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_model::https_routing::CHALLENGE_PATH;
use std::borrow::Cow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a request is held while its service has no running task, for example while the only replica is being
/// updated.
const TASK_WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum number of backends to try for one request.
const ATTEMPTS_MAX: usize = 4;
const TOKEN_LENGTH_MAX: usize = 256;

pub(crate) type ProxyResponse = Response<Either<ResponseBody<BackendLease>, Full<Bytes>>>;

/// An error response that the proxy generates itself: a status and an explanation.
type ProxyError = (StatusCode, &'static str);

const MALFORMED: ProxyError = (StatusCode::BAD_REQUEST, "the request names no single host, or no path");
const NO_ROUTE: ProxyError = (StatusCode::NOT_FOUND, "no service has this host name and path");
const AMBIGUOUS: ProxyError =
    (StatusCode::BAD_REQUEST, "the path has an encoded dot segment or separator that could leave its route");
const TOO_LARGE: ProxyError = (StatusCode::PAYLOAD_TOO_LARGE, "the request body is larger than this service accepts");
const NO_TASK: ProxyError = (StatusCode::SERVICE_UNAVAILABLE, "no task of this service is running");
const NO_RESPONSE: ProxyError = (StatusCode::BAD_GATEWAY, "the service sent no response");
const TOO_SLOW: ProxyError = (StatusCode::GATEWAY_TIMEOUT, "the service did not respond in time");

fn text_response(status: StatusCode, text: String) -> ProxyResponse {
    let mut answer = Response::new(Either::Right(Full::from(text)));
    *answer.status_mut() = status;
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    answer
}

fn error_response((status, reason): ProxyError) -> ProxyResponse {
    text_response(status, format!("{status}: {reason}\n"))
}

fn routing_error(miss: RouteError) -> ProxyError {
    match miss {
        RouteError::NoRoute => NO_ROUTE,
        RouteError::Ambiguous => AMBIGUOUS,
    }
}

/// Handles plain HTTP: answers ACME challenges and redirects everything else to HTTPS.
pub(crate) fn handle_http(state: &ProxyState, request: Request<Incoming>) -> ProxyResponse {
    let (head, _) = request.into_parts();
    let Some(host) = headers::request_authority(&head).map(|authority| headers::normalize_host_name(authority.host()))
    else {
        return error_response(MALFORMED);
    };
    let Some(table) = state.routing_table().filter(|table| table.has_host(&host)) else {
        return error_response(NO_ROUTE);
    };
    let is_token = |token: &&str| {
        (1..=TOKEN_LENGTH_MAX).contains(&token.len())
            && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // The response only authorizes the swarm's ACME account for the host, so any node can send it for any token.
    if let Some(token) =
        head.uri.path().strip_prefix(CHALLENGE_PATH).filter(is_token).filter(|_| !table.thumbprint.is_empty())
    {
        return text_response(StatusCode::OK, format!("{token}.{}", table.thumbprint));
    }
    let path = head.uri.path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/')).unwrap_or("/");
    let Ok(location) = HeaderValue::from_str(&format!("https://{host}{path}")) else {
        return error_response(MALFORMED);
    };
    let mut answer = text_response(StatusCode::PERMANENT_REDIRECT, String::new());
    answer.headers_mut().insert(header::LOCATION, location);
    answer
}

pub(crate) async fn handle_https(state: &ProxyState, caller: RemotePeer, request: Request<Incoming>) -> ProxyResponse {
    let began = Instant::now();
    let mut counts = None;
    let answer = forward_request(state, caller, request, &mut counts).await.unwrap_or_else(error_response);
    // A request from a peer was already counted by the first proxy.
    if let Some(counts) = counts.filter(|_| !caller.is_peer) {
        counts.record_response(answer.status(), began.elapsed());
    }
    answer
}

/// Forwards an HTTPS request to a backend of the service that matches its host and path, and returns the response.
///
/// `counts` is an output parameter that receives the matched service's request counters, so that the caller can record
/// the result in the metrics even if forwarding fails.
async fn forward_request(
    state: &ProxyState,
    caller: RemotePeer,
    request: Request<Incoming>,
    counts: &mut Option<Arc<RequestCounters>>,
) -> Result<ProxyResponse, ProxyError> {
    let (mut head, body) = request.into_parts();
    let mut upload = RequestBody::new(body);
    let authority = headers::request_authority(&head).filter(|_| head.method != Method::CONNECT).ok_or(MALFORMED)?;
    let host = headers::normalize_host_name(authority.host());
    let facts = headers::rewrite_request_head(&mut head, authority, caller).ok_or(MALFORMED)?;
    let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| facts.is_upgrade);
    let (bytes_max, silence_max) = {
        let table = state.routing_table().ok_or(NO_ROUTE)?;
        let (routed, path) = table.find_route(&host, head.uri.path()).map_err(routing_error)?;
        if let Cow::Owned(path) = path {
            head.uri = headers::replace_uri_path(&head.uri, path).ok_or(MALFORMED)?;
        }
        *counts = Some(routed.counts.clone());
        (routed.site.body_bytes_max, routed.site.timeout)
    };
    if bytes_max > 0 && upload.size_hint().lower() > bytes_max {
        return Err(TOO_LARGE);
    }
    let meter = upload.set_size_limit(bytes_max);
    if meter.is_some() && !facts.is_grpc && upload.size_hint().exact().is_none() {
        // Without this header, hyper would drop the body of a GET.
        head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let is_repeatable = meter.is_none() && head.method.is_idempotent();
    // Pin the future here. Otherwise each function that takes it would store and copy its several kilobytes again.
    let sent = pin!(send_with_retries(state, &host, &facts, Request::from_parts(head, upload), is_repeatable));
    // A gRPC stream may be idle for hours, and its client sets its own deadlines.
    let outcome = if facts.is_grpc { sent.await } else { with_idle_timeout(silence_max, meter.as_deref(), sent).await };
    let (mut response, lease) = outcome
        .map_err(|refusal| if meter.is_some_and(|meter| meter.exceeds_limit()) { TOO_LARGE } else { refusal })?;
    let is_switch = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    headers::remove_hop_by_hop_headers(response.headers_mut(), is_switch);
    *response.version_mut() = http::Version::HTTP_11;
    if !is_switch {
        return Ok(response.map(|body| Either::Left(ResponseBody { body, _held: lease })));
    }
    let client = upgrade.ok_or(NO_RESPONSE)?;
    let backend = hyper::upgrade::on(&mut response);
    state.connections.spawn(async move {
        let _lease = lease;
        if let Ok((client, backend)) = tokio::try_join!(client, backend) {
            // Either side may close or reset the connection, so errors are ignored.
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
        }
    });
    Ok(response.map(|_| Either::Right(Full::default())))
}

/// Waits up to `silence_max` for `answer`, the future that yields the backend's response. The wait is extended as long
/// as the byte counter `meter` shows that more of the request body was forwarded, so that a long upload does not time
/// out.
async fn with_idle_timeout<T>(
    silence_max: Duration,
    meter: Option<&ByteCounter>,
    mut answer: Pin<&mut impl Future<Output = Result<T, ProxyError>>>,
) -> Result<T, ProxyError> {
    let mut passed = 0;
    loop {
        if let Ok(answer) = timeout(silence_max, &mut answer).await {
            return answer;
        }
        if std::mem::replace(&mut passed, meter.map_or(0, ByteCounter::bytes_forwarded)) == passed {
            return Err(TOO_SLOW);
        }
    }
}

/// Tries a request on one backend after another, as long as it is safe to retry.
async fn send_with_retries(
    state: &ProxyState,
    host: &str,
    facts: &RequestRoutingInfo,
    mut request: Request<RequestBody>,
    is_repeatable: bool,
) -> Result<(Response<Incoming>, BackendLease), ProxyError> {
    let mut tried = Vec::new();
    for _ in 0..ATTEMPTS_MAX {
        let uri = request.uri().clone();
        let backend = choose_backend(state, (host, uri.path()), facts, &tried).await?;
        let place = backend.place.clone();
        match place {
            BackendAddress::Node(_) => request.headers_mut().insert(HOPS, u16::from(facts.hops + 1).into()),
            BackendAddress::Task(..) => request.headers_mut().remove(HOPS),
        };
        let again = is_repeatable.then(|| (request.method().clone(), request.version(), request.headers().clone()));
        let has_alternative =
            || with_matching_route(state, (host, uri.path()), |route| route.has_working_backend(&tried)) == Ok(true);
        let options = SendOptions { is_grpc: facts.is_grpc, is_repeatable, has_alternative };
        let failure = match backend.clone().send_request(request, options).await {
            Ok((mut response, lease)) => {
                let lacks_task = response.headers_mut().remove(NO_LOCAL_TASK).is_some();
                if let BackendAddress::Node(node) = place {
                    // The response is valid even if its route has been removed meanwhile.
                    let _no_route = with_matching_route(state, (host, uri.path()), |route| {
                        route.record_whether_node_lacks_task(node, lacks_task)
                    });
                    if facts.hops > 0 {
                        response.headers_mut().insert(NO_LOCAL_TASK, HeaderValue::from_static("1"));
                    }
                }
                return Ok((response, lease));
            }
            Err(failure) => *failure,
        };
        tracing::debug!(host, ?place, reason = failure.reason, "a backend sent no response");
        // A task that has exited is never chosen again, and the request may wait for its replacement.
        tried.extend((!failure.was_reused && !backend.process.check_exited()).then_some(place));
        let repeated = again.map(|(method, version, headers)| {
            let mut request = Request::new(RequestBody::default());
            *request.method_mut() = method;
            *request.uri_mut() = uri;
            *request.version_mut() = version;
            *request.headers_mut() = headers;
            request
        });
        request = failure.unsent.or(repeated).ok_or(NO_RESPONSE)?;
    }
    Err(NO_RESPONSE)
}

/// Looks up the route for `host` and the normalized `path` in the current routing table, and returns the result of
/// calling `read` on it.
fn with_matching_route<T>(
    state: &ProxyState,
    (host, path): (&str, &str),
    read: impl FnOnce(&RouteEntry) -> T,
) -> Result<T, ProxyError> {
    let table = state.routing_table().ok_or(NO_ROUTE)?;
    match table.find_route(host, path).map_err(routing_error)? {
        (route, sent) if sent == path => Ok(read(route)),
        // The host's routes have changed since the path was normalized for them.
        _ => Err(AMBIGUOUS),
    }
}

async fn choose_backend(
    state: &ProxyState,
    (host, path): (&str, &str),
    facts: &RequestRoutingInfo,
    tried: &[BackendAddress],
) -> Result<Arc<Backend>, ProxyError> {
    let look =
        || with_matching_route(state, (host, path), |route| route.choose_backend(facts.client, facts.hops, tried));
    match look()? {
        Some(backend) => return Ok(backend),
        None if !tried.is_empty() => return Err(NO_RESPONSE),
        None => {}
    }
    let mut changes = state.table.subscribe();
    let until = Instant::now() + TASK_WAIT_MAX;
    loop {
        if let Some(backend) = look()? {
            return Ok(backend);
        }
        timeout_at(until, changes.changed()).await.map_err(|_| NO_TASK)?.map_err(|_| NO_TASK)?;
    }
}
