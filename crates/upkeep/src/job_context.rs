//! Handles and helpers shared by the leader's background jobs.

use skep_engine::Engine;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::ServiceId;
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_tls::ServerTrustPolicy;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};

/// Polling interval of a job that waits for a point in time or for a change in the store.
pub(crate) const TICK: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Default timeout for a request, including its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of characters stored for a background job's error message. The limit is needed because most messages
/// quote another server's response.
pub(crate) const TROUBLE_LENGTH_MAX: usize = 600;
const ORDERS_AT_ONCE_MAX: usize = 8;
const LOOKUPS_AT_ONCE_MAX: usize = 32;

/// Settings for the ACME certificate authority from which the leader orders certificates.
#[derive(Debug, Clone)]
pub struct AcmeSettings {
    /// The URL of the ACME directory.
    pub directory: String,
    /// The contact address of the ACME account. May be empty.
    pub email: String,
    /// A PEM file with additional CA certificates to trust for the directory URL.
    pub ca: Option<PathBuf>,
    pub external_account: Option<ExternalAccount>,
    /// The most orders in any three hours.
    pub order_limit: u32,
}

/// An account that the user has with the CA, to which a new ACME account is bound (RFC 8555, 7.3.4).
#[derive(Debug, Clone)]
pub struct ExternalAccount {
    pub key_id: String,
    /// A file with the HMAC key in Base64. It is read only when an ACME account is created.
    pub key_file: PathBuf,
}

/// What the jobs of all hosts' certificates share.
pub(crate) struct CertificateLocks {
    /// Held while the ACME account is looked up or created.
    pub(crate) account: Mutex<()>,
    /// Held while the state of orders is written, so that the writes do not conflict over the account's limits.
    pub(crate) records: Mutex<()>,
    /// The orders that are likely to succeed. The others have their own permits, because they often take long.
    pub(crate) orders: Semaphore,
    pub(crate) doubtful_orders: Semaphore,
    /// Checks of names, and requests for renewal information.
    pub(crate) lookups: Semaphore,
    domains: Mutex<BTreeMap<String, Weak<Mutex<()>>>>,
}

impl CertificateLocks {
    fn new() -> Self {
        Self {
            account: Mutex::default(),
            records: Mutex::default(),
            orders: Semaphore::new(ORDERS_AT_ONCE_MAX),
            doubtful_orders: Semaphore::new(ORDERS_AT_ONCE_MAX),
            lookups: Semaphore::new(LOOKUPS_AT_ONCE_MAX),
            domains: Mutex::default(),
        }
    }

    /// Returns the lock for the TXT record of `host`. A name and its wildcard share that record's name, and some
    /// providers keep only one value for it.
    pub(crate) async fn txt_record(&self, host: &str) -> Arc<Mutex<()>> {
        let mut domains = self.domains.lock().await;
        domains.retain(|_, lock| lock.strong_count() > 0);
        let known = domains.entry(host.trim_start_matches("*.").to_owned()).or_default();
        let lock = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lock);
        lock
    }
}

pub(crate) struct JobContext {
    pub(crate) engine: Engine,
    pub(crate) control: ControlApi,
    pub(crate) acme: AcmeSettings,
    pub(crate) certificate_locks: CertificateLocks,
}

impl JobContext {
    pub(crate) fn new(engine: Engine, control: ControlApi, acme: AcmeSettings) -> Self {
        Self { engine, control, acme, certificate_locks: CertificateLocks::new() }
    }

    /// Logs a background job's error and stores it on the service under the key `topic`, where `skep service why` shows
    /// it. If the job succeeded, removes the stored error instead.
    pub(crate) async fn record_job_outcome(&self, service: &ServiceId, topic: &str, outcome: &Result<()>) {
        let reason =
            outcome.as_ref().err().map(|error| error.message.chars().take(TROUBLE_LENGTH_MAX).collect::<String>());
        let Ok(present) = self.control.service(service.as_str()) else { return };
        if let Some(reason) = reason.as_ref().filter(|reason| present.troubles.get(topic) != Some(reason)) {
            tracing::warn!(service = present.spec.name, reason, "{topic} failed");
        }
        let note = |service: &mut Service| match &reason {
            Some(reason) => {
                service.troubles.insert(topic.to_owned(), reason.clone());
            }
            None => {
                service.troubles.remove(topic);
            }
        };
        // Without a quorum the failure cannot be stored. The next leader detects it again.
        if let Err(error) = self.control.update_service_status(service, &note).await {
            tracing::debug!(%error, topic, "cannot store the outcome of a job");
        }
    }
}

/// Lists the services whose labels this version understands and has validated.
pub(crate) fn supported_services(control: &ControlApi) -> Vec<Arc<Service>> {
    let mut services = control.services();
    services.retain(|service| (FeatureLevel::INVENTORIES..=FeatureLevel::OWN).contains(&service.level));
    services
}

/// Builds an HTTP client that trusts the system's CA certificates and those in `ca`, and does not follow redirects.
pub(crate) fn build_http_client(ca: Option<&Path>) -> Result<reqwest::Client> {
    let tls = skep_tls::build_client_config(
        ServerTrustPolicy::SystemAnd(ca.map(skep_tls::read_pem_certificates).transpose()?.unwrap_or_default()),
        None,
    )?;
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls).redirect(reqwest::redirect::Policy::none());
    let builder = builder.user_agent(concat!("skep/", env!("CARGO_PKG_VERSION"))).connect_timeout(CONNECT_TIMEOUT);
    builder.timeout(REQUEST_TIMEOUT).build().map_err(|error| Error::internal(error.to_string()))
}

/// Appends a URL-encoded query to a path.
pub(crate) fn path_with_query(path: &str, query: &[(&str, &str)]) -> String {
    format!("{path}?{}", url::form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish())
}
