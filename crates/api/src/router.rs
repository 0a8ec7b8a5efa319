//! The API's route table.

use crate::backend::Backend;
use crate::reach::TaskForwarder;
use crate::request_log::log_request;
use crate::route::{
    build, buildkit, containers, disk, events, exec, files, images, live, networks, networks_trace, networks_verify,
    nodes_health, orchestrate, plugins, secrets, service_backups, service_logs, services, streams, swarm, swarm_backup,
    swarm_wide, system, volume_copies, volumes,
};
use crate::stale_warning::add_stale_warning;
use crate::upload::drain_body_on_drop;
use crate::version::{VersionMiddleware, page_not_found};
use axum::extract::DefaultBodyLimit;
use axum::middleware::{from_fn, from_fn_with_state, map_request};
use axum::routing::{any, delete, get, post};
use axum::{Extension, Router};
use skep_buildkit::BuildKit;

/// Builds the router for all endpoints, with or without the `/vX.Y` prefix.
pub fn router(backend: Backend) -> Router {
    let inner = Router::new()
        .merge(system_routes())
        .merge(container_routes())
        .merge(image_routes())
        .merge(volume_routes())
        .merge(volume_copies::paths())
        .merge(
            network_routes()
                .merge(swarm_routes())
                .merge(service_routes())
                .route_layer(from_fn_with_state(backend.clone(), add_stale_warning)),
        )
        .fallback(page_not_found)
        .method_not_allowed_fallback(page_not_found)
        // JSON bodies have a limit of their own; archives have none.
        .layer(DefaultBodyLimit::disable())
        .layer(Extension(BuildKit::new(backend.engine.clone())))
        .with_state(backend.clone());
    let reaching = Router::new().fallback_service(TaskForwarder::new(inner, backend));
    Router::new()
        .fallback_service(VersionMiddleware::new(reaching))
        .layer(map_request(drain_body_on_drop))
        .layer(from_fn(log_request))
}

fn system_routes() -> Router<Backend> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/auth", post(system::auth))
        .route("/events", get(events::events))
        .route("/skep/changes", get(live::changes))
        .route(live::LOAD_PATH, get(live::load))
        .route("/system/df", get(disk::usage))
        .route("/plugins", get(plugins::list))
        .route("/plugins/{*rest}", get(plugins::get).post(plugins::post).delete(plugins::remove))
        .route("/session", post(buildkit::session))
        .route("/grpc", post(buildkit::grpc))
}

fn container_routes() -> Router<Backend> {
    Router::new()
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(containers::create))
        .route("/containers/prune", post(containers::prune))
        .route("/containers/{name}", delete(containers::remove))
        .route("/containers/{name}/{alias}", delete(containers::unlink))
        .route("/containers/{name}/json", get(containers::inspect))
        .route("/containers/{name}/start", post(containers::start))
        .route("/containers/{name}/stop", post(containers::stop))
        .route("/containers/{name}/restart", post(containers::restart))
        .route("/containers/{name}/kill", post(containers::kill))
        .route("/containers/{name}/pause", post(containers::pause))
        .route("/containers/{name}/unpause", post(containers::unpause))
        .route("/containers/{name}/rename", post(containers::rename))
        .route("/containers/{name}/resize", post(containers::resize))
        .route("/containers/{name}/update", post(containers::update))
        .route("/containers/{name}/top", get(containers::top))
        .route("/containers/{name}/logs", get(streams::logs))
        .route("/containers/{name}/attach", post(streams::attach))
        .route("/containers/{name}/wait", post(streams::wait))
        .route("/containers/{name}/archive", get(files::get).head(files::stat).put(files::put))
        .route("/containers/{name}/events", get(events::container_events))
        .route("/containers/{name}/changes", get(files::changes))
        .route("/containers/{name}/export", get(files::export))
        .route("/containers/{name}/stats", get(files::stats))
        .route("/containers/{name}/exec", post(exec::create))
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/exec/{id}/resize", post(exec::resize))
        .merge(unsupported_container_routes())
}

/// Routes for known endpoints that the engine does not implement, so that they return 501 instead of 404.
fn unsupported_container_routes() -> Router<Backend> {
    Router::new()
        .route("/containers/{name}/attach/ws", get(containers::unsupported))
        .route("/containers/{name}/checkpoints", get(containers::unsupported).post(containers::unsupported))
}

fn image_routes() -> Router<Backend> {
    Router::new()
        .route("/images/json", get(images::list))
        .route("/images/create", post(images::create))
        .route("/images/get", get(images::save_many))
        .route("/images/load", post(images::load))
        .route("/images/prune", post(images::prune))
        .route("/images/search", get(images::search))
        .route("/images/{*name}", get(images::get).post(images::post).delete(images::remove))
        .route("/distribution/{*name}", get(images::inspect_distribution))
        .route("/commit", post(images::commit))
        .route("/build", post(build::build))
        .route("/build/prune", post(build::prune))
        .route("/build/cancel", post(build::cancel))
        .route("/build/check", post(build::check))
}

fn network_routes() -> Router<Backend> {
    Router::new()
        .route(networks_trace::PATH, get(networks_trace::trace))
        .route(networks_verify::PATH, get(networks_verify::verify))
        .route("/networks", get(networks::list))
        .route("/networks/", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{name}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{name}/connect", post(networks::connect))
        .route("/networks/{name}/disconnect", post(networks::disconnect))
}

fn volume_routes() -> Router<Backend> {
    Router::new()
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{name}", get(volumes::inspect).delete(volumes::remove).put(volumes::update))
}

fn swarm_routes() -> Router<Backend> {
    Router::new()
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/address", post(swarm::change_addresses))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/backup", post(swarm_backup::backup))
        .route("/swarm/restore", post(swarm_backup::restore))
        .route("/swarm/unlock", post(swarm::unlock))
        .route("/swarm/unlockkey", get(swarm::unlock_key))
        .route(nodes_health::PATH, get(nodes_health::health))
        .route("/skep/nodes/{name}/{*rest}", any(swarm_wide::forward_to_node))
        .route("/skep/images", get(swarm_wide::images))
        .route("/skep/images/pin", get(swarm_wide::pin))
        .merge(crate::route::volume_records::paths())
        .route("/nodes", get(swarm::list_nodes))
        .route("/nodes/{name}", get(swarm::inspect_node).delete(swarm::remove_node))
        .route("/nodes/{name}/update", post(swarm::update_node))
        .merge(secrets::paths())
}

fn service_routes() -> Router<Backend> {
    Router::new()
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{name}", get(services::inspect).delete(services::remove))
        .route("/services/{name}/update", post(services::update))
        .route("/services/{name}/backup", post(service_backups::run))
        .route("/services/{name}/logs", get(service_logs::of_service))
        .route("/services/{name}/rebalance", post(orchestrate::rebalance))
        .route("/services/{name}/run", post(swarm_wide::run_job))
        .route("/services/{name}/why", get(orchestrate::explain_service))
        .route("/tasks", get(services::list_tasks))
        .route("/tasks/{name}", get(services::inspect_task))
        .route("/tasks/{name}/logs", get(service_logs::task_logs))
        .route("/tasks/{name}/why", get(orchestrate::explain_task))
}
