//! Spaces snapshots so that their pauses take at most 2 % of the time, as far as `failover-max-age` allows.

use skep_manager::control::standbys::StandbyPolicy;
use std::time::Duration;

/// Each pause must be made up for by this multiple of its duration.
const PAUSE_SHARE: u32 = 50;
/// How much time short pauses can save up for a long one. A single pause of 3 s then delays no update, which matters
/// because a node that is in trouble is slow, and needs a recent standby most.
const SAVED_MAX: Duration = Duration::from_secs(150);

pub(super) struct PauseBudget {
    saved: Duration,
}

impl PauseBudget {
    /// `was_stretched` says whether the last known interval was lengthened, which means that nothing was saved.
    pub(super) fn new(was_stretched: bool) -> Self {
        Self { saved: if was_stretched { Duration::ZERO } else { SAVED_MAX } }
    }

    /// Accounts for a snapshot's pause, and returns the time until the next one, which is at least the policy's
    /// interval.
    pub(super) fn next_interval(&mut self, policy: StandbyPolicy, pause: Duration) -> Duration {
        let cost = pause.saturating_mul(PAUSE_SHARE);
        // However short the maximum age is, the tasks run for half of the time.
        let interval_max = policy.interval_max().max(pause.saturating_mul(2));
        let next = policy.interval.max(cost.saturating_sub(self.saved)).min(interval_max);
        self.saved = self.saved.saturating_add(next).saturating_sub(cost).min(SAVED_MAX);
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intervals_s(budget: PauseBudget, pauses_ms: &[u64]) -> Vec<u64> {
        intervals_with_max_age_s(budget, None, pauses_ms)
    }

    fn intervals_with_max_age_s(mut budget: PauseBudget, max_age_s: Option<u64>, pauses_ms: &[u64]) -> Vec<u64> {
        let automatic_max_age = max_age_s.map(Duration::from_secs);
        let policy = StandbyPolicy { interval: Duration::from_secs(10), automatic_max_age };
        pauses_ms.iter().map(|pause| budget.next_interval(policy, Duration::from_millis(*pause)).as_secs()).collect()
    }

    #[test]
    fn the_interval_stays_well_below_the_maximum_age() {
        assert_eq!(intervals_with_max_age_s(PauseBudget::new(false), Some(300), &[12_600, 20]), [140, 10]);
        assert_eq!(intervals_with_max_age_s(PauseBudget::new(true), Some(60), &[2000, 12_600]), [20, 25]);
    }

    #[test]
    fn one_slow_pause_delays_no_update() {
        assert_eq!(intervals_s(PauseBudget::new(false), &[20, 2500, 20]), [10, 10, 10]);
    }

    #[test]
    fn pauses_that_stay_slow_take_two_percent_of_the_time() {
        assert_eq!(intervals_s(PauseBudget::new(false), &[2000, 2000, 2000, 2000, 20]), [10, 40, 100, 100, 10]);
        assert_eq!(intervals_s(PauseBudget::new(true), &[2000]), [100]);
    }
}
