//! The restricted API that a node serves to managers through tunnels. It covers only task containers, network
//! verification and tracing, resource usage, volume copies and the removal of unused objects. No call can access or
//! stop other containers on the node.

use crate::backend::{Backend, InitRequest, JoinRequest, NodeNetwork, Swarm, SwarmStatus, SystemInfo};
use crate::connection::connection_builder;
use crate::error::ApiError;
use crate::reach::call::ForwardableCall;
use crate::reach::is_task;
use crate::request_log::log_request;
use crate::route::{
    build, containers, events, exec, files, images, live, networks, networks_trace, networks_verify, node_backups,
    streams, volume_copies, volumes,
};
use crate::upload::drain_body_on_drop;
use crate::version::{VersionMiddleware, page_not_found};
use async_trait::async_trait;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_request};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use http::Method;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use skep_engine::Engine;
use skep_manager::Control;
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// The part of the API that this node serves to managers. Cheap to clone.
#[derive(Clone)]
pub struct TaskService {
    app: Router,
}

impl TaskService {
    pub fn new(engine: Engine, network: Arc<dyn NodeNetwork>) -> Self {
        let (_, system) = watch::channel(SystemInfo::default());
        let backend = Backend { engine, swarm: Arc::new(NoSwarm), network, system };
        let inner = Router::new()
            .route(live::LOAD_PATH, get(live::local_resource_usage))
            .route(networks_trace::PATH, get(networks_trace::trace_local))
            .route(networks_verify::PATH, get(networks_verify::verify_local))
            .route("/containers/{name}/json", get(containers::inspect))
            .route("/containers/{name}/logs", get(streams::logs))
            .route("/containers/{name}/log-lines", get(crate::reach::lines::serve))
            .route("/containers/{name}/events", get(events::container_events))
            .route("/containers/{name}/top", get(containers::top))
            .route("/containers/{name}/stats", get(files::stats))
            .route("/containers/{name}/changes", get(files::changes))
            .route("/containers/{name}/export", get(files::export))
            .route("/containers/{name}/archive", get(files::get).head(files::stat).put(files::put))
            .route("/containers/{name}/exec", post(exec::create))
            .route("/containers/{name}/attach", post(streams::attach))
            .route("/containers/{name}/resize", post(containers::resize))
            .route("/exec/{id}/start", post(exec::start))
            .route("/exec/{id}/json", get(exec::inspect))
            .route("/exec/{id}/resize", post(exec::resize))
            .route("/containers/prune", post(containers::prune))
            .route("/networks/prune", post(networks::prune))
            .route("/volumes/prune", post(volumes::prune))
            .route("/images/prune", post(images::prune))
            .route("/images/{*name}", delete(images::remove))
            .route("/volumes/{name}", delete(volumes::remove))
            .route("/build/prune", post(build::prune))
            .route("/skep/volumes/{name}/stale", post(volumes::mark_stale))
            .merge(volume_copies::paths())
            .merge(volume_copies::leader_routes())
            .merge(node_backups::paths())
            .fallback(page_not_found)
            .method_not_allowed_fallback(page_not_found)
            .layer(DefaultBodyLimit::disable())
            .layer(from_fn_with_state(backend.clone(), restrict_to_tasks))
            .with_state(backend);
        Self {
            app: Router::new()
                .fallback_service(VersionMiddleware::new(inner))
                .layer(map_request(drain_body_on_drop))
                .layer(from_fn(log_request)),
        }
    }

    /// Serves one connection until it closes.
    pub async fn serve(&self, connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let service = TowerToHyperService::new(self.app.clone());
        let served = connection_builder().serve_connection(TokioIo::new(connection), service).with_upgrades().await;
        if let Err(error) = served {
            tracing::debug!(%error, "a manager's request ended early");
        }
    }
}

/// Middleware that rejects a manager's request unless it concerns a swarm task's container, or node maintenance such as
/// pruning.
async fn restrict_to_tasks(State(backend): State<Backend>, request: Request, next: Next) -> Response {
    let checked = check_request_allowed(&backend.engine, request.method(), request.uri().path());
    match checked {
        Ok(true) => next.run(request).await,
        Ok(false) => page_not_found().await,
        Err(error) => ApiError(error).into_response(),
    }
}

fn check_request_allowed(engine: &Engine, method: &Method, path: &str) -> Result<bool> {
    let is_prune = path.ends_with("/prune") && path.matches('/').count() == 2;
    let is_removal = method == Method::DELETE && ["/images/", "/volumes/"].iter().any(|kind| path.starts_with(kind));
    if is_prune
        || is_removal
        || path.starts_with(volume_copies::PREFIX)
        || path.starts_with(node_backups::PREFIX)
        || [live::LOAD_PATH, networks_trace::PATH, networks_verify::PATH].contains(&path)
    {
        return Ok(true);
    }
    let log_lines = path.strip_prefix("/containers/").and_then(|rest| rest.strip_suffix("/log-lines"));
    let container = match (log_lines, ForwardableCall::parse(method, path)) {
        (Some(name), _) | (None, Some(ForwardableCall::Container { name, .. })) => name.to_owned(),
        (None, Some(ForwardableCall::Exec { id, .. })) => engine.exec_inspect(id)?.container_id.to_string(),
        (None, None) => return Ok(false),
    };
    let info = engine.inspect(&container)?;
    if is_task(&info) { Ok(true) } else { Err(Error::not_found(format!("No such container: {container}"))) }
}

/// An implementation of [`Swarm`] that fails every call, so that a request forwarded from a manager is never forwarded
/// again.
struct NoSwarm;

fn swarm_unavailable<T>() -> Result<T> {
    Err(Error::unavailable("the swarm is not reached through a node's tunnel"))
}

#[async_trait]
impl Swarm for NoSwarm {
    async fn init(&self, _: InitRequest) -> Result<NodeId> {
        swarm_unavailable()
    }
    async fn join(&self, _: JoinRequest) -> Result<()> {
        swarm_unavailable()
    }
    async fn leave(&self, _: bool) -> Result<()> {
        swarm_unavailable()
    }
    fn control(&self) -> Result<Control> {
        swarm_unavailable()
    }
    fn status(&self) -> SwarmStatus {
        SwarmStatus::default()
    }
}
