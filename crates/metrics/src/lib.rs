//! Serves Prometheus metrics on the daemon's `metrics-addr`.
//!
//! Values are collected on demand, so nothing runs between scrapes. The metric names are a stable interface:
//! `docs/reference/metrics.md` lists them, and a test checks that the list matches the code.
//!
//! Each scrape reads the whole conntrack table.

mod node;
mod prometheus_page;
mod swarm;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_page::MetricsPage;
use skep_api::ApiBackend;
use skep_recurring::Backoff;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

/// Maximum number of concurrent connections. The port is unauthenticated, so clients must not be able to exhaust the
/// daemon's file descriptors or CPU.
const CONNECTIONS_MAX: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_CACHE_TTL: Duration = Duration::from_millis(500);
const BIND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

struct MetricsServer {
    backend: ApiBackend,
    port: u16,
    last: Mutex<Option<(Instant, Bytes)>>,
}

/// Serves `/metrics` and `/targets` until the future is dropped.
pub async fn serve(address: String, backend: ApiBackend) -> Infallible {
    let listener = bind_with_retry(&address).await;
    let port = listener.local_addr().map_or(0, |own| own.port());
    let server = Arc::new(MetricsServer { backend, port, last: Mutex::default() });
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = places.clone().acquire_owned().await;
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let server = server.clone();
        tokio::spawn(tokio::time::timeout(CONNECTION_TIMEOUT, async move {
            let _place = place;
            let service = service_fn(|request| async { Ok::<_, Infallible>(server.handle_request(request).await) });
            let mut builder = hyper::server::conn::http1::Builder::new();
            builder.keep_alive(false).timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
            builder.serve_connection(TokioIo::new(stream), service).await
        }));
    }
}

/// Binds the address, retrying until it succeeds. It retries instead of failing because the address could belong to a
/// bridge that the daemon creates later, and because a problem with metrics must not keep containers from running.
async fn bind_with_retry(address: &str) -> TcpListener {
    let whole = if address.starts_with(':') { format!("0.0.0.0{address}") } else { address.to_owned() };
    let mut backoff = BIND_BACKOFF;
    let mut has_logged = false;
    loop {
        match TcpListener::bind(&whole).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut has_logged, true) => {
                tracing::warn!(address, %error, "cannot listen on metrics-addr; trying again");
            }
            Err(_) => {}
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

impl MetricsServer {
    async fn handle_request(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (status, kind, body) = match (request.method(), request.uri().path()) {
            (&Method::GET | &Method::HEAD, "/metrics") => {
                (StatusCode::OK, prometheus::TEXT_FORMAT, self.render_metrics_cached().await)
            }
            (&Method::GET, "/targets") => match self.backend.swarm.manager_handle() {
                Ok(control) => {
                    (StatusCode::OK, "application/json", swarm::service_discovery_targets(&control, self.port).into())
                }
                Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "text/plain", "only a manager knows the nodes\n".into()),
            },
            _ => (StatusCode::NOT_FOUND, "text/plain", "see /metrics\n".into()),
        };
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }

    async fn render_metrics_cached(&self) -> Bytes {
        let mut last = self.last.lock().await;
        if let Some((_, text)) = last.as_ref().filter(|(at, _)| at.elapsed() < PAGE_CACHE_TTL) {
            return text.clone();
        }
        let mut page = MetricsPage::default();
        node::add_local_node_metrics(&mut page, &self.backend).await;
        if let Ok(control) = self.backend.swarm.manager_handle() {
            swarm::add_swarm_metrics(&mut page, &control);
        }
        last.insert((Instant::now(), page.encode_text().into())).1.clone()
    }
}
