//! Errors of a shim, and where they go.

use std::io::Write;
use std::path::PathBuf;

/// A failure of the shim itself.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    #[error("{step}: {source}")]
    System { step: &'static str, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    Json { path: PathBuf, source: serde_json::Error },
    /// The engine went away before it said go.
    #[error("the engine closed the start channel")]
    Abandoned,
}

impl ShimError {
    /// For `map_err`: names the step that failed.
    pub fn at<E: Into<std::io::Error>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::System { step, source: source.into() }
    }
}

/// Reports a failure, and returns the exit status of the shim itself. That is 0 even if the process failed: the
/// engine reads that from the records.
pub fn exit_status(outcome: Result<(), ShimError>) -> u8 {
    u8::from(outcome.inspect_err(|error| complain(&error.to_string())).is_err())
}

/// Writes to standard error: a file in the run directory, which the engine reads when a start fails.
pub(crate) fn complain(text: &str) {
    // There is nobody left to tell if this fails.
    let _ = writeln!(std::io::stderr(), "skep shim: {text}");
}
