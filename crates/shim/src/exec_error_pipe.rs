//! The pipe on which a child reports a failure before `execve`.

use crate::error::LaunchError;
use crate::syscalls;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::os::fd::{OwnedFd, RawFd};

/// A [`LaunchError`] as serialized between the forked child and the shim.
#[derive(Serialize, Deserialize)]
pub(crate) struct SerializedLaunchError {
    pub(crate) exit_code: i32,
    pub(crate) text: String,
}

/// Reports a failure to start the process by writing it to `status`, the pipe from the forked child to the shim.
pub(crate) fn write_launch_error(status: RawFd, failure: LaunchError) {
    let failure = SerializedLaunchError { exit_code: failure.exit_code, text: failure.text };
    let bytes = serde_json::to_vec(&failure).unwrap_or_default();
    syscalls::write_to_raw_fd(status, &bytes);
}

/// Reads the error that the forked child reported on the pipe `status`. Returns `None` if the pipe closes without data,
/// which means that `execve` succeeded.
pub(crate) fn read_launch_error(status: OwnedFd) -> Result<Option<LaunchError>, LaunchError> {
    let mut bytes = Vec::new();
    std::fs::File::from(status)
        .read_to_end(&mut bytes)
        .map_err(|e| LaunchError::runtime_failure(format!("read start status: {e}")))?;
    if bytes.is_empty() {
        return Ok(None);
    }
    let failure: SerializedLaunchError =
        serde_json::from_slice(&bytes).map_err(|_| LaunchError::runtime_failure(String::from_utf8_lossy(&bytes)))?;
    Ok(Some(LaunchError { exit_code: failure.exit_code, text: failure.text }))
}
