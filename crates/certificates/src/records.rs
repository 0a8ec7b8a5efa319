//! Reads and changes the stored state of orders.

use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::certificate_orders::pacing::AccountLimits;
use skep_model::certificate_orders::schedule::OrderRecord;
use skep_model::job_records::OF_SWARM;
use skep_model::secret::SecretSpec;

pub fn read_record(control: &ControlApi, host: &str) -> OrderRecord {
    control.job_record(host)
}

pub fn read_limits(control: &ControlApi) -> AccountLimits {
    control.swarm_record()
}

/// Changes a host's record and the account's limits in one command, which also stores `secret`.
///
/// # Errors
/// The command cannot be committed.
pub async fn update_record<T>(
    control: &ControlApi,
    host: &str,
    secret: Option<&SecretSpec>,
    change: impl Fn(&mut OrderRecord, &mut AccountLimits) -> T,
) -> Result<T> {
    let committed = control.change_job_records(|changes| {
        let mut record = changes.read(host);
        let mut limits = changes.read(OF_SWARM);
        let value = change(&mut record, &mut limits);
        changes.put(host, record)?;
        changes.put(OF_SWARM, limits)?;
        if let Some(secret) = secret {
            changes.put_secret(secret.clone());
        }
        Ok(value)
    });
    committed.await
}
