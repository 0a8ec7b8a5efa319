//! The form in which 0.4 keeps the records of jobs, as JSON in secrets, and the migration from it.

use super::kinds::JobRecord;
use crate::edit;
use crate::store::Store;
use crate::store_command::{ObjectKind, WRITES_PER_COMMAND_MAX, Write};
use serde_json::{Map, Value};
use skep_model::alerts::{AlertLedger, AlertSettings, AlertStatus};
use skep_model::backup_status::SwarmBackupOutcome;
use skep_model::certificate_orders::pacing::AccountLimits;
use skep_model::certificate_orders::schedule::OrderRecord;
use skep_model::feature_level::FeatureLevel;
use skep_model::job_records::OF_SWARM;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::{Error, Result};

const SETTINGS: &str = "skep.alerts.settings";
const LEDGER: &str = "skep.alerts.ledger";
/// Holds the fields of both [`AlertStatus`] and [`SwarmBackupOutcome`].
const STATUS: &str = "skep.alerts.status";
const LIMITS: &str = "skep.acme-limits";
/// The host follows, with `_` for a wildcard's `*`.
const ORDER_PREFIX: &str = "skep.acme-order.";

/// Whether the secret `name` holds a record, and so is of no interest to users.
pub fn is_record_secret(name: &str) -> bool {
    [SETTINGS, LEDGER, STATUS, LIMITS].contains(&name) || name.starts_with(ORDER_PREFIX)
}

/// Returns the next command of the migration, or nothing if there is nothing to migrate now. A secret is removed by the
/// same command that stores its records.
pub fn next_migration(store: &Store) -> Vec<Write> {
    let mut writes = Vec::new();
    if are_written(store) {
        return writes;
    }
    for of_secret in store.secrets().filter_map(|secret| migrate_secret(store, secret)) {
        if writes.len() + of_secret.len() > WRITES_PER_COMMAND_MAX {
            break;
        }
        writes.extend(of_secret);
    }
    writes
}

/// Returns `None` for a secret that holds no readable record.
fn migrate_secret(store: &Store, secret: &Secret) -> Option<Vec<Write>> {
    let mut writes = match secret.spec.name.as_str() {
        SETTINGS => copy::<AlertSettings>(store, OF_SWARM)?,
        LEDGER => copy::<AlertLedger>(store, OF_SWARM)?,
        STATUS => [copy::<AlertStatus>(store, OF_SWARM)?, copy::<SwarmBackupOutcome>(store, OF_SWARM)?].concat(),
        LIMITS => copy::<AccountLimits>(store, OF_SWARM)?,
        name => copy::<OrderRecord>(store, &host_of_order(name)?)?,
    };
    // A secret stays for as long as a service uses it.
    writes.extend(edit::remove_secret(store, &secret.id).unwrap_or_default());
    Some(writes)
}

/// Copies a record from its secret, unless a job has stored a newer one. Returns `None` if the secret is unreadable.
fn copy<T: JobRecord>(store: &Store, id: &str) -> Option<Vec<Write>> {
    let record: T = read(store, id)?;
    Some(if T::read_object(store, id).is_some() { Vec::new() } else { vec![record.write_object(store, id)] })
}

/// Whether records must be written in this form, because a manager of 0.4 may have to read them.
pub(super) fn are_written(store: &Store) -> bool {
    store.cluster().is_none_or(|cluster| cluster.level_in_use < FeatureLevel::JOB_RECORDS)
}

pub(super) fn read<T: JobRecord>(store: &Store, id: &str) -> Option<T> {
    let secret = store.secret_by_name(&secret_name(T::KIND, id))?;
    let mut record: T = serde_json::from_slice(&secret.spec.data).ok()?;
    // Those are the fields of the other record in the same secret.
    record.forget_unknown();
    Some(record)
}

/// Returns the record's secret with the fields of `record` replaced.
pub(super) fn encode<T: JobRecord>(store: &Store, id: &str, record: &T) -> Result<SecretSpec> {
    let name = secret_name(T::KIND, id);
    let present = store.secret_by_name(&name).and_then(|secret| serde_json::from_slice(&secret.spec.data).ok());
    let mut fields: Map<String, Value> = present.unwrap_or_default();
    let Ok(Value::Object(changed)) = serde_json::to_value(record) else {
        return Err(Error::internal(format!("the content of {name} has no JSON form")));
    };
    // A sparse field that was cleared is not among the changed ones.
    if let Ok(Value::Object(before)) = serde_json::to_value(read::<T>(store, id)) {
        fields.retain(|name, _| !before.contains_key(name));
    }
    fields.extend(changed);
    Ok(SecretSpec { name, data: Value::Object(fields).to_string().into_bytes(), ..SecretSpec::default() })
}

pub(super) fn secret_name(kind: ObjectKind, id: &str) -> String {
    match kind {
        ObjectKind::AlertSettings => SETTINGS.to_owned(),
        ObjectKind::AlertLedger => LEDGER.to_owned(),
        ObjectKind::AlertStatus | ObjectKind::SwarmBackupOutcome => STATUS.to_owned(),
        ObjectKind::CertificateLimits => LIMITS.to_owned(),
        ObjectKind::CertificateOrder => format!("{ORDER_PREFIX}{}", id.replace('*', "_")),
        other => unreachable!("0.4 keeps no {} in a secret", other.name()),
    }
}

pub(super) fn host_of_order(secret_name: &str) -> Option<String> {
    secret_name.strip_prefix(ORDER_PREFIX).map(|host| host.replace('_', "*"))
}
