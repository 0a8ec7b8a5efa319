//! Errors of a shim before its process runs.

pub(crate) use skep_monitor::ShimError;

/// Why the process could not be started, with the exit code a shell would use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LaunchError {
    pub(crate) exit_code: i32,
    pub(crate) text: String,
}

/// Exit code for a command that was not found.
pub(crate) const EXIT_NOT_FOUND: i32 = 127;
/// Exit code for a command that exists but is not executable.
pub(crate) const EXIT_NOT_EXECUTABLE: i32 = 126;
/// Exit code for any other failure to start the process.
pub(crate) const EXIT_NOT_STARTED: i32 = 128;

impl LaunchError {
    /// Creates an error for a container runtime failure, in the wording that Docker clients expect.
    pub(crate) fn runtime_failure(detail: impl std::fmt::Display) -> Self {
        Self { exit_code: EXIT_NOT_STARTED, text: format!("OCI runtime create failed: {detail}: unknown") }
    }

    /// Creates an error for a command that could not be executed. `detail` is the message from
    /// [`crate::executable_lookup`].
    pub(crate) fn exec_failure(exit_code: i32, detail: impl std::fmt::Display) -> Self {
        Self {
            exit_code,
            text: format!(
                "OCI runtime create failed: runc create failed: unable to start container process: {detail}: unknown"
            ),
        }
    }
}
