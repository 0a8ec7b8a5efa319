//! Adaptive chunk size for large transfers. Other messages on the same connection, especially heartbeats, may have to
//! wait for one chunk to be sent. The size is therefore adjusted so that sending a chunk takes only a fraction of a
//! second.

use std::time::Duration;

/// Minimum size of a chunk of a streamed transfer. Sending this much takes half a second at 256 kbit/s.
const BYTES_MIN: usize = 16 * 1024;
const BYTES_MAX: usize = 1024 * 1024;
/// The chunk size doubles if a chunk took less than this, excluding the round-trip time.
const CHUNK_TIME_MIN: Duration = Duration::from_millis(50);
/// The chunk size halves if a chunk took more than this, excluding the round-trip time.
const CHUNK_TIME_MAX: Duration = Duration::from_millis(150);

/// A chunk size that adapts to the measured transfer times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdaptiveChunkSize {
    bytes: usize,
    /// The fastest chunk's time, which approximates the round-trip time.
    quickest: Duration,
}

impl Default for AdaptiveChunkSize {
    fn default() -> Self {
        Self { bytes: BYTES_MIN, quickest: Duration::MAX }
    }
}

impl AdaptiveChunkSize {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that the last chunk was acknowledged after `took`, and adjusts the size.
    pub(crate) fn record_transfer_time(&mut self, took: Duration) {
        self.quickest = self.quickest.min(took);
        let on_the_line = took.saturating_sub(self.quickest);
        if on_the_line < CHUNK_TIME_MIN {
            self.bytes = (self.bytes * 2).min(BYTES_MAX);
        } else if on_the_line > CHUNK_TIME_MAX {
            self.bytes = (self.bytes / 2).max(BYTES_MIN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates sending a megabyte. Returns the total time and the longest chunk's time without the round trip.
    fn sent(bytes_per_second: f64, round_trip: Duration) -> (Duration, Duration) {
        let mut size = AdaptiveChunkSize::default();
        let mut left = 1_000_000;
        let mut total = Duration::ZERO;
        let mut longest = Duration::ZERO;
        while left > 0 {
            let part = size.bytes().min(left);
            let on_the_line = Duration::from_secs_f64(part as f64 / bytes_per_second);
            size.record_transfer_time(round_trip + on_the_line);
            left -= part;
            total = total + round_trip + on_the_line;
            longest = longest.max(on_the_line);
        }
        (total, longest)
    }

    #[test]
    fn a_slow_line_is_used_and_never_taken_for_long() {
        let (total, longest) = sent(625_000.0, Duration::from_millis(1));
        assert!(total < Duration::from_millis(1650), "5 Mbit/s carry a megabyte in 1.6 s: {total:?}");
        assert!(longest < Duration::from_millis(250), "{longest:?}");
        let (_, longest) = sent(32_000.0, Duration::from_millis(100));
        assert!(longest < Duration::from_millis(1100), "{longest:?}");
    }

    #[test]
    fn a_far_manager_gets_large_parts() {
        let (total, _) = sent(125_000_000.0, Duration::from_millis(250));
        assert!(total <= Duration::from_millis(1800), "{total:?}");
    }
}
