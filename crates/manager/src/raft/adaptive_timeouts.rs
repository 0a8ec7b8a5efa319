//! Adaptive Raft timeouts. The base timeouts suit one data centre and are scaled by the measured latency, so that
//! managers on several continents also keep a leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Raft's timeouts are scaled up only if the latency between managers exceeds this value. Latency here is the
/// round-trip time or the gap between heartbeats.
///
/// Up to this latency the base timeouts suffice: an election starts at least 450 ms after the last heartbeat, which
/// tolerates four missed heartbeats or one TCP retransmission.
const EXCHANGE_MAX: Duration = Duration::from_millis(130);
/// Maximum factor by which timeouts are scaled. It need not be higher, because a round trip of more than a second
/// indicates a fault rather than a distant manager.
pub(super) const STRETCH_MAX: u32 = 10;
/// When the gaps between heartbeats are averaged, each gap counts as at most this multiple of the current mean. This
/// limits the effect of a single pause or lost packet.
const OUTLIER: f64 = 3.0;
/// Maximum age of a measurement that is still used.
const AGE_MAX: Duration = Duration::from_secs(10);

/// Handle to the latency measurements that scale the timeouts. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct AdaptiveTimeouts(Arc<Mutex<LatencyMeasurements>>);

#[derive(Default)]
struct LatencyMeasurements {
    /// The leader's term, the time of its last heartbeat, and the smoothed gap between its heartbeats. The gap reflects
    /// the network latency, because a leader sends a heartbeat only after the previous one was answered.
    heartbeats: Option<(u64, Instant, Option<SmoothedLatency>)>,
    /// Round-trip time to each other member.
    round_trips: BTreeMap<u64, SmoothedLatency>,
}

/// A smoothed mean and deviation, as in TCP's round-trip estimator (RFC 6298).
#[derive(Debug, Clone, Copy)]
struct SmoothedLatency {
    mean: f64,
    deviation: f64,
    at: Instant,
}

impl SmoothedLatency {
    fn with_sample(known: Option<Self>, value: Duration, at: Instant) -> Self {
        let value = value.as_secs_f64();
        match known.filter(|known| at.duration_since(known.at) < AGE_MAX) {
            None => Self { mean: value, deviation: 0.0, at },
            Some(known) => Self {
                mean: known.mean + (value - known.mean) / 8.0,
                deviation: known.deviation + ((value - known.mean).abs() - known.deviation) / 4.0,
                at,
            },
        }
    }

    fn upper_estimate(&self, now: Instant) -> Option<Duration> {
        let is_fresh = now.duration_since(self.at) < AGE_MAX;
        is_fresh.then(|| Duration::from_secs_f64(self.mean + self.deviation))
    }
}

impl AdaptiveTimeouts {
    /// Records a heartbeat from the leader of `term`.
    pub(super) fn record_heartbeat(&self, term: u64) {
        self.lock().record_heartbeat(term, Instant::now());
    }

    /// Records the duration of a call to a member, excluding the time to connect.
    pub(super) fn record_round_trip(&self, member: u64, took: Duration) {
        let mut measured = self.lock();
        let known = measured.round_trips.get(&member).copied();
        measured.round_trips.insert(member, SmoothedLatency::with_sample(known, took, Instant::now()));
    }

    /// Drops the measurements of former members.
    pub(super) fn retain_members(&self, is_member: impl Fn(u64) -> bool) {
        self.lock().round_trips.retain(|id, _| is_member(*id));
    }

    /// Scales a timeout that was chosen for managers in one data centre, so that it suits the measured latency between
    /// this swarm's managers.
    pub(crate) fn scale_timeout(&self, limit: Duration) -> Duration {
        scale_timeout_by_latency(limit, self.lock().estimated_latency(Instant::now()))
    }

    /// Scales a timeout to the latency between this manager and one member.
    pub(super) fn scale_timeout_for_member(&self, member: u64, limit: Duration) -> Duration {
        let usual = self.lock().round_trips.get(&member).and_then(|known| known.upper_estimate(Instant::now()));
        scale_timeout_by_latency(limit, usual.unwrap_or_default())
    }

    /// Returns the typical time for a quorum to respond.
    pub(super) fn quorum_round_trip_time(&self) -> Duration {
        self.lock().quorum_round_trip_time(Instant::now())
    }

