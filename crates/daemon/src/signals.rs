//! Signals that the daemon obeys. Those that mean something to dockerd must not fall back to their
//! default, which is to end the process.

use crate::config::Config;
use crate::watchdog;
use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Reads the configuration again, as at the start.
pub(crate) type Reload = Box<dyn Fn() -> Result<Config> + Send>;

/// Caught from the very start.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    dump: Signal,
    /// Heard and passed over.
    unused: Signal,
    /// Caught so that it is not ignored: some starters ignore it, and nobody would hear then how a
    /// child ended.
    _child: Signal,
    reload: Reload,
}

impl Signals {
    pub(crate) fn listen(reload: Reload) -> Result<Self> {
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

    /// Obeys signals until one asks for the end.
    /// `reloaded` is given each configuration that was read again.
    pub(crate) async fn until_end(mut self, reloaded: impl Fn(&Config)) {
        let name = loop {
            tokio::select! {
                _ = self.terminate.recv() => break "SIGTERM",
                _ = self.interrupt.recv() => break "SIGINT",
                _ = self.hangup.recv() => self.reload_configuration(&reloaded),
                _ = self.dump.recv() => watchdog::log_threads(),
                _ = self.unused.recv() => {}
            }
        };
        tracing::info!(signal = name, "the daemon was asked to end");
        watchdog::tell_supervisor(&[sd_notify::NotifyState::Stopping]);
    }

    fn reload_configuration(&self, reloaded: impl Fn(&Config)) {
        match (self.reload)() {
            Ok(config) => {
                crate::logging::set_level(config.log_level);
                reloaded(&config);
                tracing::info!(
                    level = %config.log_level,
                    "reloaded configuration: log level, labels, insecure registries and mirrors count from now on, \
                     other options from the next start"
                );
            }
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "cannot reload the configuration; the present one stays");
            }
        }
    }
}
