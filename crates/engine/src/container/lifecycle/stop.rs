//! Container `stop`, `kill`, `restart`, `pause` and `unpause`.

use super::ContainerLifecycle;
use crate::container::index::Container;
use crate::container::{freezer, shim_client, state_file};
use skep_model::container::{ContainerConfig, ContainerInfo, ContainerStatus, RestartMode};
use skep_model::shim_protocol::{ShimReply, ShimRequest};
use skep_model::{Error, Result};
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a container to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT_DEFAULT_S: i64 = 10;
const SIGNAL_MAX: i32 = 64;
const SIGKILL: i32 = libc::SIGKILL;
/// The signals that count as a user's stop for `unless-stopped`. Others, such as SIGHUP, ask a program to reload.
const TERMINATION_SIGNALS: [i32; 3] = [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];

/// Parses a signal such as `SIGTERM`, `term`, `15` or `RTMIN+3`.
///
/// # Errors
/// The signal is unknown.
pub(super) fn parse_signal(text: &str) -> Result<i32> {
    let bad = || Error::invalid(format!("invalid signal: {text}"));
    if let Ok(number) = text.parse::<i32>() {
        return (1..=SIGNAL_MAX).contains(&number).then_some(number).ok_or_else(bad);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let real_time = |first: i32, rest: &str, sign: i32| match rest {
        "" => Some(first),
        rest => rest.trim_start_matches(['+', '-']).parse::<i32>().ok().map(|offset| first + sign * offset),
    };
    let number = match name {
        "CLD" => Some(libc::SIGCHLD),
        "POLL" => Some(libc::SIGIO),
        "IOT" => Some(libc::SIGABRT),
        name if name.starts_with("RTMIN") => real_time(libc::SIGRTMIN(), &name[5..], 1),
        name if name.starts_with("RTMAX") => real_time(libc::SIGRTMAX(), &name[5..], -1),
        name => format!("SIG{name}").parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32),
    };
    number.filter(|number| (1..=SIGNAL_MAX).contains(number)).ok_or_else(bad)
}

fn stop_signal(info: &ContainerInfo) -> i32 {
    parse_signal(&info.config.stop_signal).unwrap_or(libc::SIGTERM)
}

impl ContainerLifecycle {
    pub(crate) async fn stop(self: &Arc<Self>, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let signal = signal.filter(|text| !text.is_empty()).map(parse_signal).transpose()?;
        let container = self.registry.find(name)?;
        if !container.info().state.status.is_running() {
            return Err(Error::not_modified("container already stopped"));
        }
        self.stop_without_event(&container, timeout_s, signal).await?;
        self.events.emit_container_event(&container.info(), "stop", &[]);
        Ok(())
    }

    async fn send_signal_and_emit_kill_event(&self, info: &ContainerInfo, signal: i32) -> Result<()> {
        self.send_signal(info, signal).await?;
        self.events.emit_container_event(info, "kill", &[("signal", &signal.to_string())]);
        Ok(())
    }

    /// Stops a container without emitting a `stop` event. Does nothing if it is not running.
    pub(super) async fn stop_without_event(
        self: &Arc<Self>,
        container: &Arc<Container>,
        timeout_s: Option<i64>,
        signal: Option<i32>,
    ) -> Result<()> {
        self.mark_manually_stopped(container);
        if self.cancel_pending_restart(container).await {
            return Ok(());
        }
        self.signal_and_wait_for_exit(container, timeout_s, signal).await
    }

