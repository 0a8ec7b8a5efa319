//! Shim errors and how they are reported.

use std::io::Write;
use std::path::PathBuf;

/// A failure of the shim (the helper process that launches and supervises a container or exec), as opposed to a failure
/// of the supervised process.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    #[error("{step}: {source}")]
    System { step: &'static str, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    Json { path: PathBuf, source: serde_json::Error },
    /// The engine disconnected before telling the shim to start the process.
    #[error("the engine closed the start channel")]
    Abandoned,
}

impl ShimError {
    /// Returns a `map_err` closure that names the failed step.
    pub fn for_failed_step<E: Into<std::io::Error>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::System { step, source: source.into() }
    }
}

/// Logs any error and returns the exit status for the shim process itself. The status is 0 even if the container's
/// process failed, because the engine reads the container's exit code from the files in the run directory.
pub fn log_error_and_return_exit_code(outcome: Result<(), ShimError>) -> u8 {
    u8::from(outcome.inspect_err(|error| log_error(&error.to_string())).is_err())
}

/// Writes an error message to standard error. A shim's standard error is a file in its run directory, which the engine
/// reads when a start fails.
pub(crate) fn log_error(text: &str) {
    // A failure here cannot be reported anywhere.
    let _ = writeln!(std::io::stderr(), "skep shim: {text}");
}
