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
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The endpoint of a node whose upgraded connection carries one image, for the backup of the swarm.
pub const NODE_IMAGE_PATH: &str = "/skep/backups/image";

/// The operations that users can request for a service's scheduled volume backups.
#[async_trait]
pub trait ServiceBackupOperations: Send + Sync {
    /// Tests that the service's backup destination and its credentials work. Takes at most a few seconds.
    async fn check_destination(&self, service: &Service) -> Result<()>;
    /// Asks the leader to run the backup now, and waits until it finishes.
    async fn run_backup_now(&self, service: &str, remedies: BackupRemedies) -> Result<BackupReport>;
    /// Does the same for a limited identity, whose backups push out only each other.
    async fn run_backup_for_identity(&self, service: &str) -> Result<BackupReport>;
    /// Backs up the swarm's state and images to the swarm's repository, from this manager.
    async fn back_up_swarm_now(&self, remedies: BackupRemedies) -> Result<BackupReport>;
    /// Ends the pause of all backups that follows a restore of the swarm. Returns whether they were paused.
    async fn resume_backups(&self) -> Result<bool>;
    /// Lists the backups in a restic repository. With `verifies`, all their data is read back first.
    async fn list_backups(&self, repository: &RepositoryReference, verifies: bool) -> Result<BackupListing>;
    /// Checks what can be known before `service` is stopped to restore the backup with this ID, on the node that
    /// `service` names. Returns warnings.
    async fn prepare_restore(&self, service: &RepositoryReference, backup: &str) -> Result<Vec<String>>;
    /// Restores one volume from a restic repository, on the node that `repository` names.
    async fn restore_backup(&self, repository: &RepositoryReference, request: RestoreRequest) -> Result<RestoreReport>;
}

/// What a user asks to be done before a backup, because the destination would not take it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupRemedies {
    /// Accept a destination that lacks the earlier backups.
    pub accepts_destination: bool,
    /// Remove the repository's locks.
    pub unlocks: bool,
    /// Remove expired backups and all unused data from the repository.
    pub prunes: bool,
}

/// The result of a backup that has succeeded.
#[derive(Debug, Default)]
pub struct BackupReport {
    /// What the [`BackupRemedies`] have done.
    pub remedies: Vec<String>,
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
    /// See [`BackupRequest::refuses_long_pause`].
    pub refuses_long_pause: bool,
    /// Whether a limited identity has requested the backup. For tars, the names of `series` say so too.
    pub is_of_identity: bool,
    /// The [`StoredBackupResponse::directory_id`] of the replica's last tars on this node, if it has had any.
    pub directory_id: Option<String>,
}

impl NodeBackupRequest {
    #[must_use]
    pub fn to_engine_request(&self, engine: &Engine) -> BackupRequest {
        BackupRequest {
            volumes: self.series.iter().map(|series| series.volume.clone()).collect(),
            command: self.command.clone(),
            container_prefix: self.container_prefix.clone(),
            refuses_long_pause: self.refuses_long_pause,
            // Without another way to make the backup, a try is better than a refusal. Its writer keeps a reserve free.
            needs_room_for_output: !self.refuses_long_pause && self.is_written_to_disk_of_volumes(engine),
        }
    }

    fn is_written_to_disk_of_volumes(&self, engine: &Engine) -> bool {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        let Some(destination) = device(&self.directory) else { return false };
        let mut volumes = self.series.iter().filter_map(|series| engine.find_volume_on_this_host(&series.volume));
        volumes.any(|volume| device(Path::new(&volume.mountpoint)) == Some(destination))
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
    /// Tells the directory from another one at the same path, such as the mount point of a missing disk.
    pub directory_id: String,
    /// Whether the directory had no earlier backup of the replica.
    pub was_empty: bool,
}
