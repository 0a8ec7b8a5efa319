//! Scheduled (cron) jobs and backups.

use crate::backup_status::{IdentityBackups, KnownDestinations};
use crate::id::{NodeId, TaskId};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Marker for a scheduled job that the client submitted the way the swarm-cronjob tool expects: as an ordinary service
/// with zero replicas and `swarm.cronjob.*` labels. The marker is stored in `ServiceSpec::left_out`, and makes the API
/// keep showing the job as an ordinary service.
pub const SENT_AS_SERVICE: &str = "Mode.ReplicatedJob";

/// A job's schedule, derived from its labels, and its recent runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct JobSchedule {
    /// Cron expression; empty if the job is only run manually.
    pub pattern: String,
    /// Time zone, by its name in the tz database.
    pub zone: String,
    /// Whether runs that fell due while the swarm had no leader are skipped instead of started late.
    pub skips_missed: bool,
    pub overlap: RunOverlapPolicy,
    /// When the next run is due. This time is advanced in the same store write that starts the run, so that no run
    /// starts twice.
    pub next: Timestamp,
    /// Due time of the run that is queued behind the current one.
    pub queued: Timestamp,
    /// Recent runs, oldest first.
    pub runs: Vec<ScheduledRun>,
    pub unknown: UnknownFields,
}

impl JobSchedule {
    pub fn current_run(&self) -> Option<&ScheduledRun> {
        self.runs.iter().find(|run| run.result == ScheduledRunResult::Running)
    }
}

/// What to do when a run is due while the previous run is still in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum RunOverlapPolicy {
    #[default]
    Skip,
    Queue,
    Replace,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ScheduledRun {
    /// The run's sequence number, which its tasks record as their job iteration; 0 if the run did not start.
    pub number: u64,
    pub due: Timestamp,
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub result: ScheduledRunResult,
    /// The run's failed task, or its last task if none failed. `node`, `exit_code` and `error` describe this task.
    pub task: TaskId,
    pub node: NodeId,
    pub exit_code: Option<i32>,
    pub error: String,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum ScheduledRunResult {
    Running,
    Complete,
    #[default]
    Failed,
    /// The run was stopped because the next run became due.
    Replaced,
    /// The run was not started, because the previous run was still in progress.
    Skipped,
    /// The run was not started, because the swarm had no leader when it was due.
    Missed,
}

/// Status of a service's scheduled backups.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct BackupStatus {
    /// Time of the last attempt. The next backup is due at the first scheduled time after it.
    pub tried_at: Timestamp,
    pub succeeded_at: Timestamp,
    /// Number of consecutive failed attempts, which determines the retry back-off.
    #[stored(sparse)]
    pub failures: u32,
    /// Sequence number of the last backup that a user requested.
    #[stored(sparse)]
    pub requested: u64,
    /// Sequence number of the last requested backup that has finished.
    #[stored(sparse)]
    pub served: u64,
    /// `None` until a manager that records destinations has changed the plan or made a backup.
    #[stored(sparse)]
    pub destinations: Option<KnownDestinations>,
    #[stored(sparse)]
    pub of_identities: IdentityBackups,
    pub unknown: UnknownFields,
}
