//! Handlers for container files (`archive`, `changes`, `export`) and resource usage (`stats`).

use crate::backend::ApiBackend;
use crate::error::{ApiError, HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use crate::json::stats::StatsResponse;
use crate::json::swarm::encode_base64;
use crate::streaming_responses::streaming_response;
use crate::upload_reader::body_reader;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use serde_json::json;
use skep_engine::container::{ArchiveStream, ExtractOptions, FileChangeKind, PathStat};
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;

const ARCHIVE_CHUNK: usize = 64 << 10;
const STAT_HEADER: &str = "X-Docker-Container-Path-Stat";
/// The interval between stats samples that clients expect.
const STATS_PERIOD: Duration = Duration::from_secs(1);

pub(crate) async fn stat_path(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let stat = backend.engine.stat_container_path(&name, require_path_param(&query)?).await?;
    Ok(([(STAT_HEADER, path_stat_header(&stat)?)], StatusCode::OK).into_response())
}

pub(crate) async fn get_archive(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let (stat, archive) = backend.engine.copy_from_container(&name, require_path_param(&query)?).await?;
    Ok(([(STAT_HEADER, path_stat_header(&stat)?)], tar_response(archive)).into_response())
}

pub(crate) async fn put_archive(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    body: Body,
) -> HandlerResult {
    let path = require_path_param(&query)?;
    let options =
        ExtractOptions { keep_kinds: query.get_bool("noOverwriteDirNonDir"), as_user: query.get_bool("copyUIDGID") };
    backend.engine.copy_to_container(&name, path, body_reader(body), options).await?;
    Ok(StatusCode::OK.into_response())
}

fn require_path_param(query: &QueryParams) -> Result<&str> {
    query.get_nonempty("path").ok_or_else(|| Error::invalid("bad parameter: path is required"))
}

pub(crate) async fn export_container(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    Ok(tar_response(backend.engine.export_container(&name).await?))
}

fn tar_response(archive: ArchiveStream) -> Response {
    let body = Body::from_stream(ReaderStream::with_capacity(archive, ARCHIVE_CHUNK));
    ([(header::CONTENT_TYPE, "application/x-tar")], body).into_response()
}

fn path_stat_header(stat: &PathStat) -> Result<HeaderValue> {
    // Reproducible images have files from 1970, which is not the same as no time.
    let modified = if stat.modified.is_set() { stat.modified.to_rfc3339() } else { "1970-01-01T00:00:00Z".into() };
    let text = json!({
        "name": stat.name, "size": stat.size, "mode": to_go_file_mode(stat.mode), "mtime": modified,
        "linkTarget": stat.link_target
    });
    HeaderValue::from_str(&encode_base64(text.to_string().as_bytes()))
        .map_err(|error| Error::internal(format!("cannot describe a path: {error}")))
}

/// Converts a Unix `st_mode` to Go's `os.FileMode`, which has its own high bits for the file type.
fn to_go_file_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => 1 << 31,
        0o120_000 => 1 << 27,
        0o060_000 => 1 << 26,
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        0o020_000 => (1 << 26) | (1 << 21),
        _ => 0,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special: u32 = special.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, go)| go).sum();
    kind | special | (mode & 0o777)
}

pub(crate) async fn list_filesystem_changes(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
) -> HandlerResult {
    let kind = |kind| match kind {
        FileChangeKind::Modified => 0,
        FileChangeKind::Added => 1,
        FileChangeKind::Deleted => 2,
    };
    let all = backend.engine.diff_container(&name).await?;
    let lines: Vec<_> = all.iter().map(|change| json!({ "Path": change.path, "Kind": kind(change.kind) })).collect();
    ok_json(&crate::json::none_if_empty_list(lines))
}

pub(crate) async fn get_container_stats(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let info = backend.engine.inspect_container(&name)?;
    let id = info.id.to_string();
    let first = backend.engine.container_stats(&id).await?;
    if query.get_bool_or("stream", true) {
        let (lines, body) = mpsc::channel(1);
        tokio::spawn(stream_stats(backend, id, lines));
        return Ok(streaming_response("application/json", ReceiverStream::new(body)));
    }
    if query.get_bool("one-shot") || !info.state.status.is_running() {
        return ok_json(&StatsResponse::from_samples(&info, None, &first));
    }
    // Rates need two samples.
    tokio::time::sleep(STATS_PERIOD).await;
    let second = backend.engine.container_stats(&id).await?;
    ok_json(&StatsResponse::from_samples(&info, Some(&first), &second))
}

/// Streams stats samples until the container is removed or the client disconnects.
async fn stream_stats(backend: ApiBackend, id: String, lines: mpsc::Sender<Bytes>) {
    let mut before = None;
    let mut beat = tokio::time::interval(STATS_PERIOD);
    loop {
        tokio::select! {
            _ = beat.tick() => {}
            () = lines.closed() => return,
        }
        let (Ok(info), Ok(now)) = (backend.engine.inspect_container(&id), backend.engine.container_stats(&id).await)
        else {
            return;
        };
        let Ok(line) = encode_stats_line(&info, before.as_ref(), &now) else { return };
        if lines.send(line).await.is_err() {
            return;
        }
        before = Some(now);
    }
}

fn encode_stats_line(
    info: &ContainerInfo,
    before: Option<&skep_engine::container::ContainerResourceUsage>,
    now: &skep_engine::container::ContainerResourceUsage,
) -> Result<Bytes, ApiError> {
    let mut line = serde_json::to_vec(&StatsResponse::from_samples(info, before, now))
        .map_err(|error| Error::internal(format!("cannot encode counters: {error}")))?;
    line.push(b'\n');
    Ok(line.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_gos() {
        for (mode, go) in [
            (0o100_644, 0o644),
            (0o040_755, (1 << 31) | 0o755),
            (0o120_777, (1 << 27) | 0o777),
            (0o041_777, (1 << 31) | (1 << 20) | 0o777),
            (0o104_755, (1 << 23) | 0o755),
            (0o020_666, (1 << 26) | (1 << 21) | 0o666),
        ] {
            assert_eq!(to_go_file_mode(mode), go, "{mode:o}");
        }
    }
}
