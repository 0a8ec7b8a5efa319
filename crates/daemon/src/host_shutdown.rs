//! The shutdown of the host. Containers outlive the daemon and belong to no unit of systemd's, so nothing else would
//! stop them while the network and remote file systems still exist.
//!
//! A daemon that is told to end asks systemd whether the host is going down. If no daemon runs at that time,
//! `skep host-shutdown` starts one with the arguments of the last, only to stop the containers.

use crate::role::Roles;
use crate::watchdog;
use anyhow::{Context, Result};
use sd_notify::NotifyState;
use skep_agent::TASK_LABEL;
use skep_api::backend::SystemInfo;
use skep_engine::Engine;
use skep_os::{AtomicFile, Durability};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// Exists where systemd is the init system.
const SYSTEMD_DIRECTORY: &str = "/run/systemd/system";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(20);
/// Holds the daemon's working directory and arguments, each followed by a zero byte.
const ARGUMENTS_FILE: &str = "daemon.arguments";
/// While containers stop, systemd's stop timeout is renewed this often, each time to `EXTENSION_USEC` from then.
const EXTENSION_PERIOD: Duration = Duration::from_secs(5);
const EXTENSION_USEC: u32 = 60_000_000;

/// Asks systemd whether the host is going down; `None` without systemd.
pub(crate) async fn is_under_way() -> Option<bool> {
    if !Path::new(SYSTEMD_DIRECTORY).is_dir() {
        return None;
    }
    let mut systemctl = tokio::process::Command::new("systemctl");
    // The exit code says only whether the state is `running`.
    let asked = systemctl.arg("is-system-running").env_remove("NOTIFY_SOCKET").kill_on_drop(true).output();
    let timed_out = |_| Err(std::io::ErrorKind::TimedOut.into());
    match tokio::time::timeout(SYSTEMCTL_TIMEOUT, asked).await.unwrap_or_else(timed_out) {
        Ok(output) => Some(output.stdout.trim_ascii() == b"stopping"),
        Err(error) => {
            tracing::warn!(%error, "cannot ask systemd whether the host is shutting down; containers go on");
            Some(false)
        }
    }
}

/// Takes the node's tasks out of the balancers, then stops all containers.
pub(crate) async fn stop_containers(engine: &Engine, roles: &Roles, facts: &watch::Sender<SystemInfo>) {
    tracing::info!("the host is shutting down: stopping all containers");
    engine.begin_host_shutdown();
    facts.send_modify(|facts| facts.shutting_down = true);
    let stop = async {
        let tasks = roles.host_shutdown().await.unwrap_or_default();
        tasks.drain().await;
        let standalone = engine
            .stop_for_host_shutdown(|info| info.plugin.is_empty() && !info.config.labels.contains_key(TASK_LABEL));
        tokio::join!(tasks.stopped(), standalone);
        // Tasks are left where no agent runs, as on a locked manager.
        engine.stop_for_host_shutdown(|info| info.plugin.is_empty()).await;
        // Plugins are last: they serve the volumes of the others.
        engine.stop_for_host_shutdown(|_| true).await;
    };
    tokio::select! {
        () = Box::pin(stop) => {}
        () = extend_stop_timeout() => {}
    }
}

/// A database may have a longer stop timeout than the daemon's unit. Never returns.
async fn extend_stop_timeout() {
    let mut period = tokio::time::interval(EXTENSION_PERIOD);
    loop {
        period.tick().await;
        watchdog::tell_supervisor(&[NotifyState::ExtendTimeoutUsec(EXTENSION_USEC)]);
    }
}

/// The record of how the daemon was started. It exists while containers may be running.
pub(crate) struct SavedArguments(PathBuf);

impl SavedArguments {
    /// The record in a unit's runtime directory, where `skep-shutdown.service` finds it whatever the exec root is.
    pub(crate) fn of_daemon(exec_root: &Path) -> Self {
        Self::in_directory(std::env::var_os("RUNTIME_DIRECTORY").as_ref().map_or(exec_root, Path::new))
    }

    pub(crate) fn in_directory(directory: &Path) -> Self {
        Self(directory.join(ARGUMENTS_FILE))
    }

    pub(crate) fn write(&self, arguments: &[OsString]) {
        let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let words = std::iter::once(directory.as_os_str()).chain(arguments.iter().map(OsString::as_os_str));
        let bytes: Vec<u8> = words.flat_map(|word| word.as_bytes().iter().copied().chain([0])).collect();
        if let Err(error) = AtomicFile::new(&self.0).mode(0o600).durability(Durability::Volatile).write(&bytes) {
            tracing::warn!(%error, "a shutdown of the host will stop containers only while this daemon runs");
        }
    }

    /// Returns the working directory and the arguments; `None` if the last daemon left no containers running.
    pub(crate) fn read(&self) -> Result<Option<(PathBuf, Vec<OsString>)>> {
        let bytes = match std::fs::read(&self.0) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| self.0.display().to_string())?,
        };
        let words = bytes.strip_suffix(&[0]).unwrap_or(&bytes).split(|byte| *byte == 0);
        let mut words = words.map(|word| OsStr::from_bytes(word).to_owned());
        Ok(words.next().map(|directory| (directory.into(), words.collect())))
    }

    pub(crate) fn remove(&self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(%error, "the record of the daemon's arguments is not removed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_read_as_they_were_written() {
        let directory = tempfile::tempdir().unwrap();
        let saved = SavedArguments::in_directory(directory.path());
        for arguments in [vec![], vec!["--label".into(), "a b".into(), OsString::new()]] {
            saved.write(&arguments);
            assert_eq!(saved.read().unwrap(), Some((std::env::current_dir().unwrap(), arguments)));
        }
        saved.remove();
        assert_eq!(saved.read().unwrap(), None);
    }
}
