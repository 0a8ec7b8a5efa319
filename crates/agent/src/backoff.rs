//! Exponential back-off with jitter, so that nodes that lose their manager together do not all reconnect at once.

use rand::Rng;
use skep_recurring::Backoff;
use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JitteredBackoff {
    ceiling: Backoff,
}

impl Default for JitteredBackoff {
    fn default() -> Self {
        Self { ceiling: Backoff::new(DELAY_MIN, DELAY_MAX) }
    }
}

impl JitteredBackoff {
    /// Returns a random delay between half and all of the current back-off time, which doubles with each failure up to
    /// a maximum.
    pub(crate) fn next_delay(&mut self, random: &mut impl Rng) -> Duration {
        self.ceiling.next_delay().mul_f64(random.random_range(0.5..=1.0))
    }

    /// Resets the delay after a success.
    pub(crate) fn reset(&mut self) {
        self.ceiling.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn doubles_to_the_limit_with_jitter() {
        let mut random = rand::rngs::StdRng::seed_from_u64(7);
        let mut backoff = JitteredBackoff::default();
        let first = backoff.next_delay(&mut random);
        assert!(first >= DELAY_MIN / 2 && first <= DELAY_MIN);
        for _ in 0..20 {
            assert!(backoff.next_delay(&mut random) <= DELAY_MAX);
        }
        assert!(backoff.next_delay(&mut random) >= DELAY_MAX / 2);
        backoff.reset();
        assert!(backoff.next_delay(&mut random) <= DELAY_MIN);
    }
}
