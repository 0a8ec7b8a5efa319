//! Reads and writes the records of the leader's jobs: alerts, certificate orders and the swarm's backup.
//!
//! Each is a stored kind of its own. While the swarm can still go back to 0.4, they are written in that version's form
//! instead; see [`secrets_of_0_4`].

mod kinds;
pub mod secrets_of_0_4;
#[cfg(test)]
mod tests;

pub use kinds::JobRecord;

use crate::edit;
use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{ObjectKey, Write};
use skep_model::Result;
use skep_model::secret::{Secret, SecretSpec};
use std::collections::BTreeSet;

/// Returns a record. One that is missing or unreadable counts as the initial state, so that it never stops its job.
pub fn read<T: JobRecord>(store: &Store, id: &str) -> T {
    T::read_object(store, id).or_else(|| secrets_of_0_4::read(store, id)).unwrap_or_default()
}

/// Lists the hosts that have a record of certificate orders.
pub fn hosts_with_orders(store: &Store) -> BTreeSet<String> {
    let in_secrets = store.secrets().filter_map(|secret| secrets_of_0_4::host_of_order(&secret.spec.name));
    store.certificate_orders().map(|order| order.id.clone()).chain(in_secrets).collect()
}

/// Collects changes to records and to the managers' own secrets for one command. Each may be changed once, and reads
/// return the state before the command.
pub struct RecordChanges<'a> {
    store: &'a Store,
    ids: &'a mut dyn IdSource,
    writes: Vec<Write>,
}

impl<'a> RecordChanges<'a> {
    pub fn new(store: &'a Store, ids: &'a mut dyn IdSource) -> Self {
        Self { store, ids, writes: Vec::new() }
    }

    pub fn read<T: JobRecord>(&self, id: &str) -> T {
        read(self.store, id)
    }

    /// Writes nothing if the record has this content already.
    ///
    /// # Errors
    /// The record cannot be encoded.
    pub fn put<T: JobRecord>(&mut self, id: &str, record: T) -> Result<()> {
        if record == self.read(id) {
            return Ok(());
        }
        if secrets_of_0_4::are_written(self.store) {
            self.put_secret(secrets_of_0_4::encode(self.store, id, &record)?);
        } else {
            self.writes.push(record.write_object(self.store, id));
        }
        Ok(())
    }

    pub fn remove<T: JobRecord>(&mut self, id: &str) {
        let key = ObjectKey::new(T::KIND, id);
        if let Some(object) = self.store.get(&key) {
            self.writes.push(Write::Remove { key, expected: object.version() });
        }
        self.remove_secret(&secrets_of_0_4::secret_name(T::KIND, id));
    }

    /// Finds a secret, with its content, by its exact name.
    pub fn secret(&self, name: &str) -> Option<&'a Secret> {
        self.store.secret_by_name(name).map(|secret| &**secret)
    }

    pub fn put_secret(&mut self, spec: SecretSpec) {
        if self.secret(&spec.name).is_none_or(|present| present.spec != spec) {
            self.writes.extend(edit::put_internal_secret(self.store, spec, self.ids));
        }
    }

    /// The secret stays if a service uses it.
    pub fn remove_secret(&mut self, name: &str) {
        if let Some(secret) = self.secret(name) {
            self.writes.extend(edit::remove_secret(self.store, &secret.id).unwrap_or_default());
        }
    }

    pub fn into_writes(self) -> Vec<Write> {
        self.writes
    }
}
