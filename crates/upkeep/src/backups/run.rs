//! Backs up all volumes of one service replica together.

use super::units::Unit;
use crate::bucket::{Bucket, RetryBudget, Upload};
use crate::context::{Context, TICK, path};
use crate::nodes::{self, read_json};
use axum::body::Body;
use futures_util::{StreamExt, TryStreamExt};
use http::Method;
use skep_engine::volume::backup_frames::read_frame;
use skep_manager::{BackupPlan, Control};
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};
use skep_operations::backup::{NodeBackup, Series, StoredBackup};
use std::io;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// How long a backup waits for the volumes' node to reconnect after a change of leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Backs up all volumes of one service slot, then removes their oldest backups. Returns warnings for the user.
pub(super) async fn back_up_unit(
    context: &Context,
    service: &Service,
    plan: &BackupPlan,
    unit: &Unit,
    at: Timestamp,
) -> Result<Vec<String>> {
    if let Some(problem) = &unit.problem {
        return Err(Error::unavailable(problem.clone()));
    }
    let control = &context.control;
    let node = &unit.node;
    wait_for_connection(control, node).await?;
    let backup = NodeBackup {
        series: unit.series(),
        command: plan.command.clone(),
        container_prefix: format!("{}.", unit.slot_name),
        at,
        directory: if plan.is_to_directory() { plan.to.clone().into() } else { Default::default() },
        keep: plan.keep,
    };
    let is_current = nodes::is_current(control, node);
    let rotation_error = if !plan.is_to_directory() {
        // The bucket credentials stay on the leader, so the data passes through it.
        let bucket = open_bucket(context, service, plan, RetryBudget::Backup).await?;
        Box::pin(back_up_to_bucket(control, node, &bucket, &backup)).await?
    } else if is_current {
        let response = post(control, node, "/skep/backups/store", &backup).await?;
        read_json::<StoredBackup>(response).await?.rotation_error
    } else {
        to_directory_of_old_node(control, node, &backup).await?
    };
    let mut notes = Vec::new();
    notes.extend(rotation_error.map(|reason| format!("backups are written, but old ones are not removed: {reason}")));
    if !is_current && unit.volumes.len() > 1 {
        let name = nodes::hostname(control, node);
        notes.push(format!("node {name} backs up volumes one after the other, not at one instant: upgrade it"));
    }
    Ok(notes)
}

pub(super) async fn open_bucket(
    context: &Context,
    service: &Service,
    plan: &BackupPlan,
    retry_budget: RetryBudget,
) -> Result<Bucket> {
    let secret = context.control.secret_for_upkeep(&plan.secret, Some(service));
    let secret = secret.ok_or_else(|| Error::not_found(format!("secret not found: {}", plan.secret)))?;
    Bucket::open(plan, &secret.spec, &service.spec.name, retry_budget).await
}

/// Waits until this leader can reach `node`, which may still be reconnecting after an election. Fails if the node is
/// down or `CONNECT_TIMEOUT` passes.
async fn wait_for_connection(control: &Control, node: &NodeId) -> Result<()> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    while let Err(error) = control.reach(node).await {
        if Instant::now() >= deadline || control.node(node.as_str())?.status.state == NodeState::Down {
            return Err(error);
        }
        tokio::time::sleep(TICK).await;
    }
    Ok(())
}

async fn post(control: &Control, node: &NodeId, path: &str, backup: &NodeBackup) -> Result<Body> {
    let body = serde_json::to_vec(backup).map_err(|error| Error::internal(error.to_string()))?;
    nodes::send_request(control, node, Method::POST, path, body.into()).await
}

