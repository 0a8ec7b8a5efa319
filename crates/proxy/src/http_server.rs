//! Serves HTTP/1.1 or HTTP/2 on a client's connection.

use crate::budget::{MeteredBody, Protocol, RequestClaim, SocketClaim};
use crate::error_response::OVER_SHARE;
use crate::forward;
use crate::fronts::{self, RemotePeer};
use crate::headers::{HEADERS_MAX, PEER_HEADERS_MAX};
use crate::proxy_state::ProxyState;
use crate::response_body::ResponseBody;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::{Body, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_os::lock_ignoring_poison as lock;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Timeout for reading an HTTP/1.1 request head, and idle time after which any connection is shut down gracefully.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Closing an HTTP/1.1 connection between two requests fails one that is on its way. So a replaced proxy waits this long
/// for the next request, whose response tells the client to reconnect.
const CLOSING_DELAY: Duration = Duration::from_secs(1);
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The same limit between two proxies, which add headers of their own.
const PEER_HEAD_BYTES_MAX: usize = HEAD_BYTES_MAX + 8 * 1024;
const STREAMS_MAX: u32 = 256;
/// A stream takes no further frame of its response while this much waits to be sent.
const SEND_BUFFER_BYTES: usize = 16 * 1024;

type PendingResponse = Pin<Box<dyn Future<Output = Result<Response<MeteredBody<ResponseBody>>, Infallible>> + Send>>;

/// Spawns the task of an HTTP/2 stream, and lets the request's claim end it. hyper calls the service, which leaves the
/// claim here, and then at once the executor.
#[derive(Clone, Default)]
struct StreamExecutor(Arc<Mutex<Option<Arc<RequestClaim>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let task = tokio::spawn(stream);
        if let Some(claim) = lock(&self.0).take() {
            claim.set_task(task.abort_handle());
        }
    }
}

pub(crate) async fn serve_http(
    state: Arc<ProxyState>,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    socket: Arc<SocketClaim>,
    caller: RemotePeer,
    is_http2: bool,
) -> io::Result<()> {
    let is_front = state.is_front(caller.address);
    let has_many_clients = is_front || caller.is_peer;
    socket.set_client((!has_many_clients).then(|| caller.address.into()));
    let was_asked = AtomicBool::new(false);
    let executor = StreamExecutor::default();
    let service = service_fn(|request: Request<Incoming>| {
        was_asked.store(true, Ordering::Relaxed);
        let named = if has_many_clients { find_client(&state, caller, request.headers()) } else { None };
        let claim = RequestClaim::new(&socket, named.unwrap_or(caller.address).into(), caller.is_peer, &request);
        if is_http2 {
            *lock(&executor.0) = Some(claim.clone());
        }
        begin_response(state.clone(), caller, request, claim)
    });
    if is_http2 {
        let stream_window = state.budget.window_bytes();
        // A front sends many clients' uploads over one connection. One that a task does not read must not stall the
        // rest.
        let connection_window = if is_front { stream_window * STREAMS_MAX } else { stream_window };
        socket.begin_protocol(Protocol::Http2 { stream_window, connection_window });
        let mut builder = http2::Builder::new(executor.clone());
        builder.timer(TokioTimer::new()).keep_alive_interval(IDLE_TIMEOUT).max_concurrent_streams(STREAMS_MAX);
        builder.initial_stream_window_size(stream_window).initial_connection_window_size(connection_window);
        builder.max_header_list_size(head_bytes_max(caller.is_peer) as u32).max_send_buf_size(SEND_BUFFER_BYTES);
        let connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
        drive_connection(&state, &was_asked, connection, |connection| connection.graceful_shutdown()).await
    } else {
        socket.begin_protocol(Protocol::Http1);
        let builder = http1_server_builder(caller.is_peer);
        let connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
        drive_connection(&state, &was_asked, connection, |connection| connection.graceful_shutdown()).await
    }
}

fn find_client(state: &ProxyState, caller: RemotePeer, headers: &HeaderMap) -> Option<IpAddr> {
    Some(fronts::find_origin(caller, headers, &state.routing_table()?.fronts)?.client)
}

/// Refuses a request before its future exists, because thousands of streams can arrive before the first one runs.
fn begin_response(
    state: Arc<ProxyState>,
    caller: RemotePeer,
    request: Request<Incoming>,
    claim: Arc<RequestClaim>,
) -> PendingResponse {
    let is_http2 = request.version() == Version::HTTP_2;
    if !claim.admit(!request.body().is_end_stream()) {
        return Box::pin(async move {
            let mut response = OVER_SHARE.into_response();
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("2"));
            if is_http2 {
                // A body would keep the stream open for as long as its window is closed.
                *response.body_mut() = ResponseBody::default();
            } else {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response.map(|body| MeteredBody { body, claim }))
        });
    }
    Box::pin(async move {
        let mut response = forward::handle_request(&state, caller, request, &claim).await;
        if !is_http2 && state.retired.is_cancelled() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response.map(|body| MeteredBody { body, claim }))
    })
}

fn http1_server_builder(is_peer: bool) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).preserve_header_case(true);
    builder.max_buf_size(head_bytes_max(is_peer)).max_headers(if is_peer { PEER_HEADERS_MAX } else { HEADERS_MAX });
    builder
}

fn head_bytes_max(is_peer: bool) -> usize {
    if is_peer { PEER_HEAD_BYTES_MAX } else { HEAD_BYTES_MAX }
}

/// Drives a connection to completion. Calls `finish` to start a graceful shutdown when the connection is idle or the
/// proxy shuts down.
async fn drive_connection<C: Future<Output = hyper::Result<()>>>(
    state: &ProxyState,
    was_asked: &AtomicBool,
    mut connection: Pin<Box<C>>,
    finish: impl FnOnce(Pin<&mut C>),
) -> io::Result<()> {
    let is_over = async {
        while state.retired.run_until_cancelled(tokio::time::sleep(IDLE_TIMEOUT)).await.is_some()
            && was_asked.swap(false, Ordering::Relaxed)
        {}
        tokio::time::sleep(CLOSING_DELAY).await;
    };
    tokio::select! {
        ended = &mut connection => return ended.map_err(io::Error::other),
        () = is_over => finish(connection.as_mut()),
    }
    connection.await.map_err(io::Error::other)
}
