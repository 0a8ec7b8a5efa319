//! Types for volume backups: the operations that users can run on a service's scheduled backups, and the backup
//! requests that the leader sends to nodes.

mod retention;

pub use retention::VolumeBackupSeries;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skep_model::service::Service;
use skep_model::{Result, Timestamp};
use std::path::PathBuf;

/// The operations that users can request for a service's scheduled volume backups.
#[async_trait]
pub trait ServiceBackupOperations: Send + Sync {
    /// Tests that the service's backup destination and its credentials work. Takes at most a few seconds.
    async fn check_destination(&self, service: &Service) -> Result<()>;
    /// Asks the leader to run the backup now, and waits until it finishes.
    async fn run_backup_now(&self, service: &str) -> Result<BackupReport>;
}

/// The result of a backup that has succeeded.
#[derive(Debug)]
pub struct BackupReport {
    /// Where the backup was written: `NODE:PATH` for each file, or a URL for each object in a bucket.
    pub written: Vec<String>,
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

/// A node's response after it has written a backup to one of its directories.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StoredBackupResponse {
    /// The error, if older backups could not be removed.
    pub rotation_error: Option<String>,
}
