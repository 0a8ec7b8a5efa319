//! Fourteen days of usage. Each node records its own share of each service, and a manager adds the shares up.
//!
//! The files are rings of fixed records, so nothing is compacted and a full disk stops nothing. They hold averages, and
//! no percentiles.

mod files;
mod query;
mod recorder;

pub use files::{NODE_SUBJECT, UsageFiles};
pub use query::{NodeRecords, Periods, UsageByPeriod, UsageReport, collect_usage};
pub use recorder::{READING_INTERVAL, Reading, Recorder, TaskReading};
use serde::{Deserialize, Serialize};

/// What a service or a node has used in one period.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    pub cpu_seconds: f64,
    /// The highest reading.
    pub memory_bytes: f64,
    /// The highest reading. For a service it is the size of its volumes, which the leader records.
    pub disk_bytes: f64,
    pub task_starts: f64,
    pub requests: f64,
    /// The responses with a status of 500 or more.
    pub errors: f64,
    /// The total time until the responses began.
    pub wait_seconds: f64,
}

impl Usage {
    /// Adds what was used elsewhere at the same time.
    fn add_share(&mut self, other: &Self) {
        self.combine(other, |one, other| one + other);
    }

    /// Adds what was used here at another time.
    fn add_later(&mut self, other: &Self) {
        self.combine(other, f64::max);
    }

    fn combine(&mut self, other: &Self, combine_levels: fn(f64, f64) -> f64) {
        self.cpu_seconds += other.cpu_seconds;
        self.memory_bytes = combine_levels(self.memory_bytes, other.memory_bytes);
        self.disk_bytes = combine_levels(self.disk_bytes, other.disk_bytes);
        self.task_starts += other.task_starts;
        self.requests += other.requests;
        self.errors += other.errors;
        self.wait_seconds += other.wait_seconds;
    }
}

/// A series of periods of equal length. Period `n` begins `n * step_seconds` after the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tier {
    step_seconds: u64,
    periods: u64,
    /// The number of records before this tier's in a file.
    first_record: u64,
}

const MINUTES: Tier = Tier { step_seconds: 60, periods: 2 * 24 * 60, first_record: 0 };
const QUARTERS: Tier = Tier { step_seconds: 900, periods: 14 * 24 * 4, first_record: MINUTES.periods };
const TIERS: [Tier; 2] = [MINUTES, QUARTERS];
