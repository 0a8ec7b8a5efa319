//! Polls until a condition holds, with a deadline. The timeout error includes the last failure.

use anyhow::{Result, anyhow};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Default deadline, sized for a busy two-core machine.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Interval between checks.
pub const POLL: Duration = Duration::from_millis(30);
/// Interval between checks that are very cheap.
pub(crate) const SHORT_POLL: Duration = Duration::from_millis(3);

/// Maximum pause on an emulated CPU, which rests as long as each check took so that polling does not saturate it.
const REST_MAX: Duration = Duration::from_secs(2);

/// Calls `fact` until it holds.
///
/// # Errors
/// The last error of `fact`, after [`DEADLINE`].
pub fn until<T>(what: &str, fact: impl FnMut() -> Result<T>) -> Result<T> {
    within(DEADLINE, what, fact)
}

/// Returns the timeout multiplier from `SKEP_TEST_TIMEOUT_FACTOR`, for emulated machines that are many times slower.
pub fn timeout_factor() -> u32 {
    static FACTOR: LazyLock<u32> = LazyLock::new(|| {
        let wanted = std::env::var("SKEP_TEST_TIMEOUT_FACTOR").ok();
        wanted.and_then(|number| number.parse().ok()).unwrap_or(1)
    });
    *FACTOR
}

/// Reads the steal time since boot, per processor. Deadlines count only time in which the machine runs.
fn stolen() -> Duration {
    std::fs::read_to_string("/proc/stat").ok().and_then(|text| stolen_of(&text)).unwrap_or_default()
}

/// Parses `/proc/stat`: the eighth number of all processors together, in hundredths of a second (proc(5)).
fn stolen_of(text: &str) -> Option<Duration> {
    let processors = text.lines().skip(1).take_while(|line| line.starts_with("cpu")).count();
    let hundredths: u64 = text.lines().next()?.split_whitespace().nth(8)?.parse().ok()?;
    Duration::from_millis(hundredths * 10).checked_div(u32::try_from(processors).ok()?)
}

/// Like [`until`], with a custom deadline. A success after the deadline also fails.
///
/// # Errors
/// The last error of `fact`, after `deadline`.
pub fn within<T>(deadline: Duration, what: &str, mut fact: impl FnMut() -> Result<T>) -> Result<T> {
    let begin = Instant::now();
    let deadline = deadline * timeout_factor();
    let before = stolen();
    loop {
        let look = Instant::now();
        let outcome = fact();
        let elapsed = begin.elapsed();
        let late = elapsed > deadline && elapsed > deadline + stolen().saturating_sub(before);
        match outcome {
            Ok(value) if !late => return Ok(value),
            Ok(_) => return Err(anyhow!("{what}: not within {deadline:?}, only after {:?}", begin.elapsed())),
            Err(reason) if late => return Err(anyhow!("{what}: not within {deadline:?}: {reason:#}")),
            Err(_) if timeout_factor() > 1 => std::thread::sleep(look.elapsed().clamp(POLL, REST_MAX)),
            Err(_) => std::thread::sleep(pause(elapsed, deadline)),
        }
    }
}

/// Returns the pause before the next check. A check through a stock client uses about [`POLL`] of CPU time, so the
/// pause grows with the wait, but stays a negligible share of the deadline.
fn pause(elapsed: Duration, deadline: Duration) -> Duration {
    (elapsed / 8).min(deadline / 120).max(POLL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_holds_too_late_does_not_hold() {
        let slow = || {
            std::thread::sleep(POLL);
            Ok(())
        };
        assert!(within(Duration::ZERO, "it", slow).unwrap_err().to_string().contains("only after"));
        assert!(within(DEADLINE, "it", slow).is_ok());
    }

    #[test]
    fn stolen_time_is_that_of_one_processor() {
        let text = "cpu  9 0 9 9 9 0 9 500 0 0\ncpu0 5 0 5 5 5 0 5 100 0 0\ncpu1 4 0 4 4 4 0 4 400 0 0\nintr 1\n";
        assert_eq!(stolen_of(text), Some(Duration::from_millis(2500)));
        assert!(["", "cpu  1 2", "cpu 1 2 3 4 5 6 7 8"].iter().all(|text| stolen_of(text).is_none()));
    }
}
