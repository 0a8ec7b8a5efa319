//! Adds a `Warning` header to swarm responses that may be stale.

use crate::backend::ApiBackend;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderValue, Method, header};

/// The `Warning` header value for stale responses: code, agent and text (RFC 7234, section 5.5).
const WARNING: &str = "110 - \"the swarm does not have a leader: this may be stale\"";

/// Middleware that marks successful GET responses as stale while the swarm has no leader.
pub(crate) async fn add_stale_warning_header(
    State(backend): State<ApiBackend>,
    request: Request,
    next: Next,
) -> Response {
    let reads = request.method() == Method::GET;
    let mut response = next.run(request).await;
    let leaderless = || backend.swarm.manager_handle().is_ok_and(|control| control.require_swarm_has_leader().is_err());
    if reads && response.status().is_success() && leaderless() {
        response.headers_mut().insert(header::WARNING, HeaderValue::from_static(WARNING));
    }
    response
}
