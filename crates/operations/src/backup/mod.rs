//! Types for volume backups: the operations that users can run on a service's scheduled backups, and the backup
//! requests that the leader sends to nodes.

pub mod repository;
mod retention;

pub use retention::VolumeBackupSeries;

use async_trait::async_trait;
use repository::{BackupListing, RepositoryReference, RestoreReport, RestoreRequest};
use serde::{Deserialize, Serialize};
use skep_engine::{BackupRequest, Engine};
use skep_model::service::Service;
use skep_model::{Result, Timestamp};
use std::path::PathBuf;

/// The endpoint of a node whose upgraded connection carries one image, for the backup of the swarm.
pub const NODE_IMAGE_PATH: &str = "/skep/backups/image";

/// The operations that users can request for a service's scheduled volume backups.
#[async_trait]
pub trait ServiceBackupOperations: Send + Sync {
    /// Tests that the service's backup destination and its credentials work. Takes at most a few seconds.
    async fn check_destination(&self, service: &Service) -> Result<()>;
    /// Asks the leader to run the backup now, and waits until it finishes.
    async fn run_backup_now(&self, service: &str) -> Result<BackupReport>;
    /// Backs up the swarm's state and images to the swarm's repository, from this manager.
    async fn back_up_swarm_now(&self) -> Result<BackupReport>;
    /// Lists the backups in a restic repository. With `verifies`, all their data is read back first.
    async fn list_backups(&self, repository: &RepositoryReference, verifies: bool) -> Result<BackupListing>;
    /// Restores one volume from a restic repository, on the node that `repository` names.
    async fn restore_backup(&self, repository: &RepositoryReference, request: RestoreRequest) -> Result<RestoreReport>;
}

/// The result of a backup that has succeeded.
#[derive(Debug)]
pub struct BackupReport {
    /// Where the backup was written: `NODE:PATH` for each file, or a URL for each object in a bucket, or
    /// `REPOSITORY REPLICA TIME` for each replica.
    pub written: Vec<String>,
    pub warnings: Vec<String>,
}

/// Names a backup in the repository of a swarm that is lost. It has no `Debug`, because it holds secrets.
pub struct SwarmBackupRequest {
    /// The repository's directory or URL.
    pub location: String,
    pub password: String,
    /// The lines that a secret with a bucket's keys has. Empty for a directory.
    pub bucket_keys: String,
    /// The text of a [`skep_restic::BackupSelector`].
    pub backup: String,
}

pub struct FetchedSwarmBackup {
    pub backup: repository::Backup,
    /// A file for `POST /swarm/restore`, whose passphrase is the repository's password.
    pub state: Vec<u8>,
    /// Says which images are damaged, and were left out.
    pub warnings: Vec<String>,
}

/// A request for a node to back up all volumes of one service replica at the same point in time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeBackupRequest {
    pub series: Vec<VolumeBackupSeries>,
    /// A command, such as a database dump, to run before the backup. See [`skep_engine::BackupRequest::command`].
    pub command: String,
    pub container_prefix: String,
    /// The timestamp used in all file names of this backup.
    pub at: Timestamp,
    /// The directory on the node that receives the files, if the node stores the backup rather than streaming it.
    pub directory: PathBuf,
    /// How many backups of each volume to keep, if the node stores the backup rather than streaming it.
    pub keep: usize,
}

impl NodeBackupRequest {
    #[must_use]
    pub fn to_engine_request(&self) -> BackupRequest {
        BackupRequest {
            volumes: self.series.iter().map(|series| series.volume.clone()).collect(),
            command: self.command.clone(),
            container_prefix: self.container_prefix.clone(),
        }
    }

    /// Returns, for each volume, the time range in which old backups are allowed to be deleted. The range starts no
    /// earlier than the volume's last restore, so backups from before the restore are kept.
    ///
    /// This is computed on the volume's node and not on the leader. The leader learns of a restore only from the node's
    /// next report, and a backup could run before that.
    #[must_use]
    pub fn series_since_restore(&self, engine: &Engine) -> Vec<VolumeBackupSeries> {
        let adjust = |series: &VolumeBackupSeries| {
            let restored_at =
                engine.find_volume_on_this_host(&series.volume).map_or(Timestamp::NEVER, |volume| volume.restored_at);
            VolumeBackupSeries { since: series.since.max(restored_at), ..series.clone() }
        };
        self.series.iter().map(adjust).collect()
    }
}

/// A node's response after it has written a backup to one of its directories.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StoredBackupResponse {
    /// The error, if older backups could not be removed.
    pub rotation_error: Option<String>,
}
