//! skep's additions to `/volumes` for backing up a volume, restoring it, and transferring its data when it moves to
//! another node. They are served by the node that holds the volume.

use crate::backend::Backend;
use crate::error::{Reply, no_content, ok};
use crate::reach::is_task;
use crate::request::{Name, Query};
use crate::upload::body_reader;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use http::{StatusCode, header};
use serde_json::json;
use skep_engine::container::RemoveOptions;
use skep_engine::volume::MovePass;
use skep_model::Error;
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

pub(crate) const PREFIX: &str = "/skep/volumes/";
const CHUNK_BYTES: usize = 64 << 10;
/// Response header that names the volume holding the data replaced by a restore.
const REPLACED_HEADER: &str = "skep-replaced-volume";

/// Returns the volume backup and restore routes, which ordinary API clients call.
pub(crate) fn paths() -> Router<Backend> {
    Router::new().route("/skep/volumes/{name}/backup", get(backup).put(restore))
}

/// Returns the routes that only the leader calls.
pub(crate) fn leader_routes() -> Router<Backend> {
    Router::new()
        .route("/skep/volumes/{name}/size", get(volume_size))
        .route("/skep/volumes/{name}/space", get(space))
        .route("/skep/volumes/{name}/pass", get(send_volume).put(receive_volume).delete(abort_move))
        .route("/skep/volumes/{name}/moved", post(remove_moved_volume))
}

fn streaming_response(content: Box<dyn AsyncRead + Send + Unpin>) -> Reply {
    let body = Body::from_stream(ReaderStream::with_capacity(content, CHUNK_BYTES));
    Ok(([(header::CONTENT_TYPE, "application/zstd")], body).into_response())
}

async fn backup(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    streaming_response(backend.engine.volume_backup(&name, query.get("command")).await?)
}

async fn restore(State(backend): State<Backend>, Name(name): Name, query: Query, body: Body) -> Reply {
    match backend.engine.volume_restore(&name, query.flag("force"), body_reader(body)).await? {
        Some(kept) => Ok((StatusCode::NO_CONTENT, [(REPLACED_HEADER, kept)]).into_response()),
        None => no_content(),
    }
}

async fn volume_size(State(backend): State<Backend>, Name(name): Name) -> Reply {
    ok(&json!({"Bytes": backend.engine.volume_size_on_disk(&name).await?}))
}

/// Reports the disk space available for moving a volume to this node. The query parameter `with` names further volumes
/// that move together with it.
async fn space(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let mut names = query.all("with");
    names.push(name);
    let space = backend.engine.space_for_volumes(names).await?;
    ok(&json!({"FreeBytes": space.free_bytes, "ReserveBytes": space.reserve_bytes}))
}

fn parse_copy_pass(query: &Query) -> MovePass {
    MovePass {
        move_id: query.get("move").to_owned(),
        is_last: query.flag("last"),
        has_no_sparse_limit: query.flag("sparse"),
    }
}

async fn send_volume(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let containers = backend.engine.list();
    if let Some(other) =
        containers.iter().find(|info| !is_task(info) && info.mounts.iter().any(|mount| mount.name == name))
    {
        let other = other.name.trim_start_matches('/');
        return Err(Error::conflict(format!(
            "volume {name} is in use by container {other}, which would not move with it"
        ))
        .into());
    }
    streaming_response(backend.engine.volume_send(&name, parse_copy_pass(&query)).await?)
}

async fn receive_volume(State(backend): State<Backend>, Name(name): Name, query: Query, body: Body) -> Reply {
    backend.engine.volume_receive(&name, parse_copy_pass(&query), body_reader(body)).await?;
    no_content()
}

async fn abort_move(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.engine.volume_abort_move(&name, query.get("move")).await?;
    no_content()
}

/// Removes a volume that was moved to another node, along with the stopped task containers that still mount it.
async fn remove_moved_volume(State(backend): State<Backend>, Name(name): Name) -> Reply {
    for info in backend.engine.list() {
        if is_task(&info) && !info.state.status.is_running() && info.mounts.iter().any(|mount| mount.name == name) {
            backend.engine.remove(info.id.as_str(), RemoveOptions { force: false, volumes: true }).await?;
        }
    }
    backend.engine.volume_remove(&name, true).await?;
    no_content()
}
