//! Our own additions to `/volumes`, on the node that has the volume: backup, restore, and the passes of a move.

use crate::backend::Backend;
use crate::error::{Reply, no_content, ok};
use crate::reach::is_task;
use crate::request::{Name, Query};
use crate::upload::reader;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use http::header;
use skep_engine::container::RemoveOptions;
use skep_json::json;
use skep_model::{Error, Result, Timestamp};
use std::io;
use std::path::Path;
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

pub(crate) const PREFIX: &str = "/skep/volumes/";
const CHUNK_BYTES: usize = 64 << 10;
const ENDING: &str = ".tar.zst";
/// Ending of a backup that is being written.
const PARTIAL: &str = ".partial";

/// The paths that users call.
pub(crate) fn paths() -> Router<Backend> {
    Router::new().route("/skep/volumes/{name}/backup", get(backup).put(restore))
}

/// The paths that only the leader calls.
pub(crate) fn leader_paths() -> Router<Backend> {
    Router::new()
        .route("/skep/volumes/{name}/store", post(store))
        .route("/skep/volumes/{name}/pass", get(send).put(receive).delete(give_up))
        .route("/skep/volumes/{name}/moved", post(remove_moved))
}

fn streamed(content: Box<dyn AsyncRead + Send + Unpin>) -> Reply {
    let body = Body::from_stream(ReaderStream::with_capacity(content, CHUNK_BYTES));
    Ok(([(header::CONTENT_TYPE, "application/zstd")], body).into_response())
}

async fn backup(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    streamed(backend.engine.volume_backup(&name, query.get("command")).await?)
}

async fn restore(State(backend): State<Backend>, Name(name): Name, query: Query, body: Body) -> Reply {
    backend.engine.volume_restore(&name, query.flag("force"), reader(body)).await?;
    no_content()
}

/// Names a backup that is made now: returns the start that it shares with the other backups of the `series`, and
/// a rest that sorts by time.
pub fn backup_name(series: &str, at: Timestamp) -> (String, String) {
    (format!("{series}@"), format!("{}{ENDING}", at.to_chrono().format("%Y%m%dT%H%M%SZ")))
}

/// Writes a backup into a folder of this node, then removes the oldest of its series beyond `keep`.
async fn store(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let (folder, (start, rest)) = (Path::new(query.get("folder")), backup_name(query.get("series"), skep_os::now()));
    let keep = query.integer("keep")?.and_then(|keep| usize::try_from(keep).ok()).filter(|keep| *keep > 0);
    let (Some(keep), true, false) = (keep, folder.is_absolute(), start.contains('/')) else {
        return Err(Error::invalid("a backup needs an absolute folder, a plain name and a number to keep").into());
    };
    let failed = |error: io::Error| Error::internal(format!("{}: {error}", folder.display()));
    // The folder is not created: it may be the place of a disk that is not mounted.
    let (path, partial) = (folder.join(format!("{start}{rest}")), folder.join(format!("{start}{PARTIAL}")));
    let mut file = tokio::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&partial)
        .await
        .map_err(failed)?;
    let written = async {
        let content = backend.engine.volume_backup(&name, query.get("command")).await?;
        let mut content = tokio::io::BufReader::with_capacity(CHUNK_BYTES, content);
        tokio::io::copy_buf(&mut content, &mut file).await.map_err(failed)?;
        file.sync_all().await.map_err(failed)?;
        tokio::fs::rename(&partial, &path).await.map_err(failed)?;
        tokio::fs::File::open(folder).await.map_err(failed)?.sync_all().await.map_err(failed)
    };
    let written: Result<()> = written.await;
    if written.is_err() {
        // The next backup overwrites one that stays.
        let _ = tokio::fs::remove_file(&partial).await;
    }
    written?;
    let (mut files, mut series) = (tokio::fs::read_dir(folder).await.map_err(failed)?, Vec::new());
    while let Some(file) = files.next_entry().await.map_err(failed)? {
        series.extend(file.file_name().into_string().ok().filter(|name| {
            name.starts_with(&start) && name.ends_with(ENDING) && name.len() == start.len() + rest.len()
        }));
    }
    series.sort();
    for old in series.iter().rev().skip(keep).map(|name| folder.join(name)).filter(|old| *old != path) {
        tokio::fs::remove_file(old).await.map_err(failed)?;
    }
    ok(&json!({"Path": path}))
}

async fn send(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    let containers = backend.engine.list();
    if let Some(other) =
        containers.iter().find(|info| !is_task(info) && info.mounts.iter().any(|mount| mount.name == name))
    {
        let other = other.name.trim_start_matches('/');
        return Err(
            Error::conflict(format!("volume {name} is in use by container {other}, which would not go along")).into()
        );
    }
    streamed(backend.engine.volume_send(&name, query.get("move"), query.flag("last")).await?)
}

async fn receive(State(backend): State<Backend>, Name(name): Name, query: Query, body: Body) -> Reply {
    backend.engine.volume_receive(&name, query.get("move"), query.flag("last"), reader(body)).await?;
    no_content()
}

async fn give_up(State(backend): State<Backend>, Name(name): Name, query: Query) -> Reply {
    backend.engine.volume_give_up(&name, query.get("move")).await?;
    no_content()
}

/// Removes a volume that another node has now, and the containers of ended tasks that would keep it.
async fn remove_moved(State(backend): State<Backend>, Name(name): Name) -> Reply {
    for info in backend.engine.list() {
        if is_task(&info) && !info.state.status.is_running() && info.mounts.iter().any(|mount| mount.name == name) {
            backend.engine.remove(info.id.as_str(), RemoveOptions { force: false, volumes: true }).await?;
        }
    }
    backend.engine.volume_remove(&name, true).await?;
    no_content()
}
