//! Time that this process has spent on a manager's recurring work, for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Time from each Raft log write until it is synced to disk.
pub static LOG_SYNCS: Timing = Timing::new();
/// Time spent in planner rounds.
pub static PLANS: Timing = Timing::new();

#[derive(Debug)]
pub struct Timing {
    count: AtomicU64,
    sum_us: AtomicU64,
}

impl Timing {
    const fn new() -> Self {
        Self { count: AtomicU64::new(0), sum_us: AtomicU64::new(0) }
    }

    pub(crate) fn add(&self, took: Duration) {
        self.count.fetch_add(1, Relaxed);
        self.sum_us.fetch_add(u64::try_from(took.as_micros()).unwrap_or(0), Relaxed);
    }

    /// Returns the number of operations and their total duration.
    pub fn read(&self) -> (u64, Duration) {
        (self.count.load(Relaxed), Duration::from_micros(self.sum_us.load(Relaxed)))
    }
}
