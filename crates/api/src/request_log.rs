//! Debug logging of API requests.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tracing::{Instrument, Span};

/// The ID to give the next request. It distinguishes concurrent requests for the same path in the log.
static NEXT_REQUEST_ID: AtomicU64 = AtomicU64::new(1);

/// Middleware that handles a request inside a span, and logs its status and the time until its response begins.
pub(crate) async fn log_request(request: Request, next: Next) -> Response {
    let span = request_span(&request);
    let started = Instant::now();
    tracing::debug!(parent: &span, "request received");
    let response = next.run(request).instrument(span.clone()).await;
    tracing::debug!(parent: &span, status = response.status().as_u16(), duration = ?started.elapsed(), "responding");
    response
}

/// Creates the span of a request. The query, the headers and the body are left out, because they may hold credentials.
fn request_span(request: &Request) -> Span {
    tracing::debug_span!(
        "request",
        id = NEXT_REQUEST_ID.fetch_add(1, Ordering::Relaxed),
        method = %request.method(),
        path = request.uri().path(),
    )
}
