//! Time that this process has spent on a manager's recurring work, for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Time from each Raft log write until it is synced to disk.
pub static LOG_SYNCS: DurationMetric = DurationMetric::new();
/// Time that the leader spends computing which tasks to create, schedule or stop.
pub static PLANS: DurationMetric = DurationMetric::new();

#[derive(Debug)]
pub struct DurationMetric {
    count: AtomicU64,
    sum_us: AtomicU64,
}

impl DurationMetric {
    const fn new() -> Self {
        Self { count: AtomicU64::new(0), sum_us: AtomicU64::new(0) }
    }

    pub(crate) fn record(&self, took: Duration) {
        self.count.fetch_add(1, Relaxed);
        self.sum_us.fetch_add(u64::try_from(took.as_micros()).unwrap_or(0), Relaxed);
    }

    /// Returns the number of operations and their total duration.
    pub fn count_and_total(&self) -> (u64, Duration) {
        (self.count.load(Relaxed), Duration::from_micros(self.sum_us.load(Relaxed)))
    }
}
