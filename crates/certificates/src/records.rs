//! Stores the state of orders as JSON in internal secrets, which managers of every version replicate.

use crate::pacing::AccountLimits;
use crate::schedule::OrderRecord;
use skep_jobs::secret_records::{decode, put_json};
use skep_manager::ControlApi;
use skep_manager::control::InternalSecretChange;
use skep_model::Result;
use skep_model::secret::SecretSpec;

/// Name prefix of the secrets with an [`OrderRecord`]. The host follows, with `_` for a wildcard's `*`.
const ORDER_PREFIX: &str = "skep.acme-order.";
const LIMITS_SECRET: &str = "skep.acme-limits";

/// Whether the secret `name` holds only the state of orders.
pub fn is_order_state(name: &str) -> bool {
    name == LIMITS_SECRET || name.starts_with(ORDER_PREFIX)
}

pub fn order_secret_name(host: &str) -> String {
    format!("{ORDER_PREFIX}{}", host.replace('*', "_"))
}

/// Returns the host whose [`OrderRecord`] is in the secret `name`.
pub fn host_of_order_secret(name: &str) -> Option<String> {
    name.strip_prefix(ORDER_PREFIX).map(|host| host.replace('_', "*"))
}

pub fn read_record(control: &ControlApi, host: &str) -> OrderRecord {
    decode(control.unredacted_secret(&order_secret_name(host), None).as_ref())
}

pub fn read_limits(control: &ControlApi) -> AccountLimits {
    decode(control.unredacted_secret(LIMITS_SECRET, None).as_ref())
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
    let name = order_secret_name(host);
    let committed = control.change_internal_secrets(|find| {
        let mut record = decode(find(&name));
        let old_limits: AccountLimits = decode(find(LIMITS_SECRET));
        let mut limits = old_limits.clone();
        let value = change(&mut record, &mut limits);
        let mut changes = vec![put_json(&name, &record)?];
        if limits != old_limits {
            changes.push(put_json(LIMITS_SECRET, &limits)?);
        }
        changes.extend(secret.cloned().map(InternalSecretChange::Put));
        Ok((value, changes))
    });
    Box::pin(committed).await
}
