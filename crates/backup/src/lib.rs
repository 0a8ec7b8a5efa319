//! Backups of services' volumes and of the swarm itself, as tars or in a restic repository, in a directory or a bucket.
//!
//! `driver` runs each plan: it backs up a `source` to a `destination`, and [`retention`] decides which backups expire.
//! [`repository`] is the part that runs on the volumes' node, and `skep_restic` has the repository's format.

mod bucket;
mod context;
mod destination;
mod destination_check;
mod driver;
mod known_destinations;
mod messages;
mod node_connection;
mod older_nodes;
mod remedies;
mod replica_volumes;
pub mod repository;
mod repository_access;
mod repository_check;
mod repository_requests;
pub mod retention;
mod series;
mod source;
mod user_operations;
mod user_requests;

pub use context::BackupContext;
pub use messages::{NODE_IMAGE_PATH, NodeBackupRequest, StoredBackupResponse};
pub use series::VolumeBackupSeries;
pub use source::service::run_backup_schedule;
pub use source::swarm::{fetch_swarm_backup, run_swarm_backup_schedule};
pub use user_operations::{
    BackupRemedies, BackupReport, FetchedSwarmBackup, ServiceBackupOperations, SwarmBackupRequest,
};
pub use user_requests::BackupRequestHandler;

use skep_manager::control::{CHECK_TOPIC, DESTINATION_TOPIC, FAILURE_TOPIC};

/// The key under which the warnings of a successful backup are stored. They are kept in the same per-service map as the
/// errors of background jobs.
const NOTE_TOPIC: &str = "backup note";
/// All keys under which a service's backups record their failures.
pub const TOPICS: [&str; 5] = [FAILURE_TOPIC, DESTINATION_TOPIC, NOTE_TOPIC, CHECK_TOPIC, source::swarm::SWARM_TOPIC];
