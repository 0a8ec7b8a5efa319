//! Atomic changes to several of the secrets that the managers keep for their own use.

use super::ControlApi;
use skep_cluster::labels;
use skep_model::Result;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::service::ServiceSpec;

#[derive(Debug)]
pub enum InternalSecretChange {
    Put(SecretSpec),
    /// Removes the secret of this name. It stays if a service uses it.
    Remove(String),
}

/// Finds a secret, with its content, by its exact name.
pub type SecretLookup<'a> = &'a dyn Fn(&str) -> Option<&'a Secret>;

impl ControlApi {
    /// Commits the changes that `decide` returns in one command. If another write to one of the changed secrets comes
    /// first, `decide` is called again.
    pub async fn change_internal_secrets<T>(
        &self,
        decide: impl Fn(SecretLookup<'_>) -> Result<(T, Vec<InternalSecretChange>)>,
    ) -> Result<T> {
        self.change_job_records(|command| {
            let (value, changes) = decide(&|name| command.secret(name))?;
            for change in changes {
                match change {
                    InternalSecretChange::Put(spec) => command.put_secret(spec),
                    InternalSecretChange::Remove(name) => command.remove_secret(&name),
                }
            }
            Ok(value)
        })
        .await
    }

    /// Returns the secret that a setting in `spec` calls `name`, with its content, which must never reach a
    /// client.
    pub fn unredacted_secret_of_spec(&self, spec: &ServiceSpec, name: &str) -> Option<Secret> {
        labels::references::find_secret_for_spec(&self.store_snapshot(), spec, name).cloned()
    }
}
