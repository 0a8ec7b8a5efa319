//! Volume backups: what users can request of a backup plan, and what the leader requests of a node.

mod series;

pub use series::Series;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skep_model::service::Service;
use skep_model::{Result, Timestamp};
use std::path::PathBuf;

/// Operations that users can request on a service's backup plan.
#[async_trait]
pub trait BackupPlans: Send + Sync {
    /// Tests the destination and the credentials, within a few seconds.
    async fn check(&self, service: &Service) -> Result<()>;
    /// Asks the leader to run the backup now, and waits until it finishes.
    async fn run_now(&self, service: &str) -> Result<BackupReport>;
}

/// The result of a backup that has succeeded.
#[derive(Debug)]
pub struct BackupReport {
    /// Each file as `NODE:PATH`, or each object as a URL.
    pub written: Vec<String>,
    pub warnings: Vec<String>,
}

/// A request for a node to back up all volumes of one slot at the same point in time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeBackup {
    pub series: Vec<Series>,
    /// See [`skep_engine::BackupRequest::command`].
    pub command: String,
    pub container_prefix: String,
    /// The timestamp used in all file names of this backup.
    pub at: Timestamp,
    /// The directory that `store` writes the files to.
    pub directory: PathBuf,
    /// The number of backups per series that `store` keeps.
    pub keep: usize,
}

/// The response to a backup that has been written to a directory.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StoredBackup {
    /// The error, if older backups could not be removed.
    pub rotation_error: Option<String>,
}
