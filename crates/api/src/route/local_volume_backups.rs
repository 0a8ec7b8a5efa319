//! Endpoints that back up a service's volumes on the node that holds them. Only managers call them.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::IntoResponse;
use axum::routing::post;
use http::{StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::json;
use skep_backup::{
    NODE_IMAGE_PATH, NodeBackupRequest, StoredBackupResponse, VolumeBackupSeries, repository, retention,
};
use skep_engine::Engine;
use skep_fs::dedicated_thread;
use skep_image::ContentAllowedForPeer;
use skep_model::{Error, Result, Timestamp};
use std::fs::{self, File};
use std::io::{self, Cursor};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tokio::io::AsyncReadExt;
use tokio::runtime::Handle;
use tokio_util::io::ReaderStream;

pub(crate) const PREFIX: &str = "/skep/backups/";
const CHUNK_BYTES: usize = 64 << 10;
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Extension of a backup that is being written.
const PARTIAL: &str = ".partial";

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/backups/check", post(check_backup_dir_writable))
        .route(NODE_IMAGE_PATH, post(send_image))
        .route(repository::NODE_PATH, post(run_repository_job))
        .route("/skep/backups/series", post(get_prunable_backup_series))
        .route("/skep/backups/store", post(store_backup))
        .route("/skep/backups/stream", post(stream_backup))
        .route("/skep/volumes/{name}/store", post(back_up_single_volume))
}

/// Upgrades the connection, over which the manager then sends a job for a restic repository.
async fn run_repository_job(State(backend): State<ApiBackend>, request: Request) -> HandlerResult {
    upgrade_and_serve(request, |connection| repository::serve_job(backend.engine, connection))
}

/// Upgrades the connection, and sends an image over it as to any other node.
async fn send_image(State(backend): State<ApiBackend>, query: QueryParams, request: Request) -> HandlerResult {
    upgrade_and_serve(request, |connection| async move {
        let image = ContentAllowedForPeer::Image(query.get("id"));
        backend.engine.images().send_to_peer(image, Box::new(connection)).await.map_err(io::Error::other)
    })
}

