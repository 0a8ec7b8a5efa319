//! Maintains the secrets that the nodes' proxies need: a certificate for each host name, and the peer certificate that
//! they use with each other.

mod acme;
mod cleanup;
mod context;
mod decision;
mod dns;
mod name_check;
mod renewal;
mod reports;
mod responders;

pub use cleanup::clean_up_certificates;
pub use context::OrderContext;
pub use renewal::keep_certificate_renewed;
pub use reports::{is_certificate_topic, report_certificate_problems};

use crate::hosts::{Challenge, HostSource, list_hosts};
use rcgen::{CertificateParams, KeyPair};
use skep_jobs::TICK;
use skep_manager::ControlApi;
use skep_model::Error;
use skep_model::https_routing::{PEER_NAME, PEER_SECRET};
use skep_model::secret::SecretSpec;
use skep_model::service::Service;
use std::sync::Arc;

/// Lists the hosts whose certificates are ordered, each with its challenge. A DNS challenge holds the full name of the
/// provider's secret.
pub fn hosts_to_order(control: &ControlApi, services: &[Arc<Service>]) -> Vec<(String, Challenge)> {
    let ordered = list_hosts(services).into_iter().filter_map(|(name, host)| match host.source {
        HostSource::Acme(Challenge::Dns(label)) => {
            let secret = control.unredacted_secret(&label, Some(&host.owner));
            Some((name, Challenge::Dns(secret.map_or(label, |secret| secret.spec.name))))
        }
        HostSource::Acme(challenge) => Some((name, challenge)),
        HostSource::None | HostSource::Wildcard(_) | HostSource::Secret(_) => None,
    });
    ordered.collect()
}

/// Creates the certificate with which the proxies authenticate each other, whenever it is missing.
pub async fn ensure_proxy_peer_certificate(context: &OrderContext) {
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
