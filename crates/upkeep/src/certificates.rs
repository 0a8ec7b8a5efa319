//! Maintains the secrets that the nodes' proxies need: a certificate for each host name, and the peer certificate that
//! they use with each other.

use crate::acme;
use crate::job_context::{JobContext, TICK};
use rcgen::{CertificateParams, KeyPair};
use skep_identity::{ValidityPeriod, leaf_certificate_validity};
use skep_manager::service_https_routes;
use skep_model::https_routing::{PEER_NAME, PEER_SECRET, SECRET_LABEL, certificate_secret_name};
use skep_model::id::ServiceId;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::{Error, Result};
use skep_os::now;
use skep_recurring::Backoff;
use skep_tls::TlsIdentity;
use std::time::Duration;

pub(crate) const USER_CERTIFICATE_TOPIC: &str = "own certificate";
/// The label on a certificate's secret that holds its expiry time.
const EXPIRY_LABEL: &str = "skep.expires";
/// Back-off between failed ACME certificate orders. It is long because public certificate authorities allow only a few
/// failed validations per hour.
const ORDER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(1800));
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A user-provided certificate is reported as a problem once it expires within this time.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 3600);

pub(crate) fn status_key_for_certificate_error(host: &str) -> String {
    format!("certificate of {host}")
}

fn certificate_validity(secret: &Secret) -> Result<ValidityPeriod> {
    Ok(leaf_certificate_validity(&String::from_utf8_lossy(&secret.spec.data))?)
}

/// Creates the certificate with which the proxies authenticate each other, whenever it is missing.
pub(crate) async fn ensure_proxy_peer_certificate(context: &JobContext) {
    loop {
        if context.control.unredacted_secret(PEER_SECRET, None).is_none() {
            let make = || {
                let key = KeyPair::generate()?;
                let certificate = CertificateParams::new([PEER_NAME.to_owned()])?.self_signed(&key)?;
                Ok::<_, rcgen::Error>(certificate.pem() + &key.serialize_pem())
            };
            let stored = match make() {
                Ok(pem) => {
                    context
                        .control
                        .put_internal_secret(SecretSpec {
                            name: PEER_SECRET.into(),
                            data: pem.into(),
                            ..SecretSpec::default()
                        })
                        .await
                }
                Err(error) => Err(Error::internal(error.to_string())),
            };
            stored.unwrap_or_else(|error| tracing::warn!(%error, "cannot create the proxies' peer certificate yet"));
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Keeps the HTTPS certificate for `host` valid. Orders a new one whenever there is none from the configured ACME
/// authority, or the current one is two thirds through its lifetime.
pub(crate) async fn keep_certificate_renewed(context: &JobContext, host: &str) {
    let name = certificate_secret_name(host);
    let mut backoff = ORDER_BACKOFF;
    loop {
        let present = context.control.unredacted_secret(&name, None);
        let present =
            present.filter(|secret| secret.spec.labels.get(acme::DIRECTORY_LABEL) == Some(&context.acme.directory));
        let is_fresh = |life: ValidityPeriod| {
            now() < life.not_before.saturating_add(life.not_after.duration_since(life.not_before) * 2 / 3)
        };
        let outcome = match present.is_some_and(|secret| certificate_validity(&secret).is_ok_and(is_fresh)) {
            true => Ok(()),
            false => {
                tracing::debug!("the certificate is missing or due for renewal");
                renew_certificate(context, host, &name).await
            }
        };
        for service in context
            .control
            .services()
            .iter()
            .filter(|service| service_https_routes(service).iter().any(|route| route.host == host))
        {
            if service.spec.labels.get(SECRET_LABEL).is_none_or(|name| name.trim().is_empty()) {
                context.record_job_outcome(&service.id, &status_key_for_certificate_error(host), &outcome).await;
            }
        }
        if outcome.is_ok() {
            backoff.reset();
        }
        tokio::time::sleep(if outcome.is_ok() { POLL_INTERVAL } else { backoff.next_delay() }).await;
    }
}

async fn renew_certificate(context: &JobContext, host: &str, name: &str) -> Result<()> {
    let pem = Box::pin(acme::order_certificate(context, host)).await?;
    let expiry = leaf_certificate_validity(&pem)?.not_after.to_rfc3339();
    tracing::info!(host, expiry, "a host has a new certificate");
    let labels =
        [(acme::DIRECTORY_LABEL.to_owned(), context.acme.directory.clone()), (EXPIRY_LABEL.to_owned(), expiry)];
    context
        .control
        .put_internal_secret(SecretSpec {
            name: name.into(),
            labels: labels.into(),
            data: pem.into(),
            ..SecretSpec::default()
        })
        .await
}

/// Reports a problem on the service if its user-provided certificate is unusable or about to expire.
pub(crate) async fn report_user_certificate_problems(context: &JobContext, id: &ServiceId) {
    while let Ok(service) = context.control.service(id.as_str()) {
        let name = service.spec.labels.get(SECRET_LABEL).map_or("", |name| name.trim());
        let check = || {
            let secret = context.control.unredacted_secret(name, Some(&service));
            let secret = secret.ok_or_else(|| Error::not_found(format!("secret not found: {name}")))?;
            skep_tls::build_server_config(
                TlsIdentity::from_pem(&secret.spec.data, &secret.spec.data, &format!("secret {name}"))?,
                None,
            )?;
            match certificate_validity(&secret)?.not_after {
                end if end.duration_since(now()) > EXPIRY_WARNING => Ok(()),
                end => Err(Error::invalid(format!(
                    "it holds until {}: renew it with skep secret update",
                    end.to_rfc3339()
                ))),
            }
        };
        context.record_job_outcome(id, USER_CERTIFICATE_TOPIC, &check()).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
