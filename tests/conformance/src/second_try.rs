//! Retries a failed scenario on its own, to help diagnose the failure. The scenario still counts as failed, because
//! users also run on busy machines.

use std::sync::{PoisonError, RwLock};

/// Held shared for a scenario's first attempt and exclusively for its retry.
static MACHINE: RwLock<()> = RwLock::new(());

/// Runs `attempt` and, if it fails, retries it with no other scenario running, unless `SKEP_TEST_STRICT` is set.
///
/// # Errors
/// The first failure, together with the result of the retry.
pub fn with_second_try<T>(attempt: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let shared = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    let first = match attempt() {
        Ok(value) => return Ok(value),
        Err(first) => first,
    };
    drop(shared);
    if std::env::var_os("SKEP_TEST_STRICT").is_some() {
        return Err(first);
    }
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    Err(match attempt() {
        Ok(_) => format!(
            "{first}\n\nIt passes when nothing else runs: look for something that it shares with others, or that a \
             busy machine does late."
        ),
        Err(second) => format!("{first}\n\nIt fails alone too:\n{second}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn outcome(failures: u32) -> Result<(), String> {
        let tries = Cell::new(0);
        with_second_try(|| {
            tries.set(tries.get() + 1);
            if tries.get() > failures { Ok(()) } else { Err(format!("no {}", tries.get())) }
        })
    }

    #[test]
    fn a_second_try_explains_and_forgives_nothing() {
        assert_eq!(outcome(0), Ok(()));
        assert!(outcome(1).unwrap_err().starts_with("no 1\n\nIt passes when nothing else runs"));
        assert_eq!(outcome(2).unwrap_err(), "no 1\n\nIt fails alone too:\nno 2");
    }
}
