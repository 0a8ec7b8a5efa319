//! Stores the state of alerts as JSON in internal secrets, which managers of every version replicate.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_jobs::secret_records::{decode, put_json};
use skep_manager::ControlApi;
use skep_manager::control::alerts::AlertLedger;
use skep_model::{Error, Result};
use std::time::Duration;

const PREFIX: &str = "skep.alerts.";
pub(crate) const SETTINGS_SECRET: &str = "skep.alerts.settings";
pub(crate) const LEDGER_SECRET: &str = "skep.alerts.ledger";
const STATUS_SECRET: &str = "skep.alerts.status";
/// Longer than a request in progress and the two requests of a test.
const TEST_WAIT_MAX: Duration = Duration::from_secs(45);

/// The outcomes of the leader's work. An error is empty while that work succeeds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertStatus {
    pub webhook_error: String,
    pub heartbeat_error: String,
    pub swarm_backup_error: String,
    /// The number of the last test that a user has requested, and of the last one that the leader has run.
    pub test_requested: u64,
    pub test_served: u64,
    pub test_error: String,
}

/// Whether the secret `name` is one of those of this module.
pub fn is_alert_state(name: &str) -> bool {
    name.starts_with(PREFIX)
}

pub fn read_ledger(control: &ControlApi) -> AlertLedger {
    read(control, LEDGER_SECRET)
}

pub fn read_status(control: &ControlApi) -> AlertStatus {
    read(control, STATUS_SECRET)
}

/// # Errors
/// The change cannot be committed.
pub async fn update_ledger(control: &ControlApi, change: impl Fn(&mut AlertLedger)) -> Result<()> {
    update(control, LEDGER_SECRET, change).await.map(drop)
}

/// Returns the new status.
///
/// # Errors
/// The change cannot be committed.
pub async fn update_status(control: &ControlApi, change: impl Fn(&mut AlertStatus)) -> Result<AlertStatus> {
    update(control, STATUS_SECRET, change).await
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

pub(crate) fn read<T: DeserializeOwned + Default>(control: &ControlApi, name: &str) -> T {
    decode(control.unredacted_secret(name, None).as_ref())
}

/// Writes nothing if `change` changes nothing.
async fn update<T>(control: &ControlApi, name: &str, change: impl Fn(&mut T)) -> Result<T>
where
    T: Serialize + DeserializeOwned + Default + Clone + PartialEq,
{
    let present: T = read(control, name);
    let mut changed = present.clone();
    change(&mut changed);
    if changed == present {
        return Ok(present);
    }
    let committed = control.change_internal_secrets(|find| {
        let mut value = decode(find(name));
        change(&mut value);
        let write = put_json(name, &value)?;
        Ok((value, vec![write]))
    });
    Box::pin(committed).await
}
