//! Backs up all volumes of one service replica together.

use super::replica_volumes::ReplicaVolumes;
use super::repository_access::{RepositoryAccess, repository_location, retention_policy};
use crate::bucket::{MultipartUpload, RetryBudget, S3Bucket};
use crate::job_context::{JobContext, TICK, path_with_query};
use crate::node_requests::{self, read_json};
use axum::body::Body;
use futures_util::{StreamExt, TryStreamExt};
use http::Method;
use skep_engine::volume::backup_stream_framing::read_frame;
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};
use skep_operations::backup::repository::RepositoryAction;
use skep_operations::backup::{NodeBackupRequest, StoredBackupResponse, VolumeBackupSeries};
use std::io;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// How long a backup waits for the volumes' node to reconnect after a change of leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Backs up all volumes of one replica of a service, then removes their oldest backups. Returns warnings for the user.
pub(super) async fn back_up_replica_volumes(
    context: &JobContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    at: Timestamp,
) -> Result<Vec<String>> {
    if let Some(problem) = &unit.problem {
        return Err(Error::unavailable(problem.clone()));
    }
    let control = &context.control;
    let node = &unit.node;
    wait_for_node_connection(control, node).await?;
    let backup = NodeBackupRequest {
        series: unit.backup_series(),
        command: plan.command.clone(),
        container_prefix: format!("{}.", unit.slot_name),
        at,
        directory: if plan.has_directory_destination() { plan.to.clone().into() } else { Default::default() },
        keep: plan.keep,
    };
    let is_current = node_requests::supports_multi_volume_backups(control, node);
    let rotation_error = if plan.repository.is_some() {
        let retention = retention_policy(plan);
        let swarm = context.control.redacted_cluster()?.id.to_string();
        let action = RepositoryAction::BackUp { backup, replica: unit.slot_name.clone(), swarm, retention };
        RepositoryAccess::of_service(control, service, plan)?.run(control, node, action).await?.rotation_error
    } else if !plan.has_directory_destination() {
        // The bucket credentials stay on the leader, so the data passes through it.
        let bucket = open_bucket(context, service, plan, RetryBudget::Backup).await?;
        Box::pin(back_up_to_bucket(control, node, &bucket, &backup)).await?
    } else if is_current {
        let response = post_backup_request(control, node, "/skep/backups/store", &backup).await?;
        read_json::<StoredBackupResponse>(response).await?.rotation_error
    } else {
        back_up_to_dir_on_legacy_node(control, node, &backup).await?
    };
    let mut notes = Vec::new();
    notes.extend(rotation_error.map(|reason| format!("backups are written, but old ones are not removed: {reason}")));
    if !is_current && unit.volumes.len() > 1 {
        let name = node_requests::node_hostname(control, node);
        notes.push(format!("node {name} backs up volumes one after the other, not at one instant: upgrade it"));
    }
    Ok(notes)
}

pub(super) async fn open_bucket(
    context: &JobContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    retry_budget: RetryBudget,
) -> Result<S3Bucket> {
    let secret = context.control.unredacted_secret(&plan.secret, Some(service));
    let secret = secret.ok_or_else(|| Error::not_found(format!("secret not found: {}", plan.secret)))?;
    match plan.repository {
        Some(_) => S3Bucket::open(&repository_location(service, plan), &secret.spec, String::new(), retry_budget).await,
        None => S3Bucket::open(&plan.to, &secret.spec, format!("{}.", service.spec.name), retry_budget).await,
    }
}

/// Waits until this leader can reach `node`, which may still be reconnecting after an election. Fails if the node is
/// down or `CONNECT_TIMEOUT` passes.
pub(super) async fn wait_for_node_connection(control: &ControlApi, node: &NodeId) -> Result<()> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    while let Err(error) = control.open_tunnel_to_node(node).await {
        if Instant::now() >= deadline || control.node(node.as_str())?.status.state == NodeState::Down {
            return Err(error);
        }
        tokio::time::sleep(TICK).await;
    }
    Ok(())
}

async fn post_backup_request(
    control: &ControlApi,
    node: &NodeId,
    path: &str,
    backup: &NodeBackupRequest,
) -> Result<Body> {
    let body = serde_json::to_vec(backup).map_err(|error| Error::internal(error.to_string()))?;
    node_requests::send_request(control, node, Method::POST, path, body.into()).await
}

