//! A small process that resumes a container if the daemon dies while it has paused that container for a backup.
//!
//! The watchdog's standard input is a pipe from the daemon. One byte dismisses it. If the pipe closes first, the daemon
//! has died.

use skep_cgroup::Freezer;
use skep_model::{Error, Result};
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The argument that selects this role of skep's binary.
pub const THAW_WATCHDOG_ROLE: &str = "thaw-watchdog";

/// The daemon's handle to a watchdog. Dropping it resumes the container.
pub(super) struct ThawWatchdog(PipeWriter);

impl ThawWatchdog {
    /// Starts a watchdog for the cgroup whose freezer is in `freezer_dir`. `program` is skep's binary.
    pub(super) fn spawn(program: &Path, freezer_dir: &Path) -> Result<Self> {
        let (reader, writer) = io::pipe()?;
        let mut command = Command::new(program);
        command.arg0("skep").arg(THAW_WATCHDOG_ROLE).arg(freezer_dir).stdin(reader).stdout(Stdio::null());
        // A signal to the daemon's process group, such as Ctrl-C, must not reach the watchdog.
        command.process_group(0);
        let spawned = tokio::process::Command::from(command).spawn();
        let mut child = spawned.map_err(|error| Error::internal(format!("cannot start a watchdog: {error}")))?;
        tokio::spawn(async move {
            if let Err(error) = child.wait().await {
                tracing::debug!(%error, "cannot reap a watchdog");
            }
        });
        Ok(Self(writer))
    }

    /// Ends the watchdog, and leaves the container as it is.
    pub(super) fn dismiss(mut self) {
        if let Err(error) = self.0.write_all(b"\n") {
            tracing::debug!(%error, "a watchdog has ended early");
        }
    }
}

/// Runs the watchdog process.
///
/// # Errors
/// The container still exists, but cannot be resumed.
pub fn run_thaw_watchdog(freezer_dir: &Path) -> io::Result<()> {
    if io::stdin().read_exact(&mut [0]).is_ok() {
        return Ok(());
    }
    match Freezer(freezer_dir).set_frozen(false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
