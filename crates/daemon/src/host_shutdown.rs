//! Stops containers when the host shuts down. Containers outlive the daemon and belong to no systemd unit, so nothing
//! else would stop them while the network and remote file systems are still up.
//!
//! A daemon that is told to exit asks systemd whether the host is shutting down. If no daemon is running at that time,
//! `skep host-shutdown` starts one with the previous daemon's arguments, only to stop the containers.
//!
//! A unit for each container would need D-Bus, and could not take tasks out of the load balancers first.

use crate::membership::SwarmMembership;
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

/// A directory that exists only if systemd is the init system.
const SYSTEMD_DIRECTORY: &str = "/run/systemd/system";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the leader may take to update the standbys after the containers have stopped.
const STANDBY_WAIT_MAX: Duration = Duration::from_secs(20);
/// The file that holds the daemon's working directory and arguments, each terminated by a NUL byte.
const ARGUMENTS_FILE: &str = "daemon.arguments";
/// Interval at which systemd's stop timeout is extended by `EXTENSION_USEC` while containers stop.
const EXTENSION_PERIOD: Duration = Duration::from_secs(5);
const EXTENSION_USEC: u32 = 60_000_000;

/// Asks systemd whether the host is shutting down. Returns `None` on a host without systemd.
pub(crate) async fn is_host_shutting_down() -> Option<bool> {
    if !Path::new(SYSTEMD_DIRECTORY).is_dir() {
        return None;
    }
    let mut systemctl = tokio::process::Command::new("systemctl");
    // The exit code only tells whether the state is `running`, so read the output.
    let asked = systemctl.arg("is-system-running").env_remove("NOTIFY_SOCKET").kill_on_drop(true).output();
    let timed_out = |_| Err(std::io::ErrorKind::TimedOut.into());
    match tokio::time::timeout(SYSTEMCTL_TIMEOUT, asked).await.unwrap_or_else(timed_out) {
        Ok(output) => Some(output.stdout.trim_ascii() == b"stopping"),
        Err(error) => {
            tracing::warn!(%error, "cannot ask systemd whether the host is shutting down; containers keep running");
            Some(false)
        }
    }
}

/// Removes the node's tasks from the load balancers, stops all containers, and waits for their standbys.
pub(crate) async fn stop_containers(engine: &Engine, roles: &SwarmMembership, facts: &watch::Sender<SystemInfo>) {
    tracing::info!("the host is shutting down: stopping all containers");
    engine.begin_host_shutdown();
    facts.send_modify(|facts| facts.shutting_down = true);
    let stop = async {
        let tasks = roles.announce_host_shutdown().await.unwrap_or_default();
        let announced = tokio::time::Instant::now();
        tasks.drain_tasks().await;
        let standalone = engine
            .stop_for_host_shutdown(|info| info.plugin.is_empty() && !info.config.labels.contains_key(TASK_LABEL));
        tokio::join!(tasks.wait_until_tasks_stopped(), standalone);
        // Task containers are still running if no agent runs, as on a locked manager.
        engine.stop_for_host_shutdown(|info| info.plugin.is_empty()).await;
        // Plugins stop last, because they serve the other containers' volumes.
        engine.stop_for_host_shutdown(|_| true).await;
        let updated = engine.wait_for_standby_updates(tasks.has_stopped_task_with_standby());
        if tokio::time::timeout(STANDBY_WAIT_MAX, updated).await.is_err() {
            tracing::warn!("a standby of this node's volumes lacks the last writes, which a failover would lose");
        }
        if let Some(time) = tasks.time_in_dns() {
            tracing::info!("passing requests on until this node's DNS records have expired");
            tokio::time::sleep_until(announced + time).await;
        }
    };
    tokio::select! {
        () = Box::pin(stop) => {}
        () = extend_stop_timeout() => {}
    }
}

/// Keeps extending systemd's stop timeout, because a container such as a database can take longer to stop than the
/// daemon's systemd unit allows. Never returns.
async fn extend_stop_timeout() {
    let mut period = tokio::time::interval(EXTENSION_PERIOD);
    loop {
        period.tick().await;
        watchdog::notify_systemd(&[NotifyState::ExtendTimeoutUsec(EXTENSION_USEC)]);
    }
}

/// The file that stores the daemon's command-line arguments. If no daemon is running when the host shuts down, `skep
/// host-shutdown` uses them to start one with the same configuration, which stops the containers. The file exists for
/// as long as containers could be running.
pub(crate) struct DaemonArgumentsFile(PathBuf);

impl DaemonArgumentsFile {
    /// Chooses where the daemon's arguments are saved. Prefers the systemd unit's runtime directory, because
    /// `skep-shutdown.service` can find that without knowing the daemon's configuration. Otherwise uses `exec_root`.
    pub(crate) fn locate(exec_root: &Path) -> Self {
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

    /// Returns the saved working directory and arguments, or `None` if the last daemon left no containers running.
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
            tracing::debug!(%error, "cannot remove the record of the daemon's arguments");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_read_as_they_were_written() {
        let directory = tempfile::tempdir().unwrap();
        let saved = DaemonArgumentsFile::in_directory(directory.path());
        for arguments in [vec![], vec!["--label".into(), "a b".into(), OsString::new()]] {
            saved.write(&arguments);
            assert_eq!(saved.read().unwrap(), Some((std::env::current_dir().unwrap(), arguments)));
        }
        saved.remove();
        assert_eq!(saved.read().unwrap(), None);
    }
}
