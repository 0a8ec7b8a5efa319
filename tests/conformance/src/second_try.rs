//! One more try for a scenario that failed, to tell whoever reads the failure where to look. It stays a
//! failure: what fails on a busy machine fails for somebody.

use std::sync::{PoisonError, RwLock};

/// Scenarios share the machine at their first try; at a second one they have it for themselves.
static MACHINE: RwLock<()> = RwLock::new(());

/// Makes the attempt, and another one alone if it fails, unless `SKEP_TEST_STRICT` is set.
///
/// # Errors
/// The first failure, and what the second try says of it.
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
