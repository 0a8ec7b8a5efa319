//! The daemon's signal handling. Every signal that dockerd handles must be caught, because the default action would
//! kill the process.

use crate::config::Config;
use crate::watchdog;
use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Callback that reloads the configuration the same way as at startup.
pub(crate) type ConfigReloader = Box<dyn Fn() -> Result<Config> + Send>;

/// The daemon's signal handlers, installed at the very start.
pub(crate) struct SignalHandlers {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    dump: Signal,
    /// SIGUSR2, which is caught and ignored.
    unused: Signal,
    /// SIGCHLD is caught to override an inherited `SIG_IGN`, which would discard the exit status of child processes.
    _child: Signal,
    reload: ConfigReloader,
}

impl SignalHandlers {
    pub(crate) fn install(reload: ConfigReloader) -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
            dump: listen(SignalKind::user_defined1())?,
            unused: listen(SignalKind::user_defined2())?,
            _child: listen(SignalKind::child())?,
            reload,
        })
    }

    /// Handles signals until SIGTERM or SIGINT arrives. Calls `reloaded` with each reloaded configuration.
    pub(crate) async fn handle_until_shutdown(mut self, reloaded: impl Fn(&Config)) {
        let name = loop {
            tokio::select! {
                _ = self.terminate.recv() => break "SIGTERM",
                _ = self.interrupt.recv() => break "SIGINT",
                _ = self.hangup.recv() => self.reload_configuration(&reloaded),
                _ = self.dump.recv() => watchdog::log_thread_wait_states(),
                _ = self.unused.recv() => {}
            }
        };
        tracing::info!(signal = name, "the daemon received a signal to stop");
        watchdog::notify_systemd(&[sd_notify::NotifyState::Stopping]);
    }

    fn reload_configuration(&self, reloaded: impl Fn(&Config)) {
        match (self.reload)() {
            Ok(config) => {
                crate::logging::set_level(config.log_level);
                reloaded(&config);
                tracing::info!(
                    level = %config.log_level,
                    "reloaded configuration: log level, labels, allow-services, insecure registries and mirrors apply \
                     now, other options at the next start"
                );
            }
            Err(error) => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "cannot reload the configuration; keeping the current one"
                );
            }
        }
    }
}
