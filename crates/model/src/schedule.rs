//! Jobs that run by the clock.

use crate::id::{NodeId, TaskId};
use crate::stored::{Stored, Unknown};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Entry of `ServiceSpec::left_out`: the client sent a service of no replicas with swarm-cronjob's labels, and
/// gets it back as one, although it is stored as a job.
pub const SENT_AS_SERVICE: &str = "Mode.ReplicatedJob";

/// A job's times, derived from its labels, and its last runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Schedule {
    /// In cron's notation; empty while the job runs only by hand.
    pub pattern: String,
    /// Name in the time zone database.
    pub zone: String,
    /// A time that passed without a leader is not made up for.
    pub skips_missed: bool,
    pub overlap: Overlap,
    /// First time that is not dealt with. It moves in the same write that begins a run, so no time runs twice.
    pub next: Timestamp,
    /// Time of the run that waits for the present one to end.
    pub queued: Timestamp,
    /// Oldest first.
    pub runs: Vec<Run>,
    pub unknown: Unknown,
}

impl Schedule {
    pub fn running(&self) -> Option<&Run> {
        self.runs.iter().find(|run| run.result == RunResult::Running)
    }
}

/// Treatment of a time that comes while the last run goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    #[default]
    Skip,
    Queue,
    Replace,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Run {
    /// The job's iteration; 0 if it did not start.
    pub number: u64,
    pub due: Timestamp,
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub result: RunResult,
    /// The task that failed, else the last one; the fields below are its.
    pub task: TaskId,
    pub node: NodeId,
    pub exit_code: Option<i32>,
    pub error: String,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum RunResult {
    Running,
    Complete,
    #[default]
    Failed,
    /// Stopped for the next run.
    Replaced,
    /// Not started, because the last run went on.
    Skipped,
    /// Not started, because the swarm had no leader.
    Missed,
}

/// A service's backups by the clock.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct BackupStatus {
    /// The next backup is due at the schedule's first time after this.
    pub tried_at: Timestamp,
    pub succeeded_at: Timestamp,
    /// Attempts that have failed in a row. The delay before the next one grows with them.
    #[stored(sparse)]
    pub failures: u32,
    /// Number of the last run that a user asked for.
    #[stored(sparse)]
    pub requested: u64,
    /// Number of the last requested run that has ended.
    #[stored(sparse)]
    pub served: u64,
    pub unknown: Unknown,
}
