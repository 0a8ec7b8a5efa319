//! The API's route table.

use crate::backend::ApiBackend;
use crate::node_forwarding::TaskRequestForwarder;
use crate::read_freshness::sync_with_leader_before_read;
use crate::route::{
    access_log, build, buildkit, container_files_and_stats, container_streams, containers, disk_usage, events, exec,
    images, networks, node_clocks_and_certificates, packet_trace, plugins, ports_behind_link,
    rebalance_and_diagnose_tasks, resource_usage_and_change_feed, secrets, service_backups, service_logs, services,
    swarm, swarm_backup, swarm_images_and_node_requests, system, verify_kernel_network_state, volume_backup_and_move,
    volumes,
};
use crate::version::page_not_found_response;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use axum::routing::{any, delete, get, post};
use axum::{Extension, Router};
use skep_buildkit::BuildKitServer;

/// Builds the router for all endpoints, without the `/vX.Y` prefix.
pub(crate) fn api_router(backend: ApiBackend) -> Router {
    let [of_engine, of_swarm] = all_routes();
    let inner = of_engine
        .merge(of_swarm.route_layer(from_fn_with_state(backend.clone(), sync_with_leader_before_read)))
        .fallback(page_not_found_response)
        .method_not_allowed_fallback(page_not_found_response)
        // JSON bodies have a limit of their own; archives have none.
        .layer(DefaultBodyLimit::disable())
        .layer(Extension(BuildKitServer::new(backend.engine.clone())))
        .with_state(backend.clone());
    Router::new().fallback_service(TaskRequestForwarder::new(inner, backend))
}

/// Returns the routes that need only the engine, and those that read the swarm's state.
pub(crate) fn all_routes() -> [Router<ApiBackend>; 2] {
    let of_engine = system_routes().merge(container_routes()).merge(image_routes()).merge(volume_routes());
    [
        of_engine.merge(volume_backup_and_move::public_routes()),
        network_routes().merge(swarm_routes()).merge(service_routes()),
    ]
}

fn system_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::get_version))
        .route("/info", get(system::get_system_info))
        .route("/auth", post(system::registry_login))
        .route("/events", get(events::stream_events))
        .route("/skep/changes", get(resource_usage_and_change_feed::stream_change_notifications))
        .route(resource_usage_and_change_feed::LOAD_PATH, get(resource_usage_and_change_feed::get_resource_usage))
        .route("/skep/disk", get(crate::route::disk_report::get_disk_report))
        .route("/system/df", get(disk_usage::get_disk_usage))
        .route("/plugins", get(plugins::list))
        .route(
            "/plugins/{*rest}",
            get(plugins::dispatch_get_request).post(plugins::dispatch_post_request).delete(plugins::remove),
        )
        .route("/session", post(buildkit::serve_session))
        .route("/grpc", post(buildkit::serve_grpc))
}

fn container_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(containers::create))
        .route("/containers/prune", post(containers::prune))
        .route("/containers/{name}", delete(containers::remove))
        .route("/containers/{name}/{alias}", delete(containers::remove_legacy_link))
        .route("/containers/{name}/{alias}/json", get(containers::inspect_linked))
        .route("/containers/{name}/json", get(containers::inspect))
        .route("/containers/{name}/start", post(containers::start))
        .route("/containers/{name}/stop", post(containers::stop))
        .route("/containers/{name}/restart", post(containers::restart))
        .route("/containers/{name}/kill", post(containers::kill))
        .route("/containers/{name}/pause", post(containers::pause))
        .route("/containers/{name}/unpause", post(containers::unpause))
        .route("/containers/{name}/rename", post(containers::rename))
        .route("/containers/{name}/resize", post(containers::resize_tty))
        .route("/containers/{name}/update", post(containers::update))
        .route("/containers/{name}/top", get(containers::list_processes))
        .route("/containers/{name}/logs", get(container_streams::stream_container_logs))
        .route("/containers/{name}/attach", post(container_streams::attach_to_container))
        .route("/containers/{name}/wait", post(container_streams::wait_for_container))
        .route(
            "/containers/{name}/archive",
            get(container_files_and_stats::get_archive)
                .head(container_files_and_stats::stat_path)
                .put(container_files_and_stats::put_archive),
        )
        .route("/containers/{name}/events", get(events::list_container_events))
        .route("/containers/{name}/changes", get(container_files_and_stats::list_filesystem_changes))
        .route("/containers/{name}/export", get(container_files_and_stats::export_container))
        .route("/containers/{name}/stats", get(container_files_and_stats::get_container_stats))
        .route("/containers/{name}/exec", post(exec::create))
        .route("/containers/{name}/forward", post(crate::route::port_forwarding::start_session))
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/exec/{id}/resize", post(exec::resize_tty))
        .merge(unsupported_container_routes())
}

/// Routes for known endpoints that the engine does not implement, so that they return 501 instead of 404.
fn unsupported_container_routes() -> Router<ApiBackend> {
    Router::new().route("/containers/{name}/attach/ws", get(containers::respond_not_implemented)).route(
        "/containers/{name}/checkpoints",
        get(containers::respond_not_implemented).post(containers::respond_not_implemented),
    )
}

