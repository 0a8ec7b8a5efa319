//! What users can do with backups. The API calls these operations.

use crate::repository::{self, BackupListing, RepositoryReference, RestoreReport, RestoreRequest};
use async_trait::async_trait;
use skep_model::Result;
use skep_model::service::Service;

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
    /// Downloads one volume to the node that `repository` names, where it waits for the switch.
    async fn download_backup(&self, repository: &RepositoryReference, request: RestoreRequest) -> Result<()>;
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
