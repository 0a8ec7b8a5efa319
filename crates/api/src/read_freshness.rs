//! Makes reads of the swarm's state current, and adds a `Warning` header to those that may be stale.

use crate::backend::ApiBackend;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderValue, Method, header};
use skep_manager::ReadFreshness;
use skep_model::network::NetworkScope;

/// The `Warning` header of a response that could be stale because the swarm has no leader. The format is code, agent
/// and text (RFC 7234, section 5.5).
const NO_LEADER_WARNING: &str = "110 - \"the swarm does not have a leader: this may be stale\"";
const LAGGING_WARNING: &str = "110 - \"this manager has not caught up with the leader: this may be stale\"";

/// Middleware that waits for this manager's store to catch up with the Raft leader before serving a read request. If
/// the store cannot catch up, the request is served from it anyway, and the response is marked as possibly stale.
pub(crate) async fn sync_with_leader_before_read(
    State(backend): State<ApiBackend>,
    request: Request,
    next: Next,
) -> Response {
    backend.swarm.wait_until_resumed().await;
    let control = match backend.swarm.manager_handle() {
        Ok(control) if reads_swarm_state(&backend, &request) => control,
        Ok(_) | Err(_) => return next.run(request).await,
    };
    let warning = match control.catch_up_for_read().await {
        ReadFreshness::Current | ReadFreshness::Unconfirmed => return next.run(request).await,
        ReadFreshness::NoLeader => NO_LEADER_WARNING,
        ReadFreshness::Lagging => LAGGING_WARNING,
    };
    let mut response = next.run(request).await;
    if response.status().is_success() || response.status() == http::StatusCode::NOT_FOUND {
        response.headers_mut().insert(header::WARNING, HeaderValue::from_static(warning));
    }
    response
}

fn reads_swarm_state(backend: &ApiBackend, request: &Request) -> bool {
    let uri = request.uri();
    if request.method() != Method::GET {
        return uri.path() == "/swarm/backup";
    }
    // A local network takes precedence over a swarm network of the same name, unless the request names the scope.
    let is_local = |name: &str| {
        !name.is_empty()
            && backend.engine.network_inspect(name).is_ok_and(|network| network.scope == NetworkScope::Local)
    };
    uri.query().is_some_and(|query| query.contains("scope=swarm"))
        || !uri.path().strip_prefix("/networks/").is_some_and(is_local)
}
