//! The destinations whose `Retry-After` was too long to wait for within an operation.

use skep_os::lock_ignoring_poison;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A wrong header must not stop the backups for longer.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(3600);

static ENDS_BY_URL: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

pub(super) fn begin(url: &str, pause: Duration) {
    lock_ignoring_poison(&ENDS_BY_URL).insert(as_directory(url), Instant::now() + pause.min(POSTPONEMENT_MAX));
}

/// Whether `destination`, or a repository in it, has asked to be left alone.
pub(crate) fn is_postponed(destination: &str) -> bool {
    let mut ends = lock_ignoring_poison(&ENDS_BY_URL);
    ends.retain(|_, end| *end > Instant::now());
    ends.keys().any(|url| url.starts_with(&as_directory(destination)))
}

fn as_directory(url: &str) -> String {
    format!("{}/", url.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_destination_that_has_asked_is_postponed_and_only_for_its_time() {
        begin("https://store.test/ab/db", Duration::MAX);
        begin("https://store.test/past", Duration::ZERO);
        assert!(is_postponed("https://store.test/ab/"));
        assert!(!is_postponed("https://store.test/a") && !is_postponed("https://store.test/past"));
    }
}
