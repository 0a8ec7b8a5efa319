//! Stores a job's state as JSON in an internal secret, which managers of every version replicate.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_manager::control::InternalSecretChange;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::{Error, Result};

/// Reads the state in a secret. A missing or unreadable secret counts as the initial state, so that it never stops
/// the job.
pub fn decode<T: DeserializeOwned + Default>(secret: Option<&Secret>) -> T {
    let Some(secret) = secret else { return T::default() };
    serde_json::from_slice(&secret.spec.data).unwrap_or_else(|error| {
        tracing::debug!(secret = secret.spec.name, kind = ?error.classify(), "the state of a job is unreadable");
        T::default()
    })
}

/// Returns the change that stores `value` in the secret `name`.
///
/// # Errors
/// `value` has no JSON form.
pub fn put_json(name: &str, value: &impl Serialize) -> Result<InternalSecretChange> {
    let data = serde_json::to_vec(value).map_err(|error| Error::internal(error.to_string()))?;
    Ok(InternalSecretChange::Put(SecretSpec { name: name.to_owned(), data, ..SecretSpec::default() }))
}
