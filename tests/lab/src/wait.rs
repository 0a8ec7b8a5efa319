//! Waiting for a fact, with a deadline and the last reason in the error.

use anyhow::{Result, anyhow};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// How long anything may take on a busy two-core machine.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Time between two looks.
pub const POLL: Duration = Duration::from_millis(30);
/// The same where a look costs nothing.
pub(crate) const SHORT_POLL: Duration = Duration::from_millis(3);

/// An emulated processor rests as long as a look took, but no longer than this: it would do nothing
/// but look otherwise.
const REST_MAX: Duration = Duration::from_secs(2);

/// Calls `fact` until it holds.
///
/// # Errors
/// The last error of `fact`, after [`DEADLINE`].
pub fn until<T>(what: &str, fact: impl FnMut() -> Result<T>) -> Result<T> {
    within(DEADLINE, what, fact)
}

/// By how much everything takes longer here, which `SKEP_TEST_PATIENCE` says: an emulated machine is
/// many times slower.
pub fn patience() -> u32 {
    static PATIENCE: LazyLock<u32> = LazyLock::new(|| {
        let wanted = std::env::var("SKEP_TEST_PATIENCE").ok();
        wanted.and_then(|number| number.parse().ok()).unwrap_or(1)
    });
    *PATIENCE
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

/// The same with another deadline, which a fact that holds at last must have met too.
///
/// # Errors
/// The last error of `fact`, after `deadline`.
pub fn within<T>(deadline: Duration, what: &str, mut fact: impl FnMut() -> Result<T>) -> Result<T> {
    let (begin, deadline, before) = (Instant::now(), deadline * patience(), stolen());
    loop {
        let look = Instant::now();
        let outcome = fact();
        let elapsed = begin.elapsed();
        let late = elapsed > deadline && elapsed > deadline + stolen().saturating_sub(before);
        match outcome {
            Ok(value) if !late => return Ok(value),
            Ok(_) => return Err(anyhow!("{what}: not within {deadline:?}, only after {:?}", begin.elapsed())),
            Err(reason) if late => return Err(anyhow!("{what}: not within {deadline:?}: {reason:#}")),
            Err(_) if patience() > 1 => std::thread::sleep(look.elapsed().clamp(POLL, REST_MAX)),
            Err(_) => std::thread::sleep(pause(elapsed, deadline)),
        }
    }
}

/// Pause before the next look. One by a stock client takes as much processor as [`POLL`] lasts, so the pause
/// grows with the wait, but never to a share of the deadline that counts.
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
