//! skep's additions to `/volumes` for backing up a volume, restoring it, and transferring its data when it moves to
//! another node. They are served by the node that holds the volume.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{NameParam, QueryParams};
use crate::node_forwarding::is_task_container;
use crate::upload_reader::body_reader;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use http::{StatusCode, header};
use serde_json::json;
use skep_api_types::service::DownloadProgress;
use skep_backup::repository::download_source;
use skep_engine::container::RemoveOptions;
use skep_engine::volume::VolumeTransferOptions;
use skep_engine::{BackupRequest, DownloadState, Engine, VolumeImport};
use skep_fs::dedicated_thread;
use skep_model::{Error, Timestamp};
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

pub(crate) const PREFIX: &str = "/skep/volumes/";
const CHUNK_BYTES: usize = 64 << 10;
/// Response header that names the volume holding the data replaced by a restore.
const REPLACED_HEADER: &str = "skep-replaced-volume";

/// Returns the volume backup and restore routes, which ordinary API clients call.
pub(crate) fn public_routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/volumes/{name}/backup", get(back_up_volume).put(restore_volume))
        .route("/skep/volumes/{name}/download", get(inspect_download).post(switch_to_download).delete(discard_download))
        .route("/skep/volumes/{name}/import", get(measure_import).post(import_volume))
}

/// Returns the routes that only the leader calls.
pub(crate) fn routes_called_by_leader() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/volumes/{name}/size", get(volume_size))
        .route("/skep/volumes/{name}/space", get(get_available_space))
        .route("/skep/volumes/{name}/pass", get(send_volume).put(receive_volume).delete(abort_move))
        .route("/skep/volumes/{name}/moved", post(remove_moved_volume))
}

fn streaming_response(content: Box<dyn AsyncRead + Send + Unpin>) -> HandlerResult {
    let body = Body::from_stream(ReaderStream::with_capacity(content, CHUNK_BYTES));
    Ok(([(header::CONTENT_TYPE, "application/zstd")], body).into_response())
}

async fn back_up_volume(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let request = BackupRequest {
        command: query.get("command").to_owned(),
        refuses_long_pause: query.get("pause") == "short",
        // Nothing keeps a client on this host from filling the volume's disk.
        needs_room_for_output: !query.get_bool("remote"),
        ..BackupRequest::default()
    };
    streaming_response(backend.engine.volume_backup(&name, request).await?)
}

async fn restore_volume(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    body: Body,
) -> HandlerResult {
    match backend.engine.volume_restore(&name, query.get_bool("force"), body_reader(body)).await? {
        Some(kept) => Ok((StatusCode::NO_CONTENT, [(REPLACED_HEADER, kept)]).into_response()),
        None => no_content_response(),
    }
}

async fn inspect_download(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    let missing = || Error::not_found(format!("volume {name} has no download"));
    let DownloadState { files, bytes, total_files, total_bytes, .. } =
        backend.engine.volume_download_state(&name).ok_or_else(missing)?;
    let containers = backend.engine.running_users_of_volume(&name);
    ok_json(&DownloadProgress { files, bytes, total_files, total_bytes, containers })
}

/// Replaces a volume's content with the download of the `backup` with this full ID.
async fn switch_to_download(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let source = download_source(query.get("backup"), &name);
    let switch = move || backend.engine.switch_volume_to_download(&name, &source, true);
    ok_json(&json!({"ReplacedVolume": dedicated_thread::spawn_and_wait("volume", switch).await?.unwrap_or_default()}))
}

async fn discard_download(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    dedicated_thread::spawn_and_wait("volume", move || backend.engine.discard_volume_download(&name)).await?;
    no_content_response()
}

/// Says roughly how much this node has at the path `source`, and when that was last written.
async fn measure_import(query: QueryParams) -> HandlerResult {
    let source = std::path::PathBuf::from(query.get("source"));
    let measured = tokio::task::spawn_blocking(move || skep_os::survey_files(&source)).await;
    let survey = measured.map_err(|error| skep_model::Error::internal(error.to_string()))?;
    ok_json(&json!({"Bytes": survey.bytes, "Modified": survey.modified_s, "IsWhole": survey.is_whole}))
}

/// Copies the path `source` of this node into a volume. With `prepare`, it only gets ready for that.
async fn import_volume(
    State(backend): State<ApiBackend>,
    NameParam(volume): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let import = VolumeImport { volume, source: query.get("source").into(), is_subpath: query.get_bool("subpath") };
    if query.get_bool("prepare") {
        backend.engine.prepare_volume_import(import).await?;
        return no_content_response();
    }
    ok_json(&json!({"ReplacedVolume": backend.engine.import_volume(import).await?}))
}

async fn volume_size(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    ok_json(&json!({"Bytes": backend.engine.volume_size_on_disk(&name).await?}))
}

/// Reports the disk space available for moving a volume to this node. The query parameter `with` names further volumes
/// that move together with it.
async fn get_available_space(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let mut names = query.get_all("with");
    names.push(name);
    let space = backend.engine.disk_space_for_volume_move(names, query.get_nonempty("move")).await?;
    ok_json(&json!({"FreeBytes": space.free_bytes, "ReserveBytes": space.reserve_bytes}))
}

fn parse_volume_move_params(query: &QueryParams) -> VolumeTransferOptions {
    VolumeTransferOptions {
        move_id: query.get("move").to_owned(),
        is_last: query.get_bool("last"),
        has_no_sparse_limit: query.get_bool("sparse"),
    }
}

async fn send_volume(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    require_no_standalone_user(&backend.engine, &name)?;
    // A leader older than 0.4 does not say which copy it expects.
    let created = query.get("created").parse().ok().map(Timestamp);
    streaming_response(backend.engine.send_moving_volume_data(&name, parse_volume_move_params(&query), created).await?)
}

/// Refuses to move a volume away from a container that is not a task.
pub(crate) fn require_no_standalone_user(engine: &Engine, volume: &str) -> Result<(), Error> {
    let containers = engine.list_containers();
    let mut standalone = containers.iter().filter(|info| !is_task_container(info));
    let Some(user) = standalone.find(|info| info.mounts.iter().any(|mount| mount.name == volume)) else {
        return Ok(());
    };
    let user = user.name.trim_start_matches('/');
    Err(Error::conflict(format!("volume {volume} is in use by container {user}, which would not move with it")))
}

async fn receive_volume(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    body: Body,
) -> HandlerResult {
    backend.engine.receive_moving_volume_data(&name, parse_volume_move_params(&query), body_reader(body)).await?;
    no_content_response()
}

async fn abort_move(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    backend.engine.abort_volume_move(&name, query.get("move")).await?;
    no_content_response()
}

/// Removes this node's copy of a volume after the volume was moved to another node. Stopped task containers that still
/// mount it are removed too.
async fn remove_moved_volume(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    for info in backend.engine.list_containers() {
        if is_task_container(&info)
            && !info.state.status.is_running()
            && info.mounts.iter().any(|mount| mount.name == name)
        {
            backend.engine.remove_container(info.id.as_str(), RemoveOptions { force: false, volumes: true }).await?;
        }
    }
    backend.engine.volume_remove(&name, true).await?;
    no_content_response()
}
