//! Kills a daemon that hangs. Dedicated threads that never block on other components probe each component for liveness
//! and enforce the shutdown timeout. Containers and the network keep running, and the process supervisor restarts the
//! daemon.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sd_notify::NotifyState;
use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The watchdog's tick interval. The watchdog counts ticks instead of elapsed time, so that it does not fire when a
/// suspended host or a stopped process resumes.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks without a response after which a component counts as stuck.
const SILENT_TICKS_MAX: u32 = 60;
/// Time allowed for the final log messages before the process is killed.
const FINAL_LOG_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of ticks between liveness probes.
const TICKS_BETWEEN_PROBES: u32 = 5;

/// A flag that a component sets when it has handled a liveness probe.
pub(crate) type LivenessProbeAck = Arc<AtomicBool>;

/// A component of the daemon and its liveness probe.
pub(crate) struct WatchedComponent {
    name: &'static str,
    ask: Box<dyn Fn(LivenessProbeAck) + Send>,
    responded: LivenessProbeAck,
    looks: u32,
}

impl WatchedComponent {
    /// Creates a component for the watchdog to monitor. To probe the component, the watchdog calls `ask` with a flag.
    /// `ask` must not block. It must pass the flag to one of the component's own threads, which sets it to show that
    /// the component is responsive.
    pub(crate) fn new(name: &'static str, ask: impl Fn(LivenessProbeAck) + Send + 'static) -> Self {
        Self { name, ask: Box::new(ask), responded: Arc::new(AtomicBool::new(true)), looks: TICKS_BETWEEN_PROBES }
    }

    /// Advances by one tick and sends a probe if one is due. Returns `true` if the component is stuck.
    fn probe_and_check_unresponsive(&mut self) -> bool {
        self.looks += 1;
        if !self.responded.load(Ordering::Relaxed) {
            return self.looks > SILENT_TICKS_MAX;
        }
        if self.looks > TICKS_BETWEEN_PROBES {
            self.looks = 0;
            // Use a new flag, so that a late response does not count for the next probe.
            self.responded = Arc::new(AtomicBool::new(false));
            (self.ask)(self.responded.clone());
        }
        false
    }
}

/// Records that a shutdown was requested. The signal handler sets the flag itself, so the request is recorded even if
/// all threads are blocked.
#[derive(Clone)]
pub(crate) struct ShutdownRequest {
    asked: Arc<AtomicBool>,
    postponed: Arc<AtomicBool>,
}

/// Guard that suspends the shutdown timeout. The timeout restarts when the guard is dropped.
pub(crate) struct ShutdownTimeoutPauseGuard(Arc<AtomicBool>);

impl ShutdownRequest {
    pub(crate) fn install_signal_handler() -> io::Result<Self> {
        let asked = Arc::new(AtomicBool::new(false));
        for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
            signal_hook::flag::register(signal, asked.clone())?;
        }
        Ok(Self { asked, postponed: Arc::default() })
    }

    /// Marks the daemon as shutting down, even if no signal was received, and pauses the shutdown timeout until the
    /// returned guard is dropped. Use this for shutdown work that has its own timeouts.
    pub(crate) fn pause_timeout(&self) -> ShutdownTimeoutPauseGuard {
        self.postponed.store(true, Ordering::Relaxed);
        self.asked.store(true, Ordering::Relaxed);
        ShutdownTimeoutPauseGuard(self.postponed.clone())
    }
}

impl Drop for ShutdownTimeoutPauseGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Starts a thread that kills the process if a requested shutdown takes longer than `limit`.
pub(crate) fn enforce_shutdown_timeout(end_asked: ShutdownRequest, limit: Duration) -> io::Result<()> {
    let run = move || {
        let mut waited = Duration::ZERO;
        while waited < limit {
            let counts = end_asked.asked.load(Ordering::Relaxed) && !end_asked.postponed.load(Ordering::Relaxed);
            std::thread::sleep(TICK_INTERVAL);
            waited = if counts { waited + TICK_INTERVAL } else { Duration::ZERO };
        }
        force_exit(&format!("the daemon did not stop within {limit:?}"));
    };
    std::thread::Builder::new().name("skep-end".into()).spawn(run).map(drop)
}

/// Starts a thread that probes `parts` and sends systemd watchdog pings while they all respond.
pub(crate) fn spawn_watchdog_thread(mut parts: Vec<WatchedComponent>) -> io::Result<()> {
    let run = move || {
        loop {
            std::thread::sleep(TICK_INTERVAL);
            let stuck: Vec<&str> =
                parts.iter_mut().filter_map(|part| part.probe_and_check_unresponsive().then_some(part.name)).collect();
            if !stuck.is_empty() {
                let looks = SILENT_TICKS_MAX;
                force_exit(&format!("no response for {looks} s from: {}", stuck.join(", ")));
            }
            notify_systemd(&[NotifyState::Watchdog]);
        }
    };
    std::thread::Builder::new().name("skep-watchdog".into()).spawn(run).map(drop)
}

/// Sends a notification to systemd, if it provided a notification socket.
pub(crate) fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

/// Logs the reason and kills the process with SIGKILL.
fn force_exit(reason: &str) {
    let reason = reason.to_owned();
    let (logged_sender, logged) = mpsc::channel();
    let log_reason = move || {
        tracing::error!(reason, "exiting by force; containers keep running, and the next start adopts them");
        log_thread_wait_states();
        // Fails only after the timeout below.
        let _ = logged_sender.send(());
    };
    // Log from another thread, because a blocked log reader may be what the daemon is stuck on.
    if std::thread::Builder::new().name("skep-final-log".into()).spawn(log_reason).is_ok() {
        let _ = logged.recv_timeout(FINAL_LOG_TIMEOUT);
    }
    // A process may always signal itself.
    let _ = kill(Pid::this(), Signal::SIGKILL);
}

/// Logs what each thread of this process waits for in the kernel.
pub(crate) fn log_thread_wait_states() {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return };
    for thread in threads.flatten() {
        let read = |file: &str| fs::read_to_string(thread.path().join(file)).unwrap_or_default().trim().to_owned();
        let state =
            read("status").lines().find_map(|line| line.strip_prefix("State:").map(|state| state.trim().to_owned()));
        tracing::warn!(
            thread = read("comm"),
            state = state.unwrap_or_default(),
            waits_in = read("wchan"),
            call = read("syscall"),
            "thread"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_stuck_when_it_stays_silent_and_not_before() {
        let mut responds = WatchedComponent::new("answers", |responded| responded.store(true, Ordering::Relaxed));
        let mut silent = WatchedComponent::new("silent", |_| {});
        let stuck =
            |part: &mut WatchedComponent| (0..SILENT_TICKS_MAX * 3).position(|_| part.probe_and_check_unresponsive());
        assert_eq!(stuck(&mut responds), None);
        assert_eq!(stuck(&mut silent), Some(SILENT_TICKS_MAX as usize + 1));
    }
}