    /// Sends the stop signal to a container, then SIGKILL after the timeout. If the signal or the timeout argument is
    /// `None`, the container's configured value is used.
    pub(super) async fn signal_and_wait_for_exit(
        &self,
        container: &Container,
        timeout_s: Option<i64>,
        signal: Option<i32>,
    ) -> Result<()> {
        let info = container.info();
        let timeout_s = timeout_s.unwrap_or_else(|| stop_timeout_secs(&info.config));
        let mut ended = container.subscribe();
        let ended = async move {
            // An error means that the container was removed, so it has stopped too.
            let _ = ended.wait_for(|snapshot| !snapshot.info.state.status.is_running()).await;
        };
        tokio::pin!(ended);
        let signal = signal.unwrap_or_else(|| stop_signal(&info));
        // Even SIGKILL takes a moment, and must not be sent twice at once.
        let timeout_s = if signal == SIGKILL && timeout_s == 0 { 1 } else { timeout_s };
        self.send_signal_and_emit_kill_event(&info, signal).await?;
        if info.state.status == ContainerStatus::Paused {
            self.thaw(container).await?;
        }
        match u64::try_from(timeout_s) {
            Err(_) => {
                ended.await;
                return Ok(());
            }
            Ok(seconds) => {
                if tokio::time::timeout(Duration::from_secs(seconds), &mut ended).await.is_ok() {
                    return Ok(());
                }
            }
        }
        self.send_signal_and_emit_kill_event(&container.info(), SIGKILL).await?;
        tokio::time::timeout(KILL_TIMEOUT, ended).await.map_err(|_| {
            Error::internal(format!(
                "cannot stop container: {}: tried to kill container, but did not receive an exit event",
                info.id
            ))
        })
    }

