//! Backs up all volumes of one service replica together.

use crate::bucket::{MultipartUpload, RetryBudget, S3Bucket};
use crate::context::BackupContext;
use crate::known_destinations::{
    WrittenDestination, destinations_of_service, has_earlier_backups, knows_destinations, new_beginning_warning,
    own_swarm_tag, record_destination,
};
use crate::node_connection::{backup_interrupted_error, wait_for_node_connection};
use crate::older_nodes;
use crate::remedies::free_space_after_failure;
use crate::replica_volumes::{ReplicaVolumes, Requester, was_backed_up};
use crate::repository::RepositoryAction;
use crate::repository_access::{RepositoryAccess, mentions_lack_of_room, repository_location};
use crate::retention::retention_policy;
use crate::{NodeBackupRequest, StoredBackupResponse, VolumeBackupSeries};
use futures_util::TryStreamExt;
use skep_engine::volume::backup_stream_framing::read_frame;
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::backup_status::KnownDestination;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::{Error, ErrorKind, Result, Timestamp};
use skep_node_client::{NodeClient, node_hostname};
use skep_restic::RetentionPolicy;
use std::io;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// The result of one replica's backup.
struct WrittenBackup {
    /// `None` if the node cannot tell one directory from another.
    destination: Option<WrittenDestination>,
    /// The error, if older backups could not be removed.
    rotation_error: Option<String>,
}

/// Backs up all volumes of one replica of a service, then removes their oldest backups. Returns warnings for the user.
pub(crate) async fn back_up_replica_volumes(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    (at, requester): (Timestamp, Requester),
) -> Result<Vec<String>> {
    if let Some(problem) = &unit.problem {
        return Err(Error::unavailable(problem.clone()));
    }
    let control = &context.control;
    let node = &unit.node;
    wait_for_node_connection(control, node).await?;
    if let Some(reason) = control.unfinished_restore(&service.id) {
        return Err(Error::conflict(reason));
    }
    let backup = NodeBackupRequest {
        series: unit.backup_series(requester),
        command: plan.command.clone(),
        container_prefix: format!("{}.", unit.slot_name),
        at,
        directory: if plan.has_directory_destination() { plan.to.clone().into() } else { Default::default() },
        keep: plan.keep,
        refuses_long_pause: !plan.allows_long_pause,
        is_of_identity: requester == Requester::Identity,
        directory_id: None,
    };
    let is_current = older_nodes::supports_multi_volume_backups(control, node);
    let WrittenBackup { destination, rotation_error } = if plan.repository.is_some() {
        Box::pin(back_up_to_repository(control, service, plan, unit, backup)).await?
    } else if !plan.has_directory_destination() {
        Box::pin(back_up_to_known_bucket(context, service, plan, node, &backup)).await?
    } else if is_current {
        back_up_to_directory(control, service, plan, unit, backup).await?
    } else {
        WrittenBackup {
            destination: None,
            rotation_error: older_nodes::back_up_to_directory(control, node, &backup).await?,
        }
    };
    let mut notes = Vec::new();
    if let Some(WrittenDestination { place, was_empty }) = destination {
        if was_empty && has_earlier_backups(service) && was_backed_up(context, service, unit) {
            notes.push(new_beginning_warning(control, &plan.to, &place.node));
        }
        let recorded = record_destination(context, service, &place).await;
        recorded.map_err(|error| error.context("the backup is written, but its destination cannot be recorded"))?;
    }
    notes.extend(rotation_error.map(|reason| format!("backups are written, but old ones are not removed: {reason}")));
    if !is_current && unit.volumes.len() > 1 {
        let name = node_hostname(control, node);
        notes.push(format!("node {name} backs up volumes one after the other, not at one instant: upgrade it"));
    }
    Ok(notes)
}

async fn back_up_to_repository(
    control: &ControlApi,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    backup: NodeBackupRequest,
) -> Result<WrittenBackup> {
    let access = RepositoryAccess::of_service(control, service, plan)?;
    let retention = match backup.is_of_identity {
        true => RetentionPolicy { last: plan.keep, ..RetentionPolicy::default() },
        false => retention_policy(plan),
    };
    let swarm = own_swarm_tag(control)?;
    let action = RepositoryAction::BackUp { backup, replica: unit.slot_name.clone(), swarm, retention };
    let outcome = access.run(control, &unit.node, action).await;
    let has_failed_to_write = outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Internal);
    if has_failed_to_write && knows_destinations(control, &unit.node) {
        free_space_after_failure(control, service, plan, &access, &unit.node).await;
    }
    let report = outcome?;
    let node = access.node_of_location(&unit.node);
    let place = KnownDestination { location: access.location, node, id: report.repository_id, ..Default::default() };
    let destination = Some(WrittenDestination { place, was_empty: report.was_empty });
    Ok(WrittenBackup { destination, rotation_error: report.rotation_error })
}

async fn back_up_to_directory(
    control: &ControlApi,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    mut backup: NodeBackupRequest,
) -> Result<WrittenBackup> {
    let location = format!("{}/{}", plan.to.trim_end_matches('/'), unit.slot_name);
    backup.directory_id = destinations_of_service(control, service).id_at(&location, &unit.node).map(str::to_owned);
    let response = NodeClient::new(control, &unit.node).post("/skep/backups/store", &backup).await;
    let response = response.map_err(|mut error| {
        if mentions_lack_of_room(&error.message) {
            error.message += &format!("; if {} is full, make room there or lower --backup-keep", plan.to);
        }
        error
    })?;
    let StoredBackupResponse { rotation_error, directory_id, was_empty } = response;
    let place = KnownDestination { location, node: unit.node.clone(), id: directory_id, ..Default::default() };
    let destination = (!place.id.is_empty()).then_some(WrittenDestination { place, was_empty });
    Ok(WrittenBackup { destination, rotation_error })
}

/// Writes tars to a bucket, unless that has lost the earlier ones. The bucket's keys stay on the leader, so the data
/// passes through it.
async fn back_up_to_known_bucket(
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
    // After a failure, only backups beyond a lowered limit go, which makes room in a full bucket for the next attempt.
    let keep = if written.is_ok() { backup.keep } else { backup.keep.saturating_add(1) };
    let rotation_error = rotate_backups_in_bucket(control, node, &bucket, backup, keep).await.err();
    written?;
    let place = KnownDestination { location, ..KnownDestination::default() };
    let destination = Some(WrittenDestination { place, was_empty: false });
    Ok(WrittenBackup { destination, rotation_error: rotation_error.map(|error| error.message) })
}

pub(crate) async fn open_bucket(
    context: &BackupContext,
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
    for series in &fetch_backup_series(control, node, backup).await? {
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
