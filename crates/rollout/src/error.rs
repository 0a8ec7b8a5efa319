//! Why a request or a step has failed.

/// Precedes a daemon's message, as in Docker's client.
pub const DAEMON_ERROR_PREFIX: &str = "Error response from daemon: ";

pub type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{report}{}", .next_step.as_ref().map(|step| format!("\n{step}")).unwrap_or_default())]
pub struct Error {
    pub report: String,
    /// Advice that does not apply if the caller rolls back.
    pub next_step: Option<String>,
    /// The HTTP status, if the daemon has responded with this error.
    pub status: Option<u16>,
}

impl Error {
    pub fn new(report: impl Into<String>) -> Self {
        Self { report: report.into(), next_step: None, status: None }
    }

    pub fn of_response(status: u16, message: &str) -> Self {
        Self { status: Some(status), ..Self::new(format!("{DAEMON_ERROR_PREFIX}{message}")) }
    }

    pub(crate) fn context(self, doing: impl std::fmt::Display) -> Self {
        Self { report: format!("{doing}: {}", self.report), ..self }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == Some(404)
    }

    /// Whether the caller's identity has been removed, or has expired.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.status == Some(401)
    }

    pub(crate) fn is_unavailable(&self) -> bool {
        self.status == Some(503)
    }

    /// Whether the request is known to have had no effect.
    pub(crate) fn is_refusal(&self) -> bool {
        self.status.is_some_and(|status| status < 500)
    }
}

/// The parser's message is left out, because it may quote a password.
impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::new(format!("unexpected JSON at line {}, column {}", error.line(), error.column()))
    }
}