    /// Disables automatic restarts until a user starts the container again.
    fn mark_manually_stopped(&self, container: &Container) {
        let info = container.update_info(|info| info.manually_stopped = true);
        container.cancel_restart();
        if let Err(error) = state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false) {
            tracing::error!(id = %info.id, %error, "cannot record a stop");
        }
    }

    /// Cancels a container's scheduled automatic restart by changing its status from restarting to exited. Returns
    /// `false`, and changes nothing, if the container is running.
    pub(super) async fn cancel_pending_restart(&self, container: &Container) -> bool {
        let owned = container.lock().await;
        if owned.running.is_some() {
            return false;
        }
        let waiting = container.info().state.status == ContainerStatus::Restarting;
        if waiting {
            let info = container.update_info(|info| info.state.status = ContainerStatus::Exited);
            if let Err(error) = state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false) {
                tracing::error!(id = %info.id, %error, "cannot record a stop");
            }
        }
        drop(owned);
        true
    }

    pub(crate) async fn kill(self: &Arc<Self>, name: &str, signal: &str) -> Result<()> {
        let number = if signal.is_empty() { SIGKILL } else { parse_signal(signal)? };
        let container = self.registry.find(name)?;
        let info = container.info();
        let not_running =
            || Error::conflict(format!("Cannot kill container: {name}: Container {} is not running", info.id));
        if !info.state.status.is_running() {
            return Err(not_running());
        }
        if number == SIGKILL || number == stop_signal(&info) {
            self.mark_manually_stopped(&container);
            if self.cancel_pending_restart(&container).await {
                return Ok(());
            }
        }
        if info.state.status == ContainerStatus::Restarting {
            return Err(not_running());
        }
        if info.host.restart_policy.mode == RestartMode::UnlessStopped && TERMINATION_SIGNALS.contains(&number) {
            self.mark_manually_stopped(&container);
        }
        let mut ended = container.subscribe();
        self.send_signal(&info, number)
            .await
            .map_err(|error| error.context(format!("Cannot kill container: {name}")))?;
        self.events.emit_container_event(&info, "kill", &[("signal", &number.to_string())]);
        if number == SIGKILL {
            if info.state.status == ContainerStatus::Paused {
                self.thaw(&container).await?;
            }
            // The signal was delivered, so the call succeeds even if the exit takes longer than the timeout.
            let _ =
                tokio::time::timeout(KILL_TIMEOUT, ended.wait_for(|snapshot| !snapshot.info.state.status.is_running()))
                    .await;
        }
        Ok(())
    }

    pub(crate) async fn restart(
        self: &Arc<Self>,
        name: &str,
        timeout_s: Option<i64>,
        signal: Option<&str>,
    ) -> Result<()> {
        let signal = signal.filter(|text| !text.is_empty()).map(parse_signal).transpose()?;
        let container = self.registry.find(name)?;
        // Disable `--rm`, so that the container is not removed between stop and start.
        let auto_remove = container.info().host.auto_remove;
        container.update_info(|info| info.host.auto_remove = false);
        let stopped = if container.info().state.status.is_running() {
            let stopped = self.stop_without_event(&container, timeout_s, signal).await;
            stopped.map(|()| self.events.emit_container_event(&container.info(), "stop", &[]))
        } else {
            Ok(())
        };
        let started = match stopped {
            Ok(()) => self.start(&container.info().id.0).await,
            Err(error) => Err(error),
        };
        container.update_info(|info| info.host.auto_remove = auto_remove);
        started?;
        self.events.emit_container_event(&container.info(), "restart", &[]);
        Ok(())
    }

    /// Sends a signal to the container's main process. It is not an error if the process has just exited.
    pub(super) async fn send_signal(&self, info: &ContainerInfo, number: i32) -> Result<()> {
        if number == SIGKILL {
            self.kill_if_frozen_externally(info)?;
        }
        match shim_client::send_shim_request(&self.paths.container_run_dir(&info.id), &ShimRequest::Signal { number })
            .await
        {
            Ok(ShimReply::Ok | ShimReply::Exited(_)) => Ok(()),
            Ok(ShimReply::Error { message }) if message.contains("not running") => Ok(()),
            Ok(ShimReply::Error { message }) => Err(Error::internal(message)),
            // The shim has exited, and the exit is about to be handled.
            Err(error) => {
                tracing::debug!(id = %info.id, %error, "signal not delivered");
                Ok(())
            }
        }
    }

    pub(crate) async fn pause(self: &Arc<Self>, name: &str) -> Result<()> {
        let container = self.registry.find(name)?;
        let _owned = container.lock().await;
        let info = container.info();
        match info.state.status {
            ContainerStatus::Running => {}
            ContainerStatus::Paused if self.keep_paused_after_backup(&info.id) => return Ok(()),
            ContainerStatus::Paused => {
                return Err(Error::conflict(format!("Container {} is already paused", info.id)));
            }
            ContainerStatus::Restarting => {
                return Err(Error::conflict(format!(
                    "Container {} is restarting, wait until the container is running",
                    info.id
                )));
            }
            _ => return Err(Error::conflict(format!("Container {} is not running", info.id))),
        }
        if !self.freeze_with_lock_held(&container).await? {
            return Err(Error::conflict(format!("Container {} is not running", info.id)));
        }
        Ok(())
    }

    /// Pauses a running container whose lock is held. Returns `false` if its processes have ended.
    pub(super) async fn freeze_with_lock_held(&self, container: &Container) -> Result<bool> {
        if !freezer::set_frozen(&self.kernel, &self.paths.cgroup_path(&container.info()), true).await? {
            return Ok(false);
        }
        let info = container.update_info(|info| info.state.status = ContainerStatus::Paused);
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false)?;
        self.events.emit_container_event(&info, "pause", &[]);
        Ok(true)
    }

    pub(crate) async fn unpause(self: &Arc<Self>, name: &str) -> Result<()> {
        let container = self.registry.find(name)?;
        if container.info().state.status != ContainerStatus::Paused {
            return Err(Error::conflict(format!("Container {} is not paused", container.info().id)));
        }
        self.thaw(&container).await?;
        self.events.emit_container_event(&container.info(), "unpause", &[]);
        Ok(())
    }

    async fn thaw(&self, container: &Container) -> Result<()> {
        let _owned = container.lock().await;
        let info = container.info();
        if info.state.status != ContainerStatus::Paused {
            return Ok(());
        }
        self.abort_backups_before_unpause(&info.id);
        self.thaw_with_lock_held(container).await
    }

    /// Resumes a paused container whose lock is held.
    pub(super) async fn thaw_with_lock_held(&self, container: &Container) -> Result<()> {
        freezer::set_frozen(&self.kernel, &self.paths.cgroup_path(&container.info()), false).await?;
        let info = container.update_info(|info| info.state.status = ContainerStatus::Running);
        state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false)
    }
}

/// Returns the seconds between the stop signal and SIGKILL. A negative value means no timeout.
fn stop_timeout_secs(config: &ContainerConfig) -> i64 {
    config.stop_timeout_s.unwrap_or(STOP_TIMEOUT_DEFAULT_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_names_or_numbers() {
        let number = |text: &str| parse_signal(text).unwrap();
        assert_eq!((number("SIGTERM"), number("term"), number("9"), number("HUP")), (15, 15, 9, 1));
        assert_eq!(number("RTMIN+3"), libc::SIGRTMIN() + 3);
        for bad in ["", "0", "65", "NOSUCH", "-1"] {
            assert_eq!(parse_signal(bad).unwrap_err().message, format!("invalid signal: {bad}"));
        }
    }
}
