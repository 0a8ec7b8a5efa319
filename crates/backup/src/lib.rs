//! Backups of services' volumes and of the swarm itself, as tars or in a restic repository, in a directory or a bucket.
//!
//! `schedule` decides when a backup runs, `replica_backup` writes it, and `retention` decides which ones expire.
//! [`repository`] is the part that runs on the volumes' node, and `skep_restic` has the repository's format.

mod bucket;
mod context;
mod destination_check;
mod known_destinations;
mod messages;
mod node_connection;
mod older_nodes;
mod remedies;
mod replica_backup;
mod replica_volumes;
pub mod repository;
mod repository_access;
mod repository_check;
mod repository_requests;
mod retention;
mod schedule;
mod swarm;
mod user_operations;
mod user_requests;

pub use context::BackupContext;
pub use messages::{NODE_IMAGE_PATH, NodeBackupRequest, StoredBackupResponse};
pub use retention::VolumeBackupSeries;
pub use schedule::run_backup_schedule;
pub use swarm::{fetch_swarm_backup, run_swarm_backup_schedule};
pub use user_operations::{
    BackupRemedies, BackupReport, FetchedSwarmBackup, ServiceBackupOperations, SwarmBackupRequest,
};
pub use user_requests::BackupRequestHandler;

use skep_manager::control::{CHECK_TOPIC, DESTINATION_TOPIC, FAILURE_TOPIC};
use skep_recurring::Backoff;
use std::time::Duration;

/// The key under which the warnings of a successful backup are stored. They are kept in the same per-service map as the
/// errors of background jobs.
const NOTE_TOPIC: &str = "backup note";
/// All keys under which a service's backups record their failures.
pub const TOPICS: [&str; 5] = [FAILURE_TOPIC, DESTINATION_TOPIC, NOTE_TOPIC, CHECK_TOPIC, swarm::SWARM_TOPIC];

const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));
