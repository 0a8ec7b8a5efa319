//! Remembers the latest requests to this node's tasks, by which the leader judges a release.
//!
//! This is always on, so that an update knows at once whether its service has traffic, and how the old tasks did.

use skep_model::request_watch::{RequestSample, SAMPLE_AGE_MAX, SAMPLES_PER_PROXY_MAX};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// After a burst of [`BURST_MAX`] requests, one is sampled per interval. The others take no lock and allocate nothing.
const INTERVAL_MS: u64 = 10;
const BURST_MAX: u64 = 50;

/// The samples of one service.
pub(crate) struct RequestSamples {
    created_at: Instant,
    /// When the whole burst is available again, counted from `created_at`.
    rested_at_ms: AtomicU64,
    /// Oldest first.
    latest: Mutex<VecDeque<(Instant, RequestSample)>>,
}

impl RequestSamples {
    pub(crate) fn new() -> Self {
        Self { created_at: Instant::now(), rested_at_ms: AtomicU64::new(0), latest: Mutex::default() }
    }

    /// Calls `describe` only if the request is sampled.
    pub(crate) fn record(&self, now: Instant, describe: impl FnOnce() -> RequestSample) {
        if !self.take_turn(now) {
            return;
        }
        let mut sample = describe();
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        sample.number = match latest.back() {
            Some((_, last)) => last.number + 1,
            // The numbers of a restarted proxy must be higher than those of its predecessor.
            None => skep_os::now().0.unsigned_abs(),
        };
        while latest.len() >= SAMPLES_PER_PROXY_MAX || latest.front().is_some_and(|(at, _)| now - *at > SAMPLE_AGE_MAX)
        {
            latest.pop_front();
        }
        latest.push_back((now, sample));
    }

    fn take_turn(&self, now: Instant) -> bool {
        let now_ms = (now - self.created_at).as_millis() as u64;
        let advance = |rested_at_ms: u64| {
            (rested_at_ms < now_ms + BURST_MAX * INTERVAL_MS).then_some(rested_at_ms.max(now_ms) + INTERVAL_MS)
        };
        self.rested_at_ms.try_update(Relaxed, Relaxed, advance).is_ok()
    }

    /// Lists the samples after the one with `number`.
    pub(crate) fn after(&self, number: u64, now: Instant) -> Vec<RequestSample> {
        let mut found = Vec::new();
        for (at, sample) in self.latest.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let age = now - *at;
            if sample.number > number && age <= SAMPLE_AGE_MAX {
                found.push(RequestSample { age_ms: age.as_millis() as u32, ..sample.clone() });
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_flood_is_sampled_evenly_into_limited_memory() {
        let samples = RequestSamples::new();
        let mut now = Instant::now();
        for _ in 0..30_000 {
            now += Duration::from_millis(1);
            samples.record(now, RequestSample::default);
        }
        let all = samples.after(0, now);
        assert_eq!(all.len(), SAMPLES_PER_PROXY_MAX);
        assert_eq!(all.iter().filter(|sample| sample.age_ms < 1000).count(), 100);
        assert_eq!(samples.after(all[9].number, now), all[10..]);
        assert_eq!(samples.after(0, now + SAMPLE_AGE_MAX * 2), []);
    }
}
