//! Registry errors and their conversion to user-facing errors.

use reqwest::header::HeaderMap;
use serde::Deserialize;
use skep_model::image::ImageReference;
use skep_model::{Error, ErrorKind};
use std::time::Duration;

/// The result of a registry request.
pub type RegistryResult<T> = Result<T, RegistryError>;

/// The period of Docker Hub's limit of pulls.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(6 * 3600);
/// A transfer that is asked to wait for longer fails instead.
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(60);
const BODY_SHOWN_CHARACTERS: usize = 200;
const DENIED_WITHOUT_REASON: &str = "denied: requested access to the resource is denied";

/// The reason why a registry request or a transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The registry did not respond, or the connection broke.
    #[error("{0}")]
    Unreachable(String),
    /// A 401 or 403 response, with the registry's message.
    #[error("{0}")]
    Denied(String),
    /// The credentials themselves are wrong.
    #[error("{0}")]
    BadCredentials(String),
    /// A 404 response, with the registry's error code.
    #[error("{text}")]
    NotFound { code: String, text: String },
    /// Any other unsuccessful response.
    #[error("{text}")]
    Refused { status: u16, text: String, retry_after: Duration },
    /// The transferred content is too large, does not match its digest, or cannot be stored.
    #[error("{0}")]
    Content(Error),
    #[error("the client stopped reading the progress")]
    Cancelled,
    #[error("{0}")]
    Other(Error),
}

impl From<Error> for RegistryError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl From<RegistryError> for Error {
    fn from(failure: RegistryError) -> Self {
        failure.into_error_without_image_name()
    }
}

#[derive(Debug, Default, Deserialize)]
struct ErrorResponse {
    #[serde(default)]
    errors: Vec<ErrorResponseEntry>,
    /// The error message from an authentication token server, which uses this field instead of a registry's list of
    /// errors.
    #[serde(default)]
    details: String,
}

#[derive(Debug, Deserialize)]
struct ErrorResponseEntry {
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: String,
}

impl RegistryError {
    /// Creates a failure from an unsuccessful response.
    pub(crate) fn from_response(status: u16, headers: &HeaderMap, body: &[u8]) -> Self {
        let envelope: ErrorResponse = serde_json::from_slice(body).unwrap_or_default();
        let first = envelope.errors.first();
        let code = first.map(|error| error.code.clone()).unwrap_or_default();
        let text = match first {
            Some(error) => {
                let words = error.code.to_ascii_lowercase().replace('_', " ");
                if error.message.is_empty() { words } else { format!("{words}: {}", error.message) }
            }
            None if !envelope.details.is_empty() => match status {
                401 | 403 => format!("unauthorized: {}", envelope.details),
                _ => format_unparsed_error_body(status, envelope.details.as_bytes()),
            },
            None => format_unparsed_error_body(status, body),
        };
        match status {
            401 | 403 => Self::Denied(text),
            404 => Self::NotFound { code, text },
            _ => {
                let retry_after = skep_http_client::retry_after(headers, RETRY_AFTER_MAX).unwrap_or_default();
                Self::Refused { status, text, retry_after }
            }
        }
    }

    /// Creates the failure for content that exceeds a limit or is not what was requested.
    pub(crate) fn invalid_content(message: String) -> Self {
        Self::Content(Error::invalid(message))
    }

    /// Whether a login was refused by a response without a body, such as that to a HEAD request.
    pub fn lacks_reason(&self) -> bool {
        matches!(self, Self::BadCredentials(text) if text == DENIED_WITHOUT_REASON)
    }

    /// Returns how long the registry has asked to wait, or zero.
    pub fn retry_after(&self) -> Duration {
        if let Self::Refused { retry_after, .. } = self { *retry_after } else { Duration::ZERO }
    }

    /// Whether the failure is transient and worth retrying.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Refused { status, retry_after, .. } => {
                matches!(status, 408 | 429 | 500..) && *retry_after <= TRANSFER_PAUSE_MAX
            }
            Self::Denied(_)
            | Self::BadCredentials(_)
            | Self::NotFound { .. }
            | Self::Content(_)
            | Self::Cancelled
            | Self::Other(_) => false,
        }
    }

    /// Converts the failure to Docker's error message for a pull of `reference`.
    pub fn into_pull_error(self, reference: &ImageReference) -> Error {
        let name = reference.familiar_name();
        match self {
            Self::Denied(cause) => Error::not_found(format!(
                "pull access denied for {name}, repository does not exist or may require 'docker login': {cause}"
            )),
            Self::NotFound { code, text } if code == "NAME_UNKNOWN" => {
                Error::not_found(format!("repository {name} not found: {text}"))
            }
            Self::NotFound { text, .. } => {
                Error::not_found(format!("manifest for {} not found: {text}", reference.to_familiar_string()))
            }
            other => other.into_error_without_image_name(),
        }
    }

    /// Converts the failure to an error that mentions no particular image.
    pub fn into_error_without_image_name(self) -> Error {
        match self {
            Self::Denied(cause) => Error::forbidden(cause),
            Self::BadCredentials(cause) => Error::unauthenticated(cause),
            Self::NotFound { text, .. } => Error::not_found(text),
            Self::Unreachable(text) | Self::Refused { text, .. } => Error::internal(text),
            Self::Cancelled => Error::new(ErrorKind::Internal, "context canceled"),
            Self::Content(error) | Self::Other(error) => error,
        }
    }
}

/// Formats an error response of unknown format for the user.
fn format_unparsed_error_body(status: u16, body: &[u8]) -> String {
    let text: String = String::from_utf8_lossy(body).trim().chars().take(BODY_SHOWN_CHARACTERS).collect();
    match (status, text.is_empty()) {
        (401 | 403, true) => DENIED_WITHOUT_REASON.to_owned(),
        (404, true) => "manifest unknown: manifest unknown".to_owned(),
        (404, false) => format!("the 404 response is not a registry's, so check the address and any proxy: {text}"),
        (_, true) => format!("received unexpected HTTP status: {status}"),
        (_, false) => format!("received unexpected HTTP status: {status}: {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(status: u16, body: &str, kind: ErrorKind, text: &str) {
        let reference = ImageReference::parse("127.0.0.1:5000/a:1").unwrap();
        let error =
            RegistryError::from_response(status, &HeaderMap::new(), body.as_bytes()).into_pull_error(&reference);
        assert_eq!((error.kind, error.message.as_str()), (kind, text));
    }

    #[test]
    fn responses_become_dockers_texts() {
        check(
            404,
            r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown","detail":{"Tag":"1"}}]}"#,
            ErrorKind::NotFound,
            "manifest for 127.0.0.1:5000/a:1 not found: manifest unknown: manifest unknown",
        );
        check(
            401,
            r#"{"errors":[{"code":"DENIED","message":"requested access to the resource is denied"}]}"#,
            ErrorKind::NotFound,
            "pull access denied for 127.0.0.1:5000/a, repository does not exist or may require 'docker login': \
             denied: requested access to the resource is denied",
        );
        check(429, r#"{"details":"wait"}"#, ErrorKind::Internal, "received unexpected HTTP status: 429: wait");
        check(500, "oops\n", ErrorKind::Internal, "received unexpected HTTP status: 500: oops");
        check(
            404,
            "<html>",
            ErrorKind::NotFound,
            "manifest for 127.0.0.1:5000/a:1 not found: the 404 response is not a registry's, so check the address and \
             any proxy: <html>",
        );
        check(
            404,
            "",
            ErrorKind::NotFound,
            "manifest for 127.0.0.1:5000/a:1 not found: manifest unknown: manifest unknown",
        );
    }
}
