//! Handles and helpers that all chores use.

use skep_engine::Engine;
use skep_manager::Control;
use skep_model::id::ServiceId;
use skep_model::{Error, Result};
use skep_tls::Trust;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Pause of a chore that waits for a time, or for a change in the store.
pub(crate) const TICK: Duration = Duration::from_secs(1);
const CONNECT_MAX: Duration = Duration::from_secs(15);
/// Default timeout of a request with its response.
const REQUEST_MAX: Duration = Duration::from_secs(600);
/// Characters of a reason that are stored; most are another server's words.
const TROUBLE_LENGTH_MAX: usize = 600;

/// The certificate authority that the leader asks.
#[derive(Debug, Clone)]
pub struct AcmeSettings {
    /// URL of its directory.
    pub directory: String,
    /// Contact of the account; may be empty.
    pub email: String,
    /// PEM file with further authorities to trust for that URL.
    pub ca: Option<PathBuf>,
}

pub(crate) struct Context {
    pub(crate) engine: Engine,
    pub(crate) control: Control,
    pub(crate) acme: AcmeSettings,
    /// Held while the ACME account is looked up or made: all hosts share one.
    pub(crate) account: tokio::sync::Mutex<()>,
}

impl Context {
    pub(crate) fn new(engine: Engine, control: Control, acme: AcmeSettings) -> Self {
        Self { engine, control, acme, account: Default::default() }
    }

    /// Shows a chore's failure in `service why` and the log, or takes it away.
    pub(crate) async fn note(&self, service: &ServiceId, topic: &str, outcome: &Result<()>) {
        let reason =
            outcome.as_ref().err().map(|error| error.message.chars().take(TROUBLE_LENGTH_MAX).collect::<String>());
        let Ok(present) = self.control.service(service.as_str()) else { return };
        if let Some(reason) = reason.as_ref().filter(|reason| present.troubles.get(topic) != Some(reason)) {
            tracing::warn!(service = present.spec.name, reason, "{topic} failed");
        }
        let note = |service: &mut skep_model::service::Service| match &reason {
            Some(reason) => drop(service.troubles.insert(topic.to_owned(), reason.clone())),
            None => drop(service.troubles.remove(topic)),
        };
        // Without a majority nothing is shown; the next leader finds the failure anew.
        drop(self.control.note_service(service, &note).await);
    }
}

/// Builds a client that trusts this machine's authorities and those in `ca`, and follows no redirect.
pub(crate) fn http_client(ca: Option<&Path>) -> Result<reqwest::Client> {
    let tls =
        skep_tls::client(Trust::MachineAnd(ca.map(skep_tls::certificates).transpose()?.unwrap_or_default()), None)?;
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls).redirect(reqwest::redirect::Policy::none());
    let builder = builder.user_agent(concat!("skep/", env!("CARGO_PKG_VERSION"))).connect_timeout(CONNECT_MAX);
    builder.timeout(REQUEST_MAX).build().map_err(|error| Error::internal(error.to_string()))
}

/// Builds a path with a query.
pub(crate) fn path(path: &str, query: &[(&str, &str)]) -> String {
    format!("{path}?{}", url::form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish())
}
