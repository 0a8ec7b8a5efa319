//! The backup requests that the leader sends to nodes, and their responses.

use crate::series::VolumeBackupSeries;
use serde::{Deserialize, Serialize};
use skep_engine::{BackupRequest, Engine};
use skep_model::Timestamp;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The endpoint of a node whose upgraded connection carries one image, for the backup of the swarm.
pub const NODE_IMAGE_PATH: &str = "/skep/backups/image";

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
