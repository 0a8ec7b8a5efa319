//! Records the failures of jobs on their services.

use skep_manager::ControlApi;
use skep_model::Result;
use skep_model::id::ServiceId;
use skep_model::service::Service;

/// Maximum number of characters stored for a background job's error message. The limit is needed because most messages
/// quote another server's response.
pub const TROUBLE_LENGTH_MAX: usize = 600;

/// Logs a background job's error and stores it on the service under the key `topic`, where `skep service why` shows
/// it. If the job succeeded, removes the stored error instead.
pub async fn record_job_outcome(control: &ControlApi, service: &ServiceId, topic: &str, outcome: &Result<()>) {
    let reason = outcome.as_ref().err().map(|error| error.message.chars().take(TROUBLE_LENGTH_MAX).collect::<String>());
    let Ok(present) = control.service(service.as_str()) else { return };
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
    if let Err(error) = control.update_service_status(service, &note).await {
        tracing::debug!(%error, topic, "cannot store the outcome of a job");
    }
}
