//! The restricted API that a node serves to managers through tunnels. It covers only task containers, network
//! verification and tracing, resource usage, the logs of the HTTPS proxy and of ended tasks, volume copies and the
//! removal of unused objects. No call can access or stop other containers on the node.

use crate::backend::{
    ApiBackend, NetworkDiagnostics, SwarmInitRequest, SwarmJoinRequest, SwarmLifecycle, SwarmStatus, SystemInfo,
};
use crate::drain_request_body::drain_body_on_drop;
use crate::error::ApiError;
use crate::http_settings::http1_connection_builder;
use crate::node_forwarding::forwardable_call::ForwardableApiCall;
use crate::node_forwarding::is_task_container;
use crate::request_log::log_request;
use crate::route::{
    access_log, build, container_files_and_stats, container_streams, containers, events, exec, images,
    local_volume_backups, networks, node_load, packet_trace, port_conflicts, port_forwarding, port_obstacles,
    ports_behind_link, proxy_problems, request_samples, resource_usage_and_change_feed, verify_kernel_network_state,
    volume_backup_and_move, volume_mirrors, volumes,
};
use crate::version::{VersionMiddleware, page_not_found_response};
use async_trait::async_trait;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_request};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use http::Method;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use skep_api_types::disk::DISK_PATH;
use skep_engine::Engine;
use skep_manager::ControlApi;
use skep_model::alerts::ROUTE_OUTAGES_PATH;
use skep_model::autoscaling::NODE_LOAD_PATH;
use skep_model::id::NodeId;
use skep_model::request_watch::REQUEST_SAMPLES_PATH;
use skep_model::{Error, Result};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// The part of the API that this node serves to managers. Cheap to clone.
#[derive(Clone)]
pub struct RestrictedNodeApi {
    app: Router,
}

impl RestrictedNodeApi {
    pub fn new(
        engine: Engine,
        network: Arc<dyn NetworkDiagnostics>,
        mirrors: Arc<dyn volume_mirrors::MirrorHost>,
    ) -> Self {
        let (_, system) = watch::channel(SystemInfo::default());
        let backend = ApiBackend { engine, swarm: Arc::new(DisabledSwarmLifecycle), network, system, limits: None };
        let inner = Router::new()
            .route(resource_usage_and_change_feed::LOAD_PATH, get(resource_usage_and_change_feed::local_resource_usage))
            .route(DISK_PATH, get(crate::route::disk_report::get_largest_users))
            .route(skep_forks::NODE_PATH, post(crate::route::forks::serve_job))
            .route(NODE_LOAD_PATH, get(node_load::report_load))
            .route(REQUEST_SAMPLES_PATH, get(request_samples::report_samples))
            .route(access_log::NODE_PATH, get(access_log::read_local_page))
            .route(proxy_problems::NODE_PATH, get(proxy_problems::list_local_problems))
            .route(port_conflicts::NODE_PATH, get(port_conflicts::list_local_taken_ports))
            .route(port_obstacles::NODE_PATH, get(port_obstacles::report_local_obstacles))
            .route(ROUTE_OUTAGES_PATH, get(proxy_problems::list_local_outages))
            .route(ports_behind_link::PATH, get(ports_behind_link::check_from_this_node))
            .route(packet_trace::PATH, get(packet_trace::trace_service_on_this_node))
            .route(verify_kernel_network_state::PATH, get(verify_kernel_network_state::verify_local_network_state))
            .route("/containers/{name}/json", get(containers::inspect))
            .route("/containers/{name}/logs", get(container_streams::stream_container_logs))
            .route("/containers/{name}/log-lines", get(crate::node_forwarding::remote_logs::serve_log_lines))
            .route("/containers/{name}/events", get(events::list_container_events))
            .route("/containers/{name}/top", get(containers::list_processes))
            .route("/containers/{name}/stats", get(container_files_and_stats::get_container_stats))
            .route("/containers/{name}/changes", get(container_files_and_stats::list_filesystem_changes))
            .route("/containers/{name}/export", get(container_files_and_stats::export_container))
            .route(
                "/containers/{name}/archive",
                get(container_files_and_stats::get_archive)
                    .head(container_files_and_stats::stat_path)
                    .put(container_files_and_stats::put_archive),
            )
            .route("/containers/{name}/exec", post(exec::create))
            .route("/containers/{name}/forward", post(port_forwarding::start_session))
            .route("/containers/{name}/attach", post(container_streams::attach_to_container))
            .route("/containers/{name}/resize", post(containers::resize_tty))
            .route("/exec/{id}/start", post(exec::start))
            .route("/exec/{id}/json", get(exec::inspect))
            .route("/exec/{id}/resize", post(exec::resize_tty))
            .route("/containers/prune", post(containers::prune))
            .route("/networks/prune", post(networks::prune))
            .route("/volumes/prune", post(volumes::prune))
            .route("/images/prune", post(images::prune))
            .route("/images/{*name}", delete(images::remove))
            .route("/volumes/{name}", delete(volumes::remove))
            .route("/build/prune", post(build::prune_build_cache))
            .route("/skep/volumes/{name}/stale", post(volumes::mark_volume_copy_stale))
            .merge(volume_backup_and_move::public_routes())
            .merge(volume_backup_and_move::routes_called_by_leader())
            .merge(local_volume_backups::routes())
            .merge(crate::node_forwarding::history::routes())
            .merge(volume_mirrors::routes(mirrors))
            .fallback(page_not_found_response)
            .method_not_allowed_fallback(page_not_found_response)
            .layer(DefaultBodyLimit::disable())
            .layer(from_fn_with_state(backend.clone(), restrict_to_allowed_requests))
            .with_state(backend);
        Self {
            app: Router::new()
                .fallback_service(VersionMiddleware::new(inner))
                .layer(map_request(drain_body_on_drop))
                .layer(from_fn(log_request)),
        }
    }