    fn lock(&self) -> MutexGuard<'_, LatencyMeasurements> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LatencyMeasurements {
    fn record_heartbeat(&mut self, term: u64, now: Instant) {
        let gaps = match self.heartbeats {
            Some((known, last, gaps)) if known == term => {
                let usual = gaps.map_or(Duration::ZERO, |gaps| Duration::from_secs_f64(gaps.mean * OUTLIER));
                let gap_max = usual.clamp(EXCHANGE_MAX * 2, EXCHANGE_MAX * STRETCH_MAX);
                Some(SmoothedLatency::with_sample(gaps, now.duration_since(last).min(gap_max), now))
            }
            // The gap between two leaders is not latency. Keep the previous estimate, which may also fit the new
            // leader.
            Some((_, _, gaps)) => gaps,
            None => None,
        };
        self.heartbeats = Some((term, now, gaps));
    }

    fn estimated_latency(&self, now: Instant) -> Duration {
        let gaps = self.heartbeats.and_then(|(_, _, gaps)| gaps?.upper_estimate(now));
        gaps.unwrap_or_default().max(self.quorum_round_trip_time(now))
    }

    fn quorum_round_trip_time(&self, now: Instant) -> Duration {
        let mut known: Vec<Duration> =
            self.round_trips.values().filter_map(|known| known.upper_estimate(now)).collect();
        known.sort();
        // Number of other members that form a quorum with this manager.
        let others = known.len().div_ceil(2);
        others.checked_sub(1).map_or(Duration::ZERO, |last| known[last])
    }
}

fn scale_timeout_by_latency(limit: Duration, exchange: Duration) -> Duration {
    let stretch = exchange.as_secs_f64() / EXCHANGE_MAX.as_secs_f64();
    limit.mul_f64(stretch.clamp(1.0, f64::from(STRETCH_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    /// The limit after heartbeats with these gaps in milliseconds.
    fn limit_after(gaps: &[u64]) -> Duration {
        let mut measured = LatencyMeasurements::default();
        let mut now = Instant::now();
        measured.record_heartbeat(1, now);
        for gap in gaps {
            now += Duration::from_millis(*gap);
            measured.record_heartbeat(1, now);
        }
        scale_timeout_by_latency(LIMIT, measured.estimated_latency(now))
    }

    #[test]
    fn limits_follow_from_how_often_the_leader_is_heard() {
        assert_eq!(limit_after(&[]), LIMIT);
        assert_eq!(limit_after(&[60, 75, 62, 71, 60]), LIMIT, "one data centre");
        let far = limit_after(&[250; 10]);
        assert!((1900..2000).contains(&far.as_millis()), "{far:?}");
        assert!(limit_after(&[250, 250, 250, 700]) > far, "what was lost once may be lost again");
        assert_eq!(limit_after(&[100_000; 50]), LIMIT * STRETCH_MAX);
        // After a brief pause, the timeouts are back to normal within a second and a half.
        let after_a_pause: Vec<u64> = std::iter::once(1000).chain([60; 25]).collect();
        assert_eq!(limit_after(&after_a_pause), LIMIT);
    }

    #[test]
    fn a_majority_decides_how_long_a_question_takes() {
        let check = |round_trips_ms: &[u64], expect: u64| {
            let now = Instant::now();
            let round_trips = (1..).zip(round_trips_ms);
            let round_trips =
                round_trips.map(|(id, ms)| (id, SmoothedLatency::with_sample(None, Duration::from_millis(*ms), now)));
            let measured = LatencyMeasurements { round_trips: round_trips.collect(), heartbeats: None };
            assert_eq!(measured.quorum_round_trip_time(now), Duration::from_millis(expect), "{round_trips_ms:?}");
            assert_eq!(measured.quorum_round_trip_time(now + AGE_MAX), Duration::ZERO);
        };
        check(&[], 0);
        check(&[250], 250);
        check(&[250, 1], 1);
        check(&[250, 240, 1], 240);
        check(&[250, 240, 230, 1], 230);
    }

    #[test]
    fn the_time_without_a_leader_is_no_distance() {
        let mut measured = LatencyMeasurements::default();
        let now = Instant::now();
        for (term, at) in [(1, 0), (1, 60), (2, 3000), (2, 3060)] {
            measured.record_heartbeat(term, now + Duration::from_millis(at));
        }
        assert_eq!(measured.estimated_latency(now + Duration::from_secs(3)), Duration::from_millis(60));
    }
}
