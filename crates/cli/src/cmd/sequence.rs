//! Changes of single fields, which lose nothing when another writes in between.

use crate::{Failure, Outcome};
use std::time::{Duration, Instant};

/// The daemon's error for an update with a stale version.
pub(crate) const OUT_OF_SEQUENCE: &str = "update out of sequence";
/// Limit on retries: a conflict that lasts longer is with a program, not with a person or a manager.
const COMPETING_MAX: Duration = Duration::from_secs(10);
/// Until this manager has what another has written.
const PAUSE: Duration = Duration::from_millis(50);

/// Reads, changes and writes again until nobody wrote in between.
///
/// # Errors
/// The errors of `attempt`.
pub(crate) async fn in_sequence<T, F>(mut attempt: impl FnMut() -> F) -> Outcome<T>
where
    F: Future<Output = Outcome<T>>,
{
    let begin = Instant::now();
    loop {
        match attempt().await {
            Err(Failure::Api(error)) if error.message.contains(OUT_OF_SEQUENCE) && begin.elapsed() < COMPETING_MAX => {
                tokio::time::sleep(PAUSE).await;
            }
            other => return other,
        }
    }
}
