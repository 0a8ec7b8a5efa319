//! The swarm's ACME account, which all hosts share.

use super::acme_error;
use super::transport::Transport;
use crate::DIRECTORY_LABEL;
use crate::acme_settings::ExternalAccount;
use crate::orders::context::OrderContext;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::{Account, ExternalAccountKey, NewAccount};
use skep_model::https_routing::{ACCOUNT_SECRET, THUMBPRINT_LABEL};
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};

/// Returns the stored account, or creates one. `lost` is an account that the CA no longer accepts.
pub(super) async fn load_or_create(
    context: &OrderContext,
    transport: &Transport,
    lost: Option<&Account>,
) -> Result<Account> {
    let _alone = context.locks.account.lock().await;
    let stored = context.control.unredacted_secret(ACCOUNT_SECRET, None).filter(|secret| {
        let label = |key| secret.spec.labels.get(key).map(String::as_str);
        label(DIRECTORY_LABEL) == Some(&context.acme.directory)
            && lost.is_none_or(|lost| label(THUMBPRINT_LABEL) != Some(lost.key_thumbprint()))
    });
    match stored.map(|secret| serde_json::from_slice(&secret.spec.data)) {
        Some(Ok(credentials)) => {
            let builder = Account::builder_with_http(Box::new(transport.clone()));
            return builder.from_credentials(credentials).await.map_err(acme_error);
        }
        // The parser's message could quote the account's key.
        Some(Err(_)) => {
            tracing::warn!(secret = ACCOUNT_SECRET, "the stored ACME account is unreadable: creating a new one");
        }
        None if lost.is_some() => tracing::warn!("the CA no longer accepts the ACME account: creating a new one"),
        None => {}
    }
    create(context, transport).await
}

/// Whether the CA has forgotten or deactivated the account.
pub(super) fn is_lost(error: &instant_acme::Error) -> bool {
    let is_deactivated = |error: &instant_acme::Error| error.to_string().contains("deactivated");
    has_problem_type(error, "accountDoesNotExist") || (has_problem_type(error, "unauthorized") && is_deactivated(error))
}

fn has_problem_type(error: &instant_acme::Error, name: &str) -> bool {
    let instant_acme::Error::Api(problem) = error else { return false };
    problem.r#type.as_deref().and_then(|urn| urn.strip_prefix("urn:ietf:params:acme:error:")) == Some(name)
}

async fn create(context: &OrderContext, transport: &Transport) -> Result<Account> {
    let settings = &context.acme;
    let external = match &settings.external_account {
        Some(external) => Some(read_external_key(external).await?),
        None => None,
    };
    let address = format!("mailto:{}", settings.email);
    let contact = if settings.email.is_empty() { Vec::new() } else { vec![address.as_str()] };
    let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
    let builder = Account::builder_with_http(Box::new(transport.clone()));
    let created = builder.create(&new, settings.directory.clone(), external.as_ref()).await;
    let (account, credentials) = created.map_err(|error| {
        let advice = match &error {
            _ if has_problem_type(&error, "externalAccountRequired") => {
                "; set acme-eab-key-id and acme-eab-key-file on all managers"
            }
            instant_acme::Error::Api(_) if external.is_some() => "; check acme-eab-key-id and acme-eab-key-file",
            _ => "",
        };
        Error::unavailable(format!("cannot create an account: {}{advice}", acme_error(error).message))
    })?;
    let labels = [(DIRECTORY_LABEL, settings.directory.as_str()), (THUMBPRINT_LABEL, account.key_thumbprint())];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let data = serde_json::to_vec(&credentials).map_err(|error| Error::internal(error.to_string()))?;
    let secret = SecretSpec { name: ACCOUNT_SECRET.into(), labels, data, ..SecretSpec::default() };
    context.control.put_internal_secret(secret).await?;
    Ok(account)
}

async fn read_external_key(external: &ExternalAccount) -> Result<ExternalAccountKey> {
    let invalid = |why: &str| Error::invalid(format!("acme-eab-key-file {}: {why}", external.key_file.display()));
    let text = tokio::fs::read_to_string(&external.key_file).await.map_err(|error| invalid(&error.to_string()))?;
    // CAs hand the key out in either alphabet, with or without padding.
    let key = URL_SAFE_NO_PAD.decode(text.trim().trim_end_matches('=').replace('+', "-").replace('/', "_"));
    let key = key.ok().filter(|key| !key.is_empty()).ok_or_else(|| invalid("it must hold only the key, in Base64"))?;
    Ok(ExternalAccountKey::new(external.key_id.clone(), &key))
}
