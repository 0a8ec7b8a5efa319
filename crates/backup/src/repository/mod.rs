//! Jobs on restic repositories, which a manager sends to the node that has the volumes or the directory.
//!
//! The node deduplicates and encrypts, so it gets the password for the time of the job. It never gets the keys of a
//! bucket: it asks the manager for each file, and the manager serves only those of this one repository.

mod manager_side;
mod messages;
mod node_jobs;
mod node_restore;
mod node_side;
mod unlisted;

pub use manager_side::{BucketFiles, run_job};
pub use node_restore::download_source;
pub use node_side::serve_job;
pub use skep_restic::Backup;
pub(crate) use unlisted::{AbsentNode, OtherNode, UnlistedBackups};

use super::NodeBackupRequest;
use serde::{Deserialize, Serialize};
use skep_model::{Error, Result};
use skep_restic::{BackupSelector, RepositoryError, RetentionPolicy, select_whole_backup};
use std::path::PathBuf;

/// The endpoint of a node whose upgraded connection carries one job.
pub const NODE_PATH: &str = "/skep/backups/repository";

/// A repository as a user names it.
#[derive(Debug, Clone, Default)]
pub struct RepositoryReference {
    /// A service, whose settings name the repository; or the repository's directory or URL.
    pub source: String,
    /// The names of the secrets with the password and with the bucket's keys. Empty for those of the service.
    pub password_secret: String,
    pub bucket_secret: String,
    /// The node that reads the repository, or empty for the default.
    pub node: String,
}

#[derive(Debug, Default)]
pub struct BackupListing {
    /// Oldest first.
    pub backups: Vec<Backup>,
    pub warnings: Vec<String>,
    /// Whether it is readable, and no later backup may be elsewhere. Otherwise `warnings` has the reason.
    pub is_complete: bool,
    /// Whether every listed node and every file could be read.
    pub(crate) is_readable: bool,
    pub(crate) unlisted: UnlistedBackups,
}

impl BackupListing {
    /// Finds the backup that `wanted` names, which is the text of a [`BackupSelector`].
    ///
    /// # Errors
    /// No backup matches, the choice is ambiguous, or an unreadable or unlisted backup may be the one that is meant.
    pub fn select(&self, wanted: &str) -> Result<&Backup> {
        let invalid = |error: RepositoryError| Error::invalid(error.to_string());
        let selector: BackupSelector = wanted.parse().map_err(invalid)?;
        if !self.is_readable && !matches!(selector, BackupSelector::IdPrefix(_)) {
            return Err(Error::invalid(format!(
                "not all backups can be read, so give an ID that skep service backups lists: {}",
                self.warnings.join("; ")
            )));
        }
        let chosen = select_whole_backup(&self.backups, &selector).map_err(|error| {
            Error::invalid([vec![error.to_string()], self.unlisted.describe_all(&self.backups)].concat().join("; "))
        })?;
        self.unlisted.require_best_choice(&self.backups, chosen, &selector, None)?;
        Ok(chosen)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The text of a [`skep_restic::BackupSelector`].
    pub backup: String,
    /// May be empty if only one replica has backups of the volume.
    pub replica: String,
    /// The volume's name in the backup.
    pub source_volume: String,
    pub volume: String,
    /// Whether a volume that is not empty is replaced.
    pub force: bool,
}

#[derive(Debug)]
pub struct RestoreReport {
    pub backup: Backup,
    /// The volume that keeps the previous content, if there was any.
    pub replaced_volume: Option<String>,
}

/// It has no `Debug`, because it holds the password.
#[derive(Serialize, Deserialize)]
pub struct RepositoryJob {
    pub password: String,
    /// The repository's directory on the node, or `None` if the manager serves its files.
    pub directory: Option<PathBuf>,
    pub action: RepositoryAction,
    /// The ID that the repository must have; see [`skep_restic::Repository::open_known`]. If this is set, no repository
    /// is created. Nodes older than version 0.5 ignore it.
    #[serde(default)]
    pub expected_id: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RepositoryAction {
    /// Creates the repository if needed, backs up one replica, and removes the backups that expire.
    BackUp {
        backup: NodeBackupRequest,
        replica: String,
        /// The swarm's [`skep_restic::swarm_tag`].
        swarm: String,
        retention: RetentionPolicy,
    },
    List,
    /// Reads all data back, and lists the backups.
    Check,
    Restore(RestoreRequest),
    /// Checks that the node can restore all volumes of the backup with this ID, once the containers whose names begin
    /// with the prefix have stopped. This and the following actions need version 0.5.
    PrepareRestore {
        backup: String,
        container_prefix: String,
    },
    /// The first half of a restore: puts the content beside the volume, which may still be in use.
    Download(RestoreRequest),
    Unlock,
    /// See [`skep_restic::Repository::free_space`].
    FreeSpace {
        swarm: String,
        retention: RetentionPolicy,
        removes_all_unused: bool,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobReport {
    /// Empty from nodes older than version 0.5.
    pub repository_id: String,
    /// Whether the repository had no backup before the one that was written.
    pub was_empty: bool,
    /// How many locks or backups were removed on request.
    pub removed_count: usize,
    /// The backups that were listed, or the one that was written or restored.
    pub backups: Vec<Backup>,
    /// Describes the backups that a listing leaves out.
    pub warnings: Vec<String>,
    /// The error, if a backup was written but older ones could not be removed.
    pub rotation_error: Option<String>,
    /// The volume that keeps the content from before a restore.
    pub replaced_volume: Option<String>,
}
