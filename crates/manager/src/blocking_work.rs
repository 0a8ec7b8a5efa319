//! Runs long blocking work off the async runtime's threads.

use tokio::task::JoinError;

/// Runs `work` on a blocking thread. In deterministic simulation tests it runs on the single runtime thread instead, so
/// that the test's random seed determines the order of events.
///
/// # Errors
/// `work` panicked.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    #[cfg(not(skep_simulated))]
    let running = tokio::task::spawn_blocking(work);
    #[cfg(skep_simulated)]
    let running = tokio::spawn(async { work() });
    running.await
}
