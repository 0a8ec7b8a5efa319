//! Keeps an order and its certificate's key in a secret until the CA has decided, so that the next attempt or the next
//! leader goes on with it. An order that is dropped may still yield a certificate, which counts against the CA's limits.

use crate::DIRECTORY_LABEL;
use crate::hosts::Challenge;
use crate::orders::context::OrderContext;
use crate::records::order_secret_name;
use rcgen::KeyPair;
use skep_manager::control::InternalSecretChange;
use skep_model::Result;
use skep_model::secret::SecretSpec;
use std::collections::BTreeMap;
use std::time::Duration;

const CHALLENGE_LABEL: &str = "skep.acme-challenge";
/// An order that is still open after this time is taken for stuck.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

pub(super) async fn save(
    context: &OrderContext,
    host: &str,
    challenge: &Challenge,
    url: &str,
    key: &KeyPair,
) -> Result<()> {
    let secret = SecretSpec {
        name: order_secret_name(host),
        labels: labels(context, challenge),
        data: format!("{url}\n{}", key.serialize_pem()).into(),
        ..SecretSpec::default()
    };
    context.control.put_internal_secret(secret).await
}

/// Returns the order's URL and key, unless it is too old, unreadable, or for another CA or challenge.
pub(super) fn load(context: &OrderContext, host: &str, challenge: &Challenge) -> Option<(String, KeyPair)> {
    let secret = context.control.unredacted_secret(&order_secret_name(host), None)?;
    let is_same = labels(context, challenge).iter().all(|(name, value)| secret.spec.labels.get(name) == Some(value));
    if !is_same || skep_os::now().duration_since(secret.meta.updated_at) > AGE_MAX {
        return None;
    }
    let (url, pem) = str::from_utf8(&secret.spec.data).ok()?.split_once('\n')?;
    Some((url.to_owned(), KeyPair::from_pem(pem).ok()?))
}

pub(super) async fn remove(context: &OrderContext, host: &str) {
    let removal = || vec![InternalSecretChange::Remove(order_secret_name(host))];
    if let Err(error) = Box::pin(context.control.change_internal_secrets(|_| Ok(((), removal())))).await {
        tracing::debug!(host, %error, "a failed order stays stored until the next attempt");
    }
}

fn labels(context: &OrderContext, challenge: &Challenge) -> BTreeMap<String, String> {
    [(DIRECTORY_LABEL.into(), context.acme.directory.clone()), (CHALLENGE_LABEL.into(), challenge.name().into())].into()
}
