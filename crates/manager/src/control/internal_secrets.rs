//! Atomic changes to several of the secrets that the managers keep for their own use.

use super::ControlApi;
use skep_cluster::{edit, labels};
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
        self.commit_user_request(|store, _, ids| {
            let find = |name: &str| store.secret_by_name(name).map(|secret| &**secret);
            let (value, changes) = decide(&find)?;
            let mut writes = Vec::new();
            for change in changes {
                match change {
                    InternalSecretChange::Put(spec) if find(&spec.name).is_some_and(|old| old.spec == spec) => {}
                    InternalSecretChange::Put(spec) => writes.extend(edit::put_internal_secret(store, spec, ids)),
                    InternalSecretChange::Remove(name) => {
                        match find(&name).map(|secret| edit::remove_secret(store, &secret.id)) {
                            Some(Ok(removal)) => writes.extend(removal),
                            Some(Err(error)) => tracing::debug!(%error, "an internal secret is kept"),
                            None => {}
                        }
                    }
                }
            }
            Ok((value, writes))
        })
        .await
    }

    /// Returns the secret that a setting in `spec` calls `name`, with its content, which must never reach a
    /// client.
    pub fn unredacted_secret_of_spec(&self, spec: &ServiceSpec, name: &str) -> Option<Secret> {
        labels::references::find_secret_for_spec(&self.store_snapshot(), spec, name).cloned()
    }
}
