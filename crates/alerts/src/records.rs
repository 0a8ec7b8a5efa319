//! Reads and changes the stored state of alerts.

use skep_manager::ControlApi;
use skep_model::alerts::{AlertLedger, AlertStatus};
use skep_model::{Error, Result};
use std::time::Duration;

/// Longer than a request in progress and the two requests of a test.
const TEST_WAIT_MAX: Duration = Duration::from_secs(45);

pub fn read_ledger(control: &ControlApi) -> AlertLedger {
    control.swarm_record()
}

pub fn read_status(control: &ControlApi) -> AlertStatus {
    control.swarm_record()
}

/// # Errors
/// The change cannot be committed.
pub async fn update_ledger(control: &ControlApi, change: impl Fn(&mut AlertLedger)) -> Result<()> {
    control.update_swarm_record(change).await.map(drop)
}

/// Returns the new status.
///
/// # Errors
/// The change cannot be committed.
pub async fn update_status(control: &ControlApi, change: impl Fn(&mut AlertStatus)) -> Result<AlertStatus> {
    control.update_swarm_record(change).await
}

/// Has the leader send a test message and a heartbeat, so that they take the same path as real ones.
///
/// # Errors
/// A receiver does not accept its request, or the leader does not respond.
pub async fn run_test(control: &ControlApi) -> Result<()> {
    let mut changes = control.watch_store_version();
    let number = update_status(control, |status| status.test_requested += 1).await?.test_requested;
    let served = async {
        loop {
            let status = read_status(control);
            if status.test_served >= number {
                return if status.test_error.is_empty() { Ok(()) } else { Err(Error::unavailable(status.test_error)) };
            }
            changes.changed().await.map_err(|_| Error::unavailable("the manager has stopped"))?;
        }
    };
    let late = |_| Err(Error::unavailable("the leader has not sent the test message: see skep node ls"));
    tokio::time::timeout(TEST_WAIT_MAX, served).await.unwrap_or_else(late)
}
