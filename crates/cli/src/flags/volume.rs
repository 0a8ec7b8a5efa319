//! Flags of the `volume` subcommands.

use super::service_settings::WaitForTasksFlags;
use super::{InspectFlags, ListFlags, PruneFlags, RemoveFlags};
use clap::{Args, Subcommand};
use skep_api_types::service::BackupRepository;

#[derive(Subcommand, Debug)]
pub(crate) enum VolumeCommand {
    /// Abandon the data of volumes, so that their tasks start with empty ones
    Abandon(VolumeAbandonFlags),
    /// Write a volume's content to a compressed tar
    Backup(VolumeBackupFlags),
    /// Create a volume
    Create(VolumeCreateFlags),
    /// Start a service on its standby, because the node of its volumes is lost
    Failover(VolumeFailoverFlags),
    /// Show detailed information about volumes
    Inspect(InspectFlags),
    /// List volumes
    #[command(visible_alias = "list")]
    Ls(VolumeListFlags),
    /// Move a volume, with the tasks that use it, to another node
    Move(VolumeMoveFlags),
    /// Remove unused volumes
    Prune(PruneFlags),
    /// Restore a volume's content from a tar archive, or from a restic repository
    Restore(VolumeRestoreFlags),
    /// Remove volumes
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Use the standbys on this node's disk, also without a manager
    #[command(subcommand)]
    Standby(VolumeStandbyCommand),
    /// Update a cluster volume (not supported)
    Update(VolumeUpdateFlags),
    /// Choose which node's copy of a volume services use
    Use(VolumeUseFlags),
}

#[derive(Subcommand, Debug)]
pub(crate) enum VolumeStandbyCommand {
    /// Turn a standby on this node into volumes named NAME-standby-TIME
    Extract(StandbyExtractFlags),
    /// List the standbys on this node
    #[command(visible_alias = "list")]
    Ls(StandbyListFlags),
}

#[derive(Args, Debug)]
pub(crate) struct StandbyListFlags {
    /// Format the output with a Go template, or as json
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct StandbyExtractFlags {
    /// Give the volumes their original names, which must be free on this node
    #[arg(long)]
    pub(crate) original_names: bool,
    /// ID of the standby, or the name of one of its volumes
    pub(crate) standby: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeFailoverFlags {
    /// Do not ask: the lost node is off, and the writes since the last update of the standby may be lost
    #[arg(short, long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) wait: WaitForTasksFlags,
    /// Service whose volumes are lost
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeListFlags {
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// List the named volumes on all nodes
    #[arg(long, conflicts_with = "filter")]
    pub(crate) swarm: bool,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeBackupFlags {
    /// Command to run before the backup in a container that uses the volume (default: pause such containers instead)
    #[arg(long, default_value = "")]
    pub(crate) command: String,
    /// If no snapshot can be made, fail (short), or pause the containers until the backup is written (long)
    #[arg(long, default_value = "short", value_parser = ["short", "long"])]
    pub(crate) pause: String,
    /// Node to back up from (default: the node on which services use the volume)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// File to write, or - for standard output
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeRestoreFlags {
    /// Replace the content of a volume that is not empty; the old content is kept as another volume
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Node to restore to (default: the node on which services use the volume, or else this node)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Node that held the lost volume; needed if replicas on several nodes use volumes of this name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Restore this backup of a restic repository: latest, an ID, or the newest one up to a date or time (UTC)
    #[arg(long)]
    pub(crate) backup: Option<String>,
    /// Replica whose backup to restore, such as db.1; needed if several have backups of the volume
    #[arg(long, requires = "backup")]
    pub(crate) replica: Option<String>,
    /// Name of the volume in the backup (default: the same name)
    #[arg(long, requires = "backup")]
    pub(crate) source_volume: Option<String>,
    #[command(flatten)]
    pub(crate) secrets: RepositorySecretFlags,
    /// Name of the volume
    pub(crate) volume: String,
    /// Tar archive to read, optionally compressed, or - for standard input; with --backup, a service, or the directory
    /// or URL of a repository
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct RepositorySecretFlags {
    /// Secret with the password of the repository (default: the service's)
    #[arg(long)]
    pub(crate) backup_password_secret: Option<String>,
    /// Secret with the access keys of the repository's bucket (default: the service's)
    #[arg(long)]
    pub(crate) backup_secret: Option<String>,
}

impl RepositorySecretFlags {
    /// Names the repository of `source`, which is a service, a directory or a URL.
    pub(crate) fn to_repository(&self, source: &str, node: &str) -> BackupRepository {
        BackupRepository {
            source: source.to_owned(),
            password_secret: self.backup_password_secret.clone().unwrap_or_default(),
            bucket_secret: self.backup_secret.clone().unwrap_or_default(),
            node: node.to_owned(),
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct VolumeMoveFlags {
    /// Do not wait for the move to finish
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Node to move the volume from; needed if several nodes have a volume of this name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// Node to move the volume to
    pub(crate) node: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeUseFlags {
    /// Node whose copy services should stop using; needed if replicas on several nodes use volumes of this name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// Node whose copy of the volume services should use
    pub(crate) node: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeAbandonFlags {
    /// Node whose volume to abandon; needed if replicas on several nodes use volumes of this name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Names of the volumes
    #[arg(required = true, value_name = "VOLUME")]
    pub(crate) volumes: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeUpdateFlags {
    /// Availability of the volume: active, pause or drain
    #[arg(long)]
    pub(crate) availability: Option<String>,
    /// Name of the cluster volume
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeCreateFlags {
    /// Volume driver
    #[arg(short, long, default_value = "local")]
    pub(crate) driver: String,
    /// Set a label
    #[arg(long)]
    pub(crate) label: Vec<String>,
    /// Set a driver option
    #[arg(short, long)]
    pub(crate) opt: Vec<String>,
    /// Name of the volume (default: a generated name)
    #[arg(default_value = "")]
    pub(crate) name: String,
}