fn image_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/images/json", get(images::list))
        .route("/images/create", post(images::pull_or_import))
        .route("/images/get", get(images::save_multiple_images))
        .route("/images/load", post(images::load))
        .route("/images/prune", post(images::prune))
        .route("/images/search", get(images::search))
        .route(
            "/images/{*name}",
            get(images::dispatch_get_request).post(images::dispatch_post_request).delete(images::remove),
        )
        .route("/distribution/{*name}", get(images::inspect_distribution))
        .route("/commit", post(images::commit_container))
        .route("/build", post(build::build_image))
        .route("/build/prune", post(build::prune_build_cache))
        .route("/build/cancel", post(build::cancel_build))
        .route("/skep/build/chunks", get(build::list_context_chunks))
        .route("/build/check", post(build::check_dockerfile))
}

fn network_routes() -> Router<ApiBackend> {
    Router::new()
        .route(packet_trace::PATH, get(packet_trace::trace_service))
        .route(ports_behind_link::PATH, get(ports_behind_link::list))
        .route(verify_kernel_network_state::PATH, get(verify_kernel_network_state::verify_network_state))
        .route(skep_api_types::ports::OBSTACLES_PATH, get(crate::route::port_obstacles::list_obstacles))
        .route(skep_api_types::ports::CONFLICTS_PATH, get(crate::route::port_conflicts::list_conflicts))
        .route("/networks", get(networks::list))
        .route("/networks/", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{name}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{name}/connect", post(networks::connect))
        .route("/networks/{name}/disconnect", post(networks::disconnect))
}

fn volume_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{name}", get(volumes::inspect).delete(volumes::remove).put(volumes::reject_volume_update))
}

fn swarm_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/address", post(swarm::change_addresses))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/backup", post(swarm_backup::backup))
        .route("/swarm/repository/backup", post(swarm_backup::back_up_to_repository))
        .route("/swarm/repository/fetch", post(swarm_backup::fetch_from_repository))
        .route("/swarm/restore", post(swarm_backup::restore))
        .route("/swarm/unlock", post(swarm::unlock))
        .route("/swarm/unlockkey", get(swarm::get_unlock_key))
        .route(node_clocks_and_certificates::PATH, get(node_clocks_and_certificates::get_nodes_health))
        .route("/skep/nodes/{name}/{*rest}", any(swarm_images_and_node_requests::forward_to_node))
        .route("/skep/images", get(swarm_images_and_node_requests::list_images_on_all_nodes))
        .route("/skep/images/pin", get(swarm_images_and_node_requests::preview_service_image_id))
        .route("/skep/images/download", post(swarm_images_and_node_requests::download_service_images))
        .route("/skep/images/volumes", get(crate::route::data_loss_warnings::list_image_volumes))
        .merge(crate::route::swarm_volumes::routes())
        .merge(crate::route::standbys::routes())
        .route("/nodes", get(swarm::list_nodes))
        .route("/nodes/{name}", get(swarm::inspect_node).delete(swarm::remove_node))
        .route("/nodes/{name}/update", post(swarm::update_node))
        .merge(crate::route::forks::routes())
        .merge(crate::route::operations::routes())
        .merge(crate::route::alerts::routes())
        .merge(crate::route::identities::routes())
        .merge(crate::route::certificates::routes())
        .merge(secrets::routes())
        .merge(crate::route::stack_releases::routes())
        .merge(crate::route::stack_variables::routes())
}

fn service_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{name}", get(services::inspect).delete(services::remove))
        .route("/services/{name}/update", post(services::update))
        .route("/services/{name}/backup", post(service_backups::run_backup_now))
        .route("/skep/repository/backups", post(service_backups::list_backups))
        .route("/skep/repository/download", post(service_backups::download_backup))
        .route("/skep/repository/restore", post(service_backups::restore_backup))
        .route("/services/{name}/logs", get(service_logs::service_logs))
        .route("/services/{name}/usage", get(crate::route::usage_history::of_service))
        .route("/nodes/{name}/usage", get(crate::route::usage_history::of_node))
        .route("/services/{name}/access-log", get(access_log::stream_access_log))
        .route("/services/{name}/rebalance", post(rebalance_and_diagnose_tasks::rebalance_service))
        .route("/services/{name}/run", post(swarm_images_and_node_requests::run_job_service_now))
        .route("/services/{name}/why", get(rebalance_and_diagnose_tasks::explain_why_service_not_running))
        .route("/skep/requests", get(crate::route::usage_history::requests_of_stacks))
        .route("/skep/stacks/{name}/usage", get(crate::route::usage_history::of_stack))
        .route("/skep/stacks/{name}/events", get(crate::route::stack_events::list))
        .route("/skep/stacks/{name}/logs", get(service_logs::stack_logs))
        .route("/tasks", get(services::list_tasks))
        .route("/tasks/{name}", get(services::inspect_task))
        .route("/tasks/{name}/logs", get(service_logs::task_logs))
        .route("/tasks/{name}/why", get(rebalance_and_diagnose_tasks::explain_why_task_not_running))
}
