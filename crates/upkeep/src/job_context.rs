//! Handles and helpers shared by the leader's background jobs.

use skep_engine::Engine;
use skep_manager::ControlApi;
use skep_model::id::ServiceId;
use skep_model::{Error, Result};
use skep_tls::ServerTrustPolicy;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Polling interval of a job that waits for a point in time or for a change in the store.
pub(crate) const TICK: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Default timeout for a request, including its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of characters stored for a background job's error message. The limit is needed because most messages
/// quote another server's response.
const TROUBLE_LENGTH_MAX: usize = 600;

/// Settings for the ACME certificate authority from which the leader orders certificates.
#[derive(Debug, Clone)]
pub struct AcmeSettings {
    /// The URL of the ACME directory.
    pub directory: String,
    /// The contact address of the ACME account. May be empty.
    pub email: String,
    /// A PEM file with additional CA certificates to trust for the directory URL.
    pub ca: Option<PathBuf>,
}

pub(crate) struct JobContext {
    pub(crate) engine: Engine,
    pub(crate) control: ControlApi,
    pub(crate) acme: AcmeSettings,
    /// Held while the ACME account is looked up or created, because all hosts share one account.
    pub(crate) account: tokio::sync::Mutex<()>,
}

impl JobContext {
    pub(crate) fn new(engine: Engine, control: ControlApi, acme: AcmeSettings) -> Self {
        Self { engine, control, acme, account: Default::default() }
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
        let note = |service: &mut skep_model::service::Service| match &reason {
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