fn upgrade_and_serve<F: Future<Output = io::Result<()>> + Send>(
    request: Request,
    serve: impl FnOnce(TokioIo<Upgraded>) -> F + Send + 'static,
) -> HandlerResult {
    tokio::spawn(async move {
        let served = match hyper::upgrade::on(request).await {
            Ok(connection) => Box::pin(serve(TokioIo::new(connection))).await,
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = served {
            tracing::warn!(%error, "a manager's request for a backup repository has ended early");
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

/// Tests whether backups can be written to a directory.
async fn check_backup_dir_writable(query: QueryParams) -> HandlerResult {
    let directory = require_absolute_path(Path::new(query.get("directory")))?.to_owned();
    dedicated_thread::spawn_and_wait("backup", move || {
        let probe = directory.join(format!(".skep-check-{}", skep_os::now().0));
        create_file(&probe)
            .and_then(|_| fs::remove_file(&probe))
            .map_err(|error| backup_directory_error(&directory, &error))
    })
    .await?;
    no_content_response()
}

/// Handles the leader's question of which backups it is allowed to delete under the retention limit, for each volume in
/// the request. Only backups made since the volume's last restore qualify.
async fn get_prunable_backup_series(State(backend): State<ApiBackend>, body: Body) -> HandlerResult {
    ok_json(&read_backup_request(body).await?.series_since_restore(&backend.engine))
}

async fn store_backup(State(backend): State<ApiBackend>, body: Body) -> HandlerResult {
    let backup = read_backup_request(body).await?;
    ok_json(
        &dedicated_thread::spawn_and_wait("backup", move || write_and_rotate_backups(&backend.engine, &backup)).await?,
    )
}

/// Backs up a single volume. This endpoint exists only because a leader that runs skep 0.3 still calls it.
async fn back_up_single_volume(
    State(backend): State<ApiBackend>,
    NameParam(volume): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let series = VolumeBackupSeries { volume, name: query.get("series").to_owned(), since: Timestamp::NEVER };
    let at = skep_os::now();
    let path = Path::new(query.get("folder")).join(series.file_name(at));
    let backup = NodeBackupRequest {
        series: vec![series],
        command: query.get("command").to_owned(),
        at,
        directory: query.get("folder").into(),
        keep: query.get_integer("keep")?.and_then(|keep| usize::try_from(keep).ok()).unwrap_or(0),
        ..NodeBackupRequest::default()
    };
    match dedicated_thread::spawn_and_wait("backup", move || write_and_rotate_backups(&backend.engine, &backup))
        .await?
        .rotation_error
    {
        Some(reason) => Err(Error::internal(reason).into()),
        None => ok_json(&json!({"Path": path})),
    }
}

/// Streams a backup: the volumes' size on disk as a big-endian `u64`, followed by their archives as frames.
async fn stream_backup(State(backend): State<ApiBackend>, body: Body) -> HandlerResult {
    let backup = read_backup_request(body).await?;
    let (bytes, frames) = backend.engine.stream_volume_backups(backup.to_engine_request(&backend.engine)).await?;
    let content = Cursor::new(bytes.to_be_bytes()).chain(frames);
    Ok(Body::from_stream(ReaderStream::with_capacity(content, CHUNK_BYTES)).into_response())
}

async fn read_backup_request(body: Body) -> Result<NodeBackupRequest> {
    let malformed = |reason: String| Error::invalid(format!("malformed backup request: {reason}"));
    let bytes = axum::body::to_bytes(body, REQUEST_BYTES_MAX).await.map_err(|error| malformed(error.to_string()))?;
    serde_json::from_slice(&bytes).map_err(|error| malformed(error.to_string()))
}

/// Writes a backup, and only then removes older ones.
fn write_and_rotate_backups(engine: &Engine, backup: &NodeBackupRequest) -> Result<StoredBackupResponse> {
    let directory = require_absolute_path(&backup.directory)?;
    if backup.keep == 0 || backup.series.iter().any(|series| series.name.contains('/')) {
        return Err(Error::invalid("a backup needs a name without a slash, and a number of backups to keep"));
    }
    let failed = |error: io::Error| backup_directory_error(directory, &error);
    let directory_id = identify_directory(directory).map_err(failed)?;
    let is_earlier = |name: &String| VolumeBackupSeries::is_file_of_replica(name, &backup.container_prefix);
    let was_empty = !list_file_names(directory).map_err(failed)?.iter().any(is_earlier);
    // Either alone is no sign of a missing disk: backups may be moved away, or copied to a new disk.
    if was_empty && backup.directory_id.as_ref().is_some_and(|id| *id != directory_id) {
        let service = backup.container_prefix.split('.').next().unwrap_or_default();
        return Err(Error::conflict(format!(
            "{} is not the directory of the earlier backups, and has none of them: mount its disk, or start over there \
             with skep service backup --accept-destination {service}",
            directory.display()
        )));
    }
    remove_partial_files(backup).map_err(failed)?;
    let written = write_backup(engine, backup);
    let keep = retention::tars_to_keep(backup, written.is_ok());
    let rotation_error = rotate_backups(engine, backup, keep).err().map(|error| failed(error).message);
    written.map(|()| StoredBackupResponse { rotation_error, directory_id, was_empty })
}

fn identify_directory(directory: &Path) -> io::Result<String> {
    let file_system = rustix::fs::statvfs(directory)?.f_fsid;
    let metadata = directory.metadata()?;
    // Inode numbers are reused. Some file systems keep no time of creation.
    let created = metadata.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    Ok(format!("{file_system:x}-{}-{}", metadata.ino(), created.unwrap_or_default().as_nanos()))
}

/// Writes the backup to temporary files, and renames them once all are complete.
fn write_backup(engine: &Engine, backup: &NodeBackupRequest) -> Result<()> {
    let directory = &backup.directory;
    let failed = |error: io::Error| backup_directory_error(directory, &error);
    // Use unique names: a backup requested by a previous leader may still be running, and must not publish these files.
    let attempt = skep_os::now().0;
    let partial =
        |series: &VolumeBackupSeries| directory.join(format!("{}{attempt}{PARTIAL}", series.file_name_prefix()));
    let mut files = PartialBackupFiles(backup.series.iter().map(partial).collect());
    let opened = files.0.iter().map(|path| create_file(path)).collect::<io::Result<_>>().map_err(failed)?;
    Handle::current().block_on(engine.back_up_volumes_to_files(backup.to_engine_request(engine), opened))?;
    for (path, series) in files.0.iter_mut().zip(&backup.series) {
        let published = directory.join(series.file_name(backup.at));
        fs::rename(&*path, &published).map_err(failed)?;
        *path = published;
    }
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
    files.0.clear();
    Ok(())
}

/// The files of an incomplete backup, which are removed on drop.
struct PartialBackupFiles(Vec<PathBuf>);

impl Drop for PartialBackupFiles {
    fn drop(&mut self) {
        for path in &self.0 {
            tracing::info!(path = %path.display(), "removing a file of a backup that has failed");
            if let Err(error) = remove_backup_file(path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove a file of a failed backup");
            }
        }
    }
}

/// Removes partial files left by backups that were interrupted by a daemon exit.
fn remove_partial_files(backup: &NodeBackupRequest) -> io::Result<()> {
    for name in list_file_names(&backup.directory)? {
        if name.ends_with(PARTIAL) && backup.series.iter().any(|series| name.starts_with(&series.file_name_prefix())) {
            let path = backup.directory.join(name);
            tracing::info!(path = %path.display(), "removing a file of a backup that was interrupted");
            remove_backup_file(&path)?;
        }
    }
    Ok(())
}

fn rotate_backups(engine: &Engine, backup: &NodeBackupRequest, keep: usize) -> io::Result<()> {
    let names = list_file_names(&backup.directory)?;
    for series in backup.series_since_restore(engine) {
        let keep = keep.saturating_add(series.count_incomplete(&backup.series, &names));
        for name in series.expired_files(names.iter().map(String::as_str), backup.at, keep) {
            let path = backup.directory.join(name);
            tracing::info!(path = %path.display(), backup.keep, "removing a backup: its series has enough newer ones");
            remove_backup_file(&path)?;
        }
    }
    Ok(())
}

fn list_file_names(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn create_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

fn remove_backup_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn require_absolute_path(directory: &Path) -> Result<&Path> {
    if directory.is_absolute() { Ok(directory) } else { Err(Error::invalid("a backup needs an absolute directory")) }
}

/// Builds the error for an unusable backup directory. A missing directory is not created, because it may be the mount
/// point of an unmounted disk.
fn backup_directory_error(directory: &Path, error: &io::Error) -> Error {
    let advice = if error.kind() == io::ErrorKind::NotFound { ": create or mount it on that node" } else { "" };
    Error::internal(format!("{}: {error}{advice}", directory.display()))
}
