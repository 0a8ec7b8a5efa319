//! Ends the daemon when it cannot do so itself: a thread of its own, which waits for nobody, asks
//! each part whether it still answers, and keeps the time limit of an end that was asked for.
//! Containers and the network go on; whoever supervises the daemon starts it again.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sd_notify::NotifyState;
use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Looks are counted, not time: a machine that slept, or a process that was stopped, has missed
/// none when it goes on.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Looks without an answer after which a part counts as stuck.
const SILENT_LOOKS_MAX: u32 = 60;
/// For the log, before the end.
const LAST_WORD_MAX: Duration = Duration::from_secs(2);
/// Looks between an answer and the next question.
const PAUSE_LOOKS: u32 = 5;

/// Set by the part that was asked, once it has got to it.
pub(crate) type Answer = Arc<AtomicBool>;

/// One part of the daemon and how it is asked.
pub(crate) struct Part {
    name: &'static str,
    ask: Box<dyn Fn(Answer) + Send>,
    answer: Answer,
    looks: u32,
}

impl Part {
    /// `ask` must return at once, and have the answer set by the part's own threads.
    pub(crate) fn new(name: &'static str, ask: impl Fn(Answer) + Send + 'static) -> Self {
        Self { name, ask: Box::new(ask), answer: Arc::new(AtomicBool::new(true)), looks: PAUSE_LOOKS }
    }

    /// Whether it is stuck.
    fn look(&mut self) -> bool {
        self.looks += 1;
        if !self.answer.load(Ordering::Relaxed) {
            return self.looks > SILENT_LOOKS_MAX;
        }
        if self.looks > PAUSE_LOOKS {
            self.looks = 0;
            // A new one, for an answer that comes late must not count for the next question.
            self.answer = Arc::new(AtomicBool::new(false));
            (self.ask)(self.answer.clone());
        }
        false
    }
}

/// Set by the signals that end the daemon, whatever its threads wait for.
#[derive(Clone)]
pub(crate) struct EndAsked {
    asked: Arc<AtomicBool>,
    postponed: Arc<AtomicBool>,
}

/// Suspends the time limit of the daemon's end. The limit begins again when this is dropped.
pub(crate) struct Postponed(Arc<AtomicBool>);

impl EndAsked {
    pub(crate) fn listen() -> io::Result<Self> {
        let asked = Arc::new(AtomicBool::new(false));
        for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
            signal_hook::flag::register(signal, asked.clone())?;
        }
        Ok(Self { asked, postponed: Arc::default() })
    }

    /// Notes that the daemon ends, with or without a signal, but that work with timeouts of its own comes first.
    pub(crate) fn postpone(&self) -> Postponed {
        self.postponed.store(true, Ordering::Relaxed);
        self.asked.store(true, Ordering::Relaxed);
        Postponed(self.postponed.clone())
    }
}

impl Drop for Postponed {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Keeps the time limit of an end from now on.
pub(crate) fn limit_end(end_asked: EndAsked, limit: Duration) -> io::Result<()> {
    let run = move || {
        let mut waited = Duration::ZERO;
        while waited < limit {
            let counts = end_asked.asked.load(Ordering::Relaxed) && !end_asked.postponed.load(Ordering::Relaxed);
            std::thread::sleep(LOOK_EVERY);
            waited = if counts { waited + LOOK_EVERY } else { Duration::ZERO };
        }
        end(&format!("the daemon did not end within {limit:?}"));
    };
    std::thread::Builder::new().name("skep-end".into()).spawn(run).map(drop)
}

/// Watches `parts` from now on, and tells systemd while all answer.
pub(crate) fn watch(mut parts: Vec<Part>) -> io::Result<()> {
    let run = move || {
        loop {
            std::thread::sleep(LOOK_EVERY);
            let stuck: Vec<&str> = parts.iter_mut().filter_map(|part| part.look().then_some(part.name)).collect();
            if !stuck.is_empty() {
                let looks = SILENT_LOOKS_MAX;
                end(&format!("no answer for {looks} s from: {}", stuck.join(", ")));
            }
            tell_supervisor(&[NotifyState::Watchdog]);
        }
    };
    std::thread::Builder::new().name("skep-watchdog".into()).spawn(run).map(drop)
}

/// Tells systemd, where it asked to be told.
pub(crate) fn tell_supervisor(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot tell systemd");
    }
}

/// Ends the process without asking any of its threads.
fn end(reason: &str) {
    let reason = reason.to_owned();
    let (told, telling) = mpsc::channel();
    let tell = move || {
        tracing::error!(reason, "ending by force; containers go on, and the next start takes them up");
        log_threads();
        let _ = told.send(());
    };
    // Whoever should read the log may be what the daemon waits for.
    if std::thread::Builder::new().name("skep-last-word".into()).spawn(tell).is_ok() {
        let _ = telling.recv_timeout(LAST_WORD_MAX);
    }
    let _ = kill(Pid::this(), Signal::SIGKILL);
}

/// Logs what each thread of this process waits for in the kernel.
pub(crate) fn log_threads() {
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
        let mut answers = Part::new("answers", |answer| answer.store(true, Ordering::Relaxed));
        let mut silent = Part::new("silent", |_| {});
        let stuck = |part: &mut Part| (0..SILENT_LOOKS_MAX * 3).position(|_| part.look());
        assert_eq!(stuck(&mut answers), None);
        assert_eq!(stuck(&mut silent), Some(SILENT_LOOKS_MAX as usize + 1));
    }
}
