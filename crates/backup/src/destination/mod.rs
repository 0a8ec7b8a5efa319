//! Where and in which form a replica's volumes are backed up.

mod repository;
mod tars_in_bucket;
mod tars_in_directory;

use crate::NodeBackupRequest;
use crate::bucket::{RetryBudget, S3Bucket};
use crate::context::BackupContext;
use crate::known_destinations::WrittenDestination;
use crate::replica_volumes::ReplicaVolumes;
use crate::repository_access::repository_location;
use skep_manager::VolumeBackupPlan;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Destination {
    /// A restic repository, in a directory or a bucket.
    Repository,
    TarsInDirectory,
    TarsInBucket,
}

/// The result of one replica's backup.
pub(crate) struct WrittenBackup {
    /// The time of the snapshot, under which a repository lists the backup. Tars have the time of their run.
    pub(crate) snapshot_at: Option<Timestamp>,
    /// `None` if the node cannot tell one directory from another.
    pub(crate) destination: Option<WrittenDestination>,
    /// The error, if older backups could not be removed.
    pub(crate) rotation_error: Option<String>,
}

impl Destination {
    pub(crate) fn of_plan(plan: &VolumeBackupPlan) -> Self {
        if plan.repository.is_some() {
            Self::Repository
        } else if plan.has_directory_destination() {
            Self::TarsInDirectory
        } else {
            Self::TarsInBucket
        }
    }

    /// Writes one backup, and then removes those that [`crate::retention`] lets expire.
    pub(crate) async fn write_and_expire(
        self,
        context: &BackupContext,
        service: &Service,
        plan: &VolumeBackupPlan,
        unit: &ReplicaVolumes,
        backup: NodeBackupRequest,
    ) -> Result<WrittenBackup> {
        let control = &context.control;
        match self {
            Self::Repository => Box::pin(repository::back_up(control, service, plan, unit, backup)).await,
            Self::TarsInDirectory => tars_in_directory::back_up(control, service, plan, unit, backup).await,
            Self::TarsInBucket => Box::pin(tars_in_bucket::back_up(context, service, plan, &unit.node, &backup)).await,
        }
    }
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
