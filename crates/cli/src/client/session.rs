//! Lets the waits and operations of `skep_rollout` use this client and its terminal.

use super::{ApiError, Client, RequestPayload, error_hints};
use crate::CommandError;
use http_body_util::BodyExt;
use skep_api_types::operation::LineKind;
use skep_rollout::{DAEMON_ERROR_PREFIX, Error, Request, Session};

impl Client {
    /// Returns a client that hides the progress of tasks if `is_quiet` is set.
    pub(crate) fn quiet(&self, is_quiet: bool) -> Self {
        Self { is_quiet, ..self.clone() }
    }
}

#[async_trait::async_trait]
impl Session for Client {
    async fn request(&self, request: Request<'_>) -> skep_rollout::Result<Vec<u8>> {
        let Request { method, path, registry_auth, body } = request;
        let headers = Vec::from_iter(registry_auth.map(|auth| ("X-Registry-Auth", auth.to_owned())));
        let payload = if body.is_null() { RequestPayload::Empty } else { RequestPayload::Json(body) };
        let response = self.send(method, path, &headers, payload).await.map_err(|error| match error {
            CommandError::Api(ApiError { status, message }) => Error::of_response(status, &message),
            other => Error::new(other.to_string()),
        })?;
        let body = response.into_body().collect().await.map_err(|error| Error::new(error.to_string()))?;
        Ok(body.to_bytes().into())
    }

    fn print(&self, kind: LineKind, text: String) {
        match kind {
            LineKind::Progress if self.is_quiet => {}
            LineKind::Change | LineKind::Progress => println!("{text}"),
            LineKind::Notice => eprintln!("{}", with_hint(text)),
        }
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        match (error.status, error.report.strip_prefix(DAEMON_ERROR_PREFIX)) {
            (Some(status), Some(message)) => ApiError { status, message: message.to_owned() }.into(),
            _ => anyhow::anyhow!(with_hint(error.to_string())).into(),
        }
    }
}

fn with_hint(text: String) -> String {
    if text.contains(DAEMON_ERROR_PREFIX) { error_hints::format_with_hint(&text) } else { text }
}