    /// Serves one connection until it closes.
    pub async fn serve_connection(&self, connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let service = TowerToHyperService::new(self.app.clone());
        let served =
            http1_connection_builder().serve_connection(TokioIo::new(connection), service).with_upgrades().await;
        if let Err(error) = served {
            tracing::debug!(%error, "a manager's request ended early");
        }
    }
}

/// Middleware that restricts what a manager can request from this node. Only requests about a swarm task's container,
/// and node maintenance requests such as pruning, are allowed.
async fn restrict_to_allowed_requests(State(backend): State<ApiBackend>, request: Request, next: Next) -> Response {
    let checked = check_request_allowed(&backend.engine, request.method(), request.uri().path());
    match checked {
        Ok(true) => next.run(request).await,
        Ok(false) => page_not_found_response().await,
        Err(error) => ApiError(error).into_response(),
    }
}

fn check_request_allowed(engine: &Engine, method: &Method, path: &str) -> Result<bool> {
    let is_prune = path.ends_with("/prune") && path.matches('/').count() == 2;
    let is_removal = method == Method::DELETE && ["/images/", "/volumes/"].iter().any(|kind| path.starts_with(kind));
    if is_prune
        || is_removal
        || [DISK_PATH, skep_forks::NODE_PATH].contains(&path)
        || path.starts_with(volume_backup_and_move::PREFIX)
        || path.starts_with(local_volume_backups::PREFIX)
        || path.starts_with(volume_mirrors::PREFIX)
        || path.starts_with(skep_model::history::PREFIX)
        || [port_conflicts::NODE_PATH, port_obstacles::NODE_PATH, ports_behind_link::PATH, ROUTE_OUTAGES_PATH]
            .contains(&path)
        || [access_log::NODE_PATH, proxy_problems::NODE_PATH, NODE_LOAD_PATH, REQUEST_SAMPLES_PATH].contains(&path)
        || [resource_usage_and_change_feed::LOAD_PATH, packet_trace::PATH, verify_kernel_network_state::PATH]
            .contains(&path)
    {
        return Ok(true);
    }
    let log_lines = path.strip_prefix("/containers/").and_then(|rest| rest.strip_suffix("/log-lines"));
    let container = match (log_lines, ForwardableApiCall::parse(method, path)) {
        (Some(name), _) | (None, Some(ForwardableApiCall::Container { name, .. })) => name.to_owned(),
        (None, Some(ForwardableApiCall::Exec { id, .. })) => engine.exec_inspect(id)?.container_id.to_string(),
        (None, None) => return Ok(false),
    };
    let info = engine.inspect_container(&container)?;
    if is_task_container(&info) { Ok(true) } else { Err(Error::not_found(format!("No such container: {container}"))) }
}

/// An implementation of [`SwarmLifecycle`] that fails every call, so that a request forwarded from a manager is never
/// forwarded again.
struct DisabledSwarmLifecycle;

fn swarm_unavailable_error<T>() -> Result<T> {
    Err(Error::unavailable("the swarm is not reached through a node's tunnel"))
}

#[async_trait]
impl SwarmLifecycle for DisabledSwarmLifecycle {
    async fn init(&self, _: SwarmInitRequest) -> Result<NodeId> {
        swarm_unavailable_error()
    }
    async fn join(&self, _: SwarmJoinRequest) -> Result<()> {
        swarm_unavailable_error()
    }
    async fn leave(&self, _: bool) -> Result<()> {
        swarm_unavailable_error()
    }
    fn manager_handle(&self) -> Result<ControlApi> {
        swarm_unavailable_error()
    }
    fn status(&self) -> SwarmStatus {
        SwarmStatus::default()
    }
}
