//! Limits what identities may do, and keeps the audit log.
//!
//! Every request passes the [`AccessGate`]. That of a limited identity needs an entry in [`route_table`], and is then
//! served by handlers whose view of the swarm is limited to the identity's stacks.

mod audit;
mod audit_details;
mod bind_mount_ties;
pub(crate) mod connection;
pub(crate) mod http_connection;
pub(crate) mod limited_swarm;
pub(crate) mod listener;
mod request_checks;
mod response_filters;
mod route_table;
mod stack_changes;

use crate::backend::ApiBackend;
use crate::error::{ApiError, HandlerResult, no_content_response};
use crate::extractors::QueryParams;
use crate::router::api_router;
use audit::PendingAuditEntry;
use axum::Router;
use axum::extract::{Request, State};
use axum::response::IntoResponse;
use connection::{Caller, Connection};
use http::Method;
use limited_swarm::limit_backend;
use route_table::MatchedRoute;
use skep_api_types::access::{ASSUME_PATH, IDENTITIES_PATH};
use skep_manager::ReadFreshness;
use skep_model::access::{AccessRole, Grant};
use skep_model::{Error, ErrorKind, Result};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tower::ServiceExt;

/// Maximum number of identities whose routers are kept.
const ROUTERS_MAX: usize = 256;

pub(crate) struct AccessGate {
    backend: ApiBackend,
    unlimited: Router,
    /// By the identity's serial. Each router also remembers the execs that its identity has created on other nodes.
    limited: Mutex<HashMap<String, Router>>,
}

impl AccessGate {
    pub(crate) fn into_router(backend: ApiBackend) -> Router {
        let gate = Self { unlimited: api_router(backend.clone()), backend, limited: Mutex::default() };
        Router::new().fallback(handle_request).with_state(Arc::new(gate))
    }

    /// Returns the caller's identity, or `None` for root. A manager that may have missed a revocation accepts none.
    async fn authenticate(&self, caller: &Caller) -> Result<Option<Arc<Grant>>> {
        if caller.is_root() {
            return Ok(None);
        }
        let control = self.backend.swarm.manager_handle()?;
        match control.catch_up_for_read().await {
            ReadFreshness::Current | ReadFreshness::Unconfirmed => caller.find_grant(&control).map(Some),
            ReadFreshness::NoLeader | ReadFreshness::Lagging => Err(Error::unavailable(
                "this manager is not in contact with a leader, and cannot check access: try again, or use another manager",
            )),
        }
    }

    async fn serve(
        &self,
        grant: Option<Arc<Grant>>,
        route: Option<&MatchedRoute>,
        mut request: Request,
    ) -> HandlerResult {
        let Some(grant) = grant.filter(|grant| grant.role != AccessRole::Admin) else {
            let Ok(response) = self.unlimited.clone().oneshot(request).await;
            return Ok(response);
        };
        let allowed = route.and_then(|route| Some((route, route.check_for(&grant, request.method())?)));
        let (route, check) = allowed.ok_or_else(|| refusal(&grant, &request))?;
        let backend = limit_backend(&self.backend, &grant);
        if check == route_table::Check::ServiceSpec && !route.name().is_empty() {
            let control = backend.swarm.manager_handle()?;
            let skipped = bind_mount_ties::skip_update_without_tie(&control, &grant, route.name(), &mut request);
            if let Some(response) = Box::pin(skipped).await? {
                return Ok(response);
            }
        }
        let request = Box::pin(request_checks::check_request(&backend, &grant, route, check, request)).await?;
        let Ok(response) = self.router_for(&backend, &grant).oneshot(request).await;
        Ok(response_filters::filter_response(&backend, &grant, route, response).await?)
    }

    fn router_for(&self, backend: &ApiBackend, grant: &Grant) -> Router {
        let mut routers = self.limited.lock().unwrap_or_else(PoisonError::into_inner);
        if routers.len() >= ROUTERS_MAX && !routers.contains_key(&grant.serial) {
            routers.clear();
        }
        routers.entry(grant.serial.clone()).or_insert_with(|| api_router(backend.clone())).clone()
    }
}

async fn handle_request(State(gate): State<Arc<AccessGate>>, request: Request) -> HandlerResult {
    // Only a caller in this process has no connection.
    let connection = request.extensions().get::<Arc<Connection>>().cloned();
    let connection = connection.unwrap_or_else(|| Connection::of_root(String::new()));
    if request.uri().path() == ASSUME_PATH && request.method() == Method::POST {
        let query = QueryParams::of_request(&request);
        let caller = Caller::assumed(query.get("as"), query.get_nonempty("from").unwrap_or(&connection.caller().from));
        connection.assume(caller, &gate.backend)?;
        return no_content_response();
    }
    let caller = connection.caller();
    // The request that creates the first identity is the log's first entry.
    let may_begin_log = request.uri().path() == IDENTITIES_PATH;
    let is_for_timeline = !request.method().is_safe() && stack_changes::may_change_stack(request.uri().path());
    let control = gate.backend.swarm.manager_handle().ok();
    let audited = control.filter(|control| may_begin_log || is_for_timeline || control.is_audit_log_kept());
    let route = (audited.is_some() || !caller.is_root()).then(|| MatchedRoute::find(request.uri().path())).flatten();
    let grant = match gate.authenticate(caller).await {
        // After a failed ping, Docker 29 negotiates no API version, and reports that instead of the refusal.
        Err(_) if request.uri().path() == "/_ping" => return Ok("OK".into_response()),
        Err(error) if error.kind == ErrorKind::Unauthenticated => {
            let entry = audited.and_then(|control| {
                PendingAuditEntry::of_revoked(&gate.backend, control, caller, route.as_ref(), &request)
            });
            if let Some(entry) = entry {
                entry.finish(http::StatusCode::UNAUTHORIZED).await;
            }
            return Err(error.into());
        }
        grant => grant?,
    };
    let (mut request, entry) = match audited.zip(route.as_ref()) {
        Some((control, route)) => {
            Box::pin(PendingAuditEntry::begin(&gate.backend, control, caller, grant.as_deref(), route, request)).await?
        }
        None => (request, None),
    };
    if request.method() == Method::POST {
        request.extensions_mut().insert(caller.as_submitter(grant.as_deref()));
    }
    let response = gate.serve(grant, route.as_ref(), request).await.into_response();
    if let Some(entry) = entry {
        entry.finish(response.status()).await;
    }
    Ok(response)
}

fn refusal(grant: &Grant, request: &Request) -> ApiError {
    let stacks = if grant.stacks.is_empty() { "" } else { " for its stacks" };
    let method = request.method();
    let path = request.uri().path();
    let role = grant.role.as_str();
    // `inspect` tries each kind of object, and goes on only after a 404.
    let is_inspect = method == Method::GET
        && path.ends_with("/json")
        && (path.starts_with("/plugins/") || path.starts_with("/images/"));
    let error = if is_inspect { Error::not_found } else { Error::forbidden };
    error(format!("{} has the role {role}{stacks}, which may not {method} {path}: ask an administrator", grant.id))
        .into()
}
