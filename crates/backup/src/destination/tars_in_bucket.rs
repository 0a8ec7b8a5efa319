//! Streams a replica's volumes as tars from their node to a bucket.

use super::{WrittenBackup, open_bucket};
use crate::bucket::{MultipartUpload, RetryBudget, S3Bucket};
use crate::context::BackupContext;
use crate::known_destinations::{WrittenDestination, destinations_of_service};
use crate::node_connection::backup_interrupted_error;
use crate::{NodeBackupRequest, VolumeBackupSeries, older_nodes, retention};
use futures_util::TryStreamExt;
use skep_engine::volume::backup_stream_framing::read_frame;
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::backup_status::KnownDestination;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use std::io;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// Writes tars to a bucket, unless that has lost the earlier ones. The bucket's keys stay on the leader, so the data
/// passes through it.
pub(super) async fn back_up(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    node: &NodeId,
    backup: &NodeBackupRequest,
) -> Result<WrittenBackup> {
    let control = &context.control;
    let bucket = open_bucket(context, service, plan, RetryBudget::Backup).await?;
    let first = backup.series.first().ok_or_else(|| Error::internal("a backup needs a volume"))?;
    let location = format!("{}/{}", plan.to.trim_end_matches('/'), first.name);
    let is_known = destinations_of_service(control, service).id_at(&location, &NodeId::default()).is_some();
    if is_known && bucket.lacks_backups(first).await? {
        return Err(Error::conflict(format!(
            "the bucket has lost all backups of {}: put them back, or go on without them with skep service backup \
             --accept-destination {}",
            first.name, service.spec.name
        )));
    }
    let written = Box::pin(back_up_to_bucket(control, node, &bucket, backup)).await;
    let keep = retention::tars_to_keep(backup, written.is_ok());
    let rotation_error = rotate_backups_in_bucket(control, node, &bucket, backup, keep).await.err();
    written?;
    let place = KnownDestination { location, ..KnownDestination::default() };
    let destination = Some(WrittenDestination { place, was_empty: false });
    Ok(WrittenBackup { snapshot_at: None, destination, rotation_error: rotation_error.map(|error| error.message) })
}

/// Streams the volumes of one service replica from their node to an S3 bucket.
async fn back_up_to_bucket(
    control: &ControlApi,
    node: &NodeId,
    bucket: &S3Bucket,
    backup: &NodeBackupRequest,
) -> Result<()> {
    // Start the uploads first, so that no container is paused for a bucket that rejects the backup.
    let mut uploads = Vec::new();
    for series in &backup.series {
        bucket.abort_unfinished_uploads(series).await;
        uploads.push(bucket.begin_upload(&series.file_name(backup.at)).await?);
    }
    if older_nodes::supports_multi_volume_backups(control, node) {
        upload_volumes(control, node, backup, &mut uploads).await?;
    } else {
        older_nodes::upload_volumes(NodeClient::new(control, node), backup, &mut uploads).await?;
    }
    bucket.complete_uploads(uploads).await
}

/// Leaves `keep` backups of each volume, counting the one at the time of `backup` even if it does not exist.
async fn rotate_backups_in_bucket(
    control: &ControlApi,
    node: &NodeId,
    bucket: &S3Bucket,
    backup: &NodeBackupRequest,
    keep: usize,
) -> Result<()> {
    let mut outcome = Ok(());
    let all = fetch_backup_series(control, node, backup).await?;
    let names = if all.len() > 1 { bucket.list_file_names(&all).await? } else { Vec::new() };
    for series in &all {
        let keep = keep.saturating_add(series.count_incomplete(&all, &names));
        outcome = bucket.remove_old_backups(series, backup.at, keep).await.and(outcome);
    }
    outcome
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
    if !older_nodes::supports_multi_volume_backups(control, node) {
        return Ok(backup.series.clone());
    }
    NodeClient::new(control, node).post("/skep/backups/series", backup).await
}

async fn upload_volumes(
    control: &ControlApi,
    node: &NodeId,
    backup: &NodeBackupRequest,
    uploads: &mut [MultipartUpload],
) -> Result<()> {
    let response = NodeClient::new(control, node).post_for_stream("/skep/backups/stream", backup).await?;
    let mut stream = StreamReader::new(response.into_data_stream().map_err(io::Error::other));
    let on_node = |error| NodeClient::new(control, node).name_in_error(error);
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
