//! Computes exponential back-off delays, and leaves the waiting to the caller. A library that runs the retry loop
//! itself would not fit, because skep's loops wait in `select!` or return the delay from a pure function.

use std::time::Duration;

/// Exponential back-off: the delay doubles with each failure, from a minimum up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a back-off whose first delay is `min`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, failures: 0 }
    }

    /// Returns the delay after `failures` earlier failures, for callers that keep the count themselves.
    pub fn delay_after_failures(&self, failures: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(failures)).min(self.max)
    }

    /// Records a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay_after_failures(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Resets the delay to the minimum after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit_and_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5, 5]);
        assert_eq!(backoff.delay_after_failures(u32::MAX).as_secs(), 5);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_secs(), 1);
    }
}