/// Backs up volumes to a directory on a node that runs skep 0.3. If the backup succeeds but expired backups cannot be
/// removed, returns that error message as `Ok(Some(..))`.
async fn back_up_to_dir_on_legacy_node(
    control: &ControlApi,
    node: &NodeId,
    backup: &NodeBackupRequest,
) -> Result<Option<String>> {
    // Version 0.3 would rotate out the backups of an earlier volume too.
    let must_keep_all = backup.series.iter().any(|series| series.since.is_set());
    let keep = if must_keep_all { i32::MAX.to_string() } else { backup.keep.to_string() };
    let directory = backup.directory.to_string_lossy();
    for series in &backup.series {
        let query =
            [("command", backup.command.as_str()), ("folder", &*directory), ("series", &series.name), ("keep", &keep)];
        let path = path_with_query(&format!("/skep/volumes/{}/store", series.volume), &query);
        node_requests::send_ignoring_response_body(control, node, Method::POST, &path, Body::empty()).await?;
    }
    let name = node_requests::node_hostname(control, node);
    Ok(must_keep_all.then(|| format!("node {name} cannot tell them from those of an earlier volume: upgrade it")))
}

/// Streams the volumes of one service replica from their node to an S3 bucket, then removes expired backups. If only
/// that removal fails, returns its error message as `Ok(Some(..))`.
async fn back_up_to_bucket(
    control: &ControlApi,
    node: &NodeId,
    bucket: &S3Bucket,
    backup: &NodeBackupRequest,
) -> Result<Option<String>> {
    // Start the uploads first, so that no container is paused for a bucket that rejects the backup.
    let mut uploads = Vec::new();
    for series in &backup.series {
        bucket.abort_unfinished_uploads(series).await;
        uploads.push(bucket.begin_upload(&series.file_name(backup.at)).await?);
    }
    if node_requests::supports_multi_volume_backups(control, node) {
        upload_volumes(control, node, backup, &mut uploads).await?;
    } else {
        upload_from_legacy_node(control, node, backup, &mut uploads).await?;
    }
    bucket.complete_uploads(uploads).await?;
    let all_series = match fetch_backup_series(control, node, backup).await {
        Ok(all_series) => all_series,
        Err(error) => return Ok(Some(error.message)),
    };
    let mut rotation_error = None;
    for series in &all_series {
        if let Err(error) = bucket.remove_old_backups(series, backup.at, backup.keep).await {
            rotation_error = Some(error.message);
        }
    }
    Ok(rotation_error)
}

/// Asks `node` from what time on the backups under each volume's name belong to that volume. Earlier backups hold the
/// data of a previous volume of the same name, so they must not be removed as expired.
///
/// The leader's own record is not used, because it is outdated if a volume was restored after the node's last report.
async fn fetch_backup_series(
    control: &ControlApi,
    node: &NodeId,
    backup: &NodeBackupRequest,
) -> Result<Vec<VolumeBackupSeries>> {
    if !node_requests::supports_multi_volume_backups(control, node) {
        return Ok(backup.series.clone());
    }
    read_json(post_backup_request(control, node, "/skep/backups/series", backup).await?).await
}

async fn upload_volumes(
    control: &ControlApi,
    node: &NodeId,
    backup: &NodeBackupRequest,
    uploads: &mut [MultipartUpload],
) -> Result<()> {
    let response = post_backup_request(control, node, "/skep/backups/stream", backup).await?;
    let mut stream = StreamReader::new(response.into_data_stream().map_err(io::Error::other));
    let on_node = |error| node_requests::prefix_error_with_node(control, node, error);
    let bytes = stream.read_u64().await.map_err(|error| on_node(backup_interrupted_error(&error)))?;
    for upload in uploads {
        upload.set_expected_size(bytes);
        while let Some(frame) = read_frame(&mut stream).await.map_err(on_node)? {
            upload.write(&frame).await?;
        }
        upload.flush().await?;
    }
    Ok(())
}

async fn upload_from_legacy_node(
    control: &ControlApi,
    node: &NodeId,
    backup: &NodeBackupRequest,
    uploads: &mut [MultipartUpload],
) -> Result<()> {
    for (series, upload) in backup.series.iter().zip(uploads) {
        let path = path_with_query(&format!("/skep/volumes/{}/backup", series.volume), &[("command", &backup.command)]);
        let mut stream =
            node_requests::send_request(control, node, Method::GET, &path, Body::empty()).await?.into_data_stream();
        while let Some(chunk) = stream.next().await {
            upload
                .write(&chunk.map_err(|error| {
                    node_requests::prefix_error_with_node(control, node, backup_interrupted_error(&error))
                })?)
                .await?;
        }
        upload.flush().await?;
    }
    Ok(())
}

fn backup_interrupted_error(error: &dyn std::error::Error) -> Error {
    Error::unavailable(format!("the stream from the node was interrupted: {error}"))
}
