//! Reads and changes the stored state of orders.

use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::certificate_orders::pacing::AccountLimits;
use skep_model::certificate_orders::schedule::OrderRecord;
use skep_model::https_routing::SECRETS_PREFIX;
use skep_model::job_records::OF_SWARM;
use skep_model::secret::SecretSpec;

pub fn read_record(control: &ControlApi, host: &str) -> OrderRecord {
    control.job_record(host)
}

/// Returns the name of the secret with the order of `host` that the CA has yet to decide.
pub(crate) fn order_secret_name(host: &str) -> String {
    format!("{SECRETS_PREFIX}-order.{}", host.replace('*', "_"))
}

pub fn read_limits(control: &ControlApi) -> AccountLimits {
    control.swarm_record()
}

/// Changes a host's record and the account's limits in one command, in which `certificate` replaces the open order.
///
/// # Errors
/// The command cannot be committed.
pub async fn update_record<T>(
    control: &ControlApi,
    host: &str,
    certificate: Option<&SecretSpec>,
    change: impl Fn(&mut OrderRecord, &mut AccountLimits) -> T,
) -> Result<T> {
    let committed = control.change_job_records(|changes| {
        let mut record = changes.read(host);
        let mut limits = changes.read(OF_SWARM);
        let value = change(&mut record, &mut limits);
        changes.put(host, record)?;
        changes.put(OF_SWARM, limits)?;
        if let Some(secret) = certificate {
            changes.remove_secret(&order_secret_name(host));
            changes.put_secret(secret.clone());
        }
        Ok(value)
    });
    committed.await
}
