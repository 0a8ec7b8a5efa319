//! Retries read-modify-write updates on version conflicts, so that concurrent changes are not lost.

use crate::{CommandError, CommandResult};
use skep_rollout::requests::OUT_OF_SEQUENCE;
use std::time::{Duration, Instant};

/// How long to keep retrying an update after version conflicts. Ordinary conflicts end quickly, so one that lasts
/// longer means that some program keeps updating the object.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between retries. It gives the connected manager time to replicate the conflicting write, which may have been
/// made on another manager.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Runs a read-modify-write `attempt`, retrying it on version conflicts.
///
/// # Errors
/// `attempt` fails for another reason, or still conflicts after `RETRY_TIMEOUT`.
pub(crate) async fn retry_on_conflict<T, F>(mut attempt: impl FnMut() -> F) -> CommandResult<T>
where
    F: Future<Output = CommandResult<T>>,
{
    let begin = Instant::now();
    loop {
        match attempt().await {
            Err(CommandError::Api(error))
                if error.message.contains(OUT_OF_SEQUENCE) && begin.elapsed() < RETRY_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            other => return other,
        }
    }
}
