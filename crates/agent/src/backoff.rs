//! Exponential back-off with jitter, so that nodes that lose their manager together do not all reconnect at once.

use rand::{Rng, RngExt};
use skep_recurring::Backoff;
use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(8);
/// Upper bound of the delay before each of the first [`QUICK_RETRIES_MAX`] reconnection attempts of an agent on a
/// manager node. These attempts together take longer than a Raft election.
const QUICK_DELAY: Duration = Duration::from_millis(30);
const QUICK_RETRIES_MAX: u32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JitteredBackoff {
    ceiling: Backoff,
    quick_retries_left: u32,
}

impl Default for JitteredBackoff {
    fn default() -> Self {
        Self { ceiling: Backoff::new(DELAY_MIN, DELAY_MAX), quick_retries_left: 0 }
    }
}

impl JitteredBackoff {
    /// Returns a random delay between half and all of the current back-off time, which doubles with each failure up to
    /// a maximum.
    pub(crate) fn next_delay(&mut self, random: &mut impl Rng) -> Duration {
        self.ceiling.next_delay().mul_f64(random.random_range(0.5..=1.0))
    }

    /// Returns the reconnection delay for an agent on a manager node. Unlike with [`Self::next_delay`], the first
    /// retries after a lost session are fast, because a new leader does not create services until the managers' agents
    /// have reported which images they have. There are too few managers for these retries to overload the leader.
    pub(crate) fn next_delay_with_quick_retries(&mut self, random: &mut impl Rng) -> Duration {
        if self.quick_retries_left == 0 {
            return self.next_delay(random);
        }
        self.quick_retries_left -= 1;
        QUICK_DELAY.mul_f64(random.random_range(0.5..=1.0))
    }

    /// Resets the delay after a success.
    pub(crate) fn reset(&mut self) {
        self.ceiling.reset();
        self.quick_retries_left = QUICK_RETRIES_MAX;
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

    #[test]
    fn a_manager_retries_quickly_during_an_election_and_then_backs_off() {
        let mut random = rand::rngs::StdRng::seed_from_u64(7);
        let mut backoff = JitteredBackoff::default();
        backoff.reset();
        let delays: Vec<Duration> = (0..100).map(|_| backoff.next_delay_with_quick_retries(&mut random)).collect();
        let quick: Duration = delays.iter().take_while(|delay| **delay <= QUICK_DELAY).sum();
        assert!(quick > Duration::from_secs(1) && delays[99] >= DELAY_MAX / 2, "{delays:?}");
    }
}
