//! A small process that resumes a container if the daemon dies or hangs while it has paused that container for a backup.
//!
//! The watchdog's standard input is a pipe on which the daemon sends heartbeats. Any other byte dismisses it. If the
//! pipe closes first, the daemon has died. Its standard output is the marker file of the pause.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use skep_cgroup::Freezer;
use skep_model::{Error, Result};
use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The argument that selects this role of skep's binary.
pub const THAW_WATCHDOG_ROLE: &str = "thaw-watchdog";

const HEARTBEAT: u8 = b'.';
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_TIMEOUT_MS: u16 = 10_000;

/// The daemon's handle to a watchdog. Dropping it resumes the container.
pub(super) struct ThawWatchdog(Arc<PipeWriter>);

/// Tells a backup whether the watchdog has ended the pause.
#[derive(Clone, Default)]
pub(crate) struct WatchdogStatus(Weak<PipeWriter>);

impl WatchdogStatus {
    /// The watchdog closes the pipe before it resumes the container, so all that was read before a `false` is from the
    /// pause.
    pub(crate) fn has_given_up(&self) -> bool {
        let Some(pipe) = self.0.upgrade() else { return false };
        // Without events to wait for, only the closed end is reported.
        poll(&mut [PollFd::new(pipe.as_fd(), PollFlags::empty())], PollTimeout::ZERO) == Ok(1)
    }

    fn send_heartbeat(&self) -> bool {
        self.0.upgrade().is_some_and(|pipe| (&*pipe).write_all(&[HEARTBEAT]).is_ok())
    }
}

impl ThawWatchdog {
    /// Starts a watchdog for the cgroup whose freezer is in `freezer_dir`. `program` is skep's binary.
    pub(super) fn spawn(program: &Path, freezer_dir: &Path, marker: File) -> Result<Self> {
        let (reader, mut writer) = io::pipe()?;
        writer.write_all(&[HEARTBEAT])?;
        let mut command = Command::new(program);
        command.arg0("skep").arg(THAW_WATCHDOG_ROLE).arg(freezer_dir).stdin(reader).stdout(marker);
        // A signal to the daemon's process group, such as Ctrl-C, must not reach the watchdog.
        command.process_group(0);
        let spawned = tokio::process::Command::from(command).spawn();
        let mut child = spawned.map_err(|error| Error::internal(format!("cannot start a watchdog: {error}")))?;
        tokio::spawn(async move {
            if let Err(error) = child.wait().await {
                tracing::debug!(%error, "cannot reap a watchdog");
            }
        });
        let watchdog = Self(Arc::new(writer));
        let status = watchdog.status();
        tokio::spawn(async move {
            while status.send_heartbeat() {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        });
        Ok(watchdog)
    }

    pub(super) fn status(&self) -> WatchdogStatus {
        WatchdogStatus(Arc::downgrade(&self.0))
    }

    /// Ends the watchdog, and leaves the container as it is.
    pub(super) fn dismiss(self) {
        if let Err(error) = (&*self.0).write_all(b"\n") {
            tracing::debug!(%error, "a watchdog has ended early");
        }
    }
}

/// Runs the watchdog process.
///
/// # Errors
/// The container still exists, but cannot be resumed.
pub fn run_thaw_watchdog(freezer_dir: &Path) -> io::Result<()> {
    if wait_for_dismissal(io::stdin().as_fd(), HEARTBEAT_TIMEOUT_MS) {
        return Ok(());
    }
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    let thawed = match Freezer(freezer_dir).set_frozen(false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    // The marker must stay for the next daemon. While it is empty, the lease process would not thaw the container.
    let noted = writeln!(io::stdout(), "ended");
    thawed.and(noted)
}

/// Returns `false` if the daemon dies or hangs first. The timeout begins with the first heartbeat, because a daemon of
/// version 0.4 sends none.
fn wait_for_dismissal(pipe: BorrowedFd<'_>, timeout_ms: u16) -> bool {
    let mut timeout = PollTimeout::NONE;
    loop {
        let mut byte = [0];
        let ready = poll(&mut [PollFd::new(pipe, PollFlags::POLLIN)], timeout);
        match ready.and_then(|count| if count == 0 { Ok(0) } else { nix::unistd::read(pipe, &mut byte) }) {
            Err(nix::Error::EINTR) => {}
            Ok(0) | Err(_) => return false,
            Ok(_) if byte == [HEARTBEAT] => timeout = timeout_ms.into(),
            Ok(_) => return true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_daemon_loses_the_pause_and_learns_of_it() {
        let (reader, writer) = io::pipe().unwrap();
        let watchdog = ThawWatchdog(Arc::new(writer));
        assert!(watchdog.status().send_heartbeat());
        assert!(!wait_for_dismissal(reader.as_fd(), 1));
        assert!(!watchdog.status().has_given_up());
        drop(reader);
        // A child process of another test holds a copy of the pipe until it has started.
        poll(&mut [PollFd::new(watchdog.0.as_fd(), PollFlags::empty())], HEARTBEAT_TIMEOUT_MS).unwrap();
        assert!(watchdog.status().has_given_up());
    }

    #[test]
    fn heartbeats_do_not_dismiss_the_watchdog() {
        let (reader, writer) = io::pipe().unwrap();
        let watchdog = ThawWatchdog(Arc::new(writer));
        let status = watchdog.status();
        assert!(status.send_heartbeat());
        watchdog.dismiss();
        assert!(wait_for_dismissal(reader.as_fd(), 1));
        assert!(!status.has_given_up());
    }
}