/// Backs up volumes to a directory on a node that runs skep 0.3. If the backup succeeds but expired backups cannot be
/// removed, returns that error message as `Ok(Some(..))`.
async fn to_directory_of_old_node(control: &Control, node: &NodeId, backup: &NodeBackup) -> Result<Option<String>> {
    // Version 0.3 would rotate out the backups of an earlier volume too.
    let must_keep_all = backup.series.iter().any(|series| series.since.is_set());
    let keep = if must_keep_all { i32::MAX.to_string() } else { backup.keep.to_string() };
    let directory = backup.directory.to_string_lossy();
    for series in &backup.series {
        let query =
            [("command", backup.command.as_str()), ("folder", &*directory), ("series", &series.name), ("keep", &keep)];
        let path = path(&format!("/skep/volumes/{}/store", series.volume), &query);
        nodes::send_and_discard(control, node, Method::POST, &path, Body::empty()).await?;
    }
    let name = nodes::hostname(control, node);
    Ok(must_keep_all.then(|| format!("node {name} cannot tell them from those of an earlier volume: upgrade it")))
}

/// Streams the volumes of one service replica from their node to an S3 bucket, then removes expired backups. If only
/// that removal fails, returns its error message as `Ok(Some(..))`.
async fn back_up_to_bucket(
    control: &Control,
    node: &NodeId,
    bucket: &Bucket,
    backup: &NodeBackup,
) -> Result<Option<String>> {
    // Start the uploads first, so that no container is paused for a bucket that rejects the backup.
    let mut uploads = Vec::new();
    for series in &backup.series {
        bucket.abort_unfinished(series).await;
        uploads.push(bucket.begin_upload(&series.file_name(backup.at)).await?);
    }
    if nodes::is_current(control, node) {
        upload_volumes(control, node, backup, &mut uploads).await?;
    } else {
        upload_from_old_node(control, node, backup, &mut uploads).await?;
    }
    bucket.publish(uploads).await?;
    let all_series = match series_to_rotate(control, node, backup).await {
        Ok(all_series) => all_series,
        Err(error) => return Ok(Some(error.message)),
    };
    let mut rotation_error = None;
    for series in &all_series {
        if let Err(error) = bucket.rotate(series, backup.at, backup.keep).await {
            rotation_error = Some(error.message);
        }
    }
    Ok(rotation_error)
}

/// Asks `node` when each volume's series of backups began. Earlier backups belong to a previous volume of the same
/// name, so they must not be removed as expired.
///
/// The node is asked because the leader's record is outdated if a volume was restored after the node's last report.
async fn series_to_rotate(control: &Control, node: &NodeId, backup: &NodeBackup) -> Result<Vec<Series>> {
    if !nodes::is_current(control, node) {
        return Ok(backup.series.clone());
    }
    read_json(post(control, node, "/skep/backups/series", backup).await?).await
}

async fn upload_volumes(control: &Control, node: &NodeId, backup: &NodeBackup, uploads: &mut [Upload]) -> Result<()> {
    let response = post(control, node, "/skep/backups/stream", backup).await?;
    let mut stream = StreamReader::new(response.into_data_stream().map_err(io::Error::other));
    let on_node = |error| nodes::on_node(control, node, error);
    let bytes = stream.read_u64().await.map_err(|error| on_node(interrupted_error(&error)))?;
    for upload in uploads {
        upload.expect_bytes(bytes);
        while let Some(frame) = read_frame(&mut stream).await.map_err(on_node)? {
            upload.write(&frame).await?;
        }
        upload.flush().await?;
    }
    Ok(())
}

async fn upload_from_old_node(
    control: &Control,
    node: &NodeId,
    backup: &NodeBackup,
    uploads: &mut [Upload],
) -> Result<()> {
    for (series, upload) in backup.series.iter().zip(uploads) {
        let path = path(&format!("/skep/volumes/{}/backup", series.volume), &[("command", &backup.command)]);
        let mut stream =
            nodes::send_request(control, node, Method::GET, &path, Body::empty()).await?.into_data_stream();
        while let Some(chunk) = stream.next().await {
            upload.write(&chunk.map_err(|error| nodes::on_node(control, node, interrupted_error(&error)))?).await?;
        }
        upload.flush().await?;
    }
    Ok(())
}

fn interrupted_error(error: &dyn std::error::Error) -> Error {
    Error::unavailable(format!("the stream from the node was interrupted: {error}"))
}
