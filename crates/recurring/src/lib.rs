//! Retry back-off and log rate limiting for recurring failures. The first failure is logged immediately and later ones
//! at growing intervals, so that a fault that lasts for days neither fills the disk nor hides other events.

mod backoff;

pub use backoff::Backoff;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Intervals between log lines about the same failure.
const LOG_INTERVALS: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3600));
/// Maximum number of keys that a [`KeyedLogLimiter`] tracks. The least recently logged key is evicted.
const KEYS_MAX: usize = 1024;

/// Rate limiter for the log lines of one operation that may fail repeatedly.
#[derive(Debug, Default)]
pub struct LogLimiter(Mutex<FailureLogHistory>);

/// A separate [`LogLimiter`] for each key.
#[derive(Debug)]
pub struct KeyedLogLimiter<K>(Mutex<BTreeMap<K, FailureLogHistory>>);

/// The rate limiter's state for one operation.
#[derive(Debug, Default)]
struct FailureLogHistory {
    last: Option<LastLoggedFailure>,
}

/// The failure that was logged most recently, and what has happened since.
#[derive(Debug)]
struct LastLoggedFailure {
    at: Instant,
    /// Number of times in a row that this same failure has been logged again. Each time doubles the wait until the next
    /// log line.
    repeats: u32,
    reason: String,
    /// Number of failures that were not logged since the last log line.
    suppressed: u64,
    /// Whether the operation has succeeded since its failure was last logged.
    works: bool,
}

impl LogLimiter {
    /// Records a failure. Returns `Some` if it should be logged, with the number of failures suppressed since the last
    /// log line. If `reason` differs from the one last logged, the failure is suppressed for at most a minute.
    pub fn record_failure(&self, reason: impl ToString, now: Instant) -> Option<u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).record_failure(reason.to_string(), now)
    }

    /// Records a success. Returns `true` if the last log line reported a failure, so the recovery should be logged.
    pub fn record_success(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).record_success()
    }
}

impl<K> Default for KeyedLogLimiter<K> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord + Clone> KeyedLogLimiter<K> {
    /// Records a failure for the key `thing`, and returns `Some` if it should be logged; see
    /// [`LogLimiter::record_failure`].
    pub fn record_failure(&self, thing: &K, reason: impl ToString, now: Instant) -> Option<u64> {
        let mut things = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !things.contains_key(thing) && things.len() >= KEYS_MAX {
            let logged_at = |state: &FailureLogHistory| state.last.as_ref().map(|line| line.at);
            let oldest = things.iter().min_by_key(|(_, state)| logged_at(state)).map(|(thing, _)| thing.clone());
            oldest.map(|oldest| things.remove(&oldest));
        }
        things.entry(thing.clone()).or_default().record_failure(reason.to_string(), now)
    }

    /// Records a success for the key `thing`, and returns whether the recovery should be logged; see
    /// [`LogLimiter::record_success`].
    pub fn record_success(&self, thing: &K) -> bool {
        let mut things = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        things.get_mut(thing).is_some_and(FailureLogHistory::record_success)
    }
}

impl FailureLogHistory {
    fn record_failure(&mut self, reason: String, now: Instant) -> Option<u64> {
        let Some(line) = &mut self.last else {
            self.last = Some(LastLoggedFailure { at: now, repeats: 0, reason, suppressed: 0, works: false });
            return Some(0);
        };
        let is_new = line.works || line.reason != reason;
        let repeats = if is_new { 0 } else { line.repeats };
        if now.saturating_duration_since(line.at) < LOG_INTERVALS.delay_after_failures(repeats) {
            line.suppressed += 1;
            return None;
        }
        let suppressed = line.suppressed;
        *line = LastLoggedFailure { at: now, repeats: repeats.saturating_add(1), reason, suppressed: 0, works: false };
        Some(suppressed)
    }

    fn record_success(&mut self) -> bool {
        let logged = self.last.as_mut().filter(|line| !line.works);
        logged.map(|line| line.works = true).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_logged_at_once_and_then_ever_less_often() {
        let recurring = LogLimiter::default();
        let start = Instant::now();
        let day = 24 * 3600;
        let logged: Vec<u64> = (0..day)
            .filter(|second| recurring.record_failure("no route", start + Duration::from_secs(*second)).is_some())
            .collect();
        assert_eq!(logged[..5], [0, 60, 180, 420, 900]);
        assert!(logged.len() < 35, "{} lines a day", logged.len());
    }

    #[test]
    fn what_is_left_out_is_counted() {
        let recurring = LogLimiter::default();
        let start = Instant::now();
        let check = |second: u64, reason: &str, expect: Option<u64>| {
            let got = recurring.record_failure(reason, start + Duration::from_secs(second));
            assert_eq!(got, expect, "{reason} at {second}");
        };
        check(0, "a", Some(0));
        check(1, "a", None);
        check(59, "a", None);
        check(60, "a", Some(2));
        check(121, "a", None);
        check(122, "b", Some(1));
        // Two alternating reasons are not logged at every change.
        check(123, "a", None);
        check(124, "b", None);
    }

    #[test]
    fn a_recovery_is_logged_once_and_flapping_does_not_fill_the_log() {
        let recurring = LogLimiter::default();
        let start = Instant::now();
        assert!(!recurring.record_success(), "it never failed");
        let mut lines = 0;
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            lines += u64::from(recurring.record_failure("gone", now).is_some()) + u64::from(recurring.record_success());
            assert!(!recurring.record_success(), "said already");
        }
        assert_eq!(lines, 2 * 60);
    }

    #[test]
    fn each_key_is_logged_and_memory_stays_bounded() {
        let each = KeyedLogLimiter::default();
        let start = Instant::now();
        assert_eq!(each.record_failure(&1, "a", start), Some(0));
        assert_eq!(each.record_failure(&2, "a", start), Some(0));
        assert_eq!(each.record_failure(&1, "a", start), None);
        assert!(each.record_success(&1) && !each.record_success(&3));
        for number in 0..10_000u32 {
            each.record_failure(&number, "a", start + Duration::from_millis(u64::from(number)));
        }
        assert_eq!(each.0.lock().unwrap().len(), KEYS_MAX);
    }
}
