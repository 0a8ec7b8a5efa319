//! Logging to standard error. skep's own crates log at the configured level, libraries at `warn`.

use crate::config::{Config, LogFormat};
use skep_recurring::KeyedLogLimiter;
use std::io::{IsTerminal, Stderr};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::time::Instant;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt, reload};

/// The name prefix of all skep crates.
const CRATE_PREFIX: &str = "skep";
/// The `tracing` target of the openraft crate, whose logs are silenced except at debug level. openraft logs every
/// unanswered message, many times a second, and identifies managers by IDs that no command shows.
/// `skep_manager::event_log` reports the same events in readable form.
const RAFT: &str = "openraft";
const HELPER_LOG_BYTES_MAX: i64 = 8 << 20;

/// Callback that changes the level of the installed log filter.
static SET_LEVEL: OnceLock<Box<dyn Fn(Level) + Send + Sync>> = OnceLock::new();

/// Initializes logging for this process.
pub(crate) fn init_from_config(config: &Config) {
    init(config.log_level, config.log_format, std::io::stderr);
}

/// Initializes logging with an explicit level and format, for helper processes that have no configuration file.
pub(crate) fn init_with_level(level: Level, format: LogFormat) {
    init(level, format, || {
        // With that variable, the helper shares the daemon's standard error, which is not its own to cut.
        if std::env::var_os("JOURNAL_STREAM").is_none() {
            // A failure cannot be logged, and the next line tries again.
            let _: rustix::io::Result<()> = start_over_if_large(std::io::stderr());
        }
        std::io::stderr()
    });
}

/// Without a journal, a helper logs to a file in the run directory, which is usually in memory.
fn start_over_if_large(log: impl AsFd) -> rustix::io::Result<()> {
    if rustix::fs::fstat(&log)?.st_size > HELPER_LOG_BYTES_MAX {
        rustix::fs::ftruncate(&log, 0)?;
        rustix::fs::seek(&log, rustix::fs::SeekFrom::Start(0))?;
    }
    Ok(())
}

fn init(level: Level, format: LogFormat, writer: fn() -> Stderr) {
    let (filter, handle) = reload::Layer::new(log_filter(level));
    let layer = match format {
        LogFormat::Json => fmt::layer().json().with_writer(writer).boxed(),
        LogFormat::Text => fmt::layer().with_ansi(std::io::stderr().is_terminal()).with_writer(writer).boxed(),
    };
    // A second call in the same process fails, which leaves the first setup in place.
    let _ = tracing_subscriber::registry().with(filter).with(RaftLogLimiter::default()).with(layer).try_init();
    let _ = SET_LEVEL.set(Box::new(move |level| {
        if let Err(error) = handle.reload(log_filter(level)) {
            tracing::warn!(%error, "cannot change the log level");
        }
    }));
}

/// Changes the log level at run time.
pub(crate) fn set_level(level: Level) {
    if let Some(set) = SET_LEVEL.get() {
        set(level);
    }
}

fn log_filter(level: Level) -> Targets {
    let raft = if level >= Level::DEBUG { LevelFilter::WARN } else { LevelFilter::OFF };
    Targets::new().with_default(Level::WARN.min(level)).with_target(CRATE_PREFIX, level).with_target(RAFT, raft)
}

/// Rate-limits each log statement of the openraft crate, because openraft logs again for every unanswered Raft message.
#[derive(Default)]
struct RaftLogLimiter(KeyedLogLimiter<&'static str>);

impl RaftLogLimiter {
    fn should_log(&self, target: &str, statement: &'static str, now: Instant) -> bool {
        !target.starts_with(RAFT) || self.0.record_failure(&statement, "", now).is_some()
    }
}

// This must not be a per-layer filter: one that rejects in `event_enabled` leaves tracing-subscriber's thread-local
// state set, and the next event then panics in a debug build.
impl<S: Subscriber> Layer<S> for RaftLogLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        // An event's name consists of its file and line.
        self.should_log(event.metadata().target(), event.metadata().name(), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_log_starts_over() {
        let mut log = tempfile::tempfile().unwrap();
        for (added, expected) in [(5, 5), (8 << 20, 0), (5, 5)] {
            std::io::Write::write_all(&mut log, &vec![0; added]).unwrap();
            start_over_if_large(&log).unwrap();
            assert_eq!(log.metadata().unwrap().len(), expected);
        }
    }

    #[test]
    fn libraries_log_from_warn_and_openraft_only_at_debug_level() {
        let check = |level: Level, target: &str, of: Level, expect: bool| {
            assert_eq!(log_filter(level).would_enable(target, &of), expect, "{target} {of} at {level}");
        };
        check(Level::INFO, "skep_manager::event_log", Level::INFO, true);
        check(Level::INFO, "skep_manager::event_log", Level::DEBUG, false);
        check(Level::INFO, "sled", Level::WARN, true);
        check(Level::ERROR, "sled", Level::WARN, false);
        check(Level::INFO, "openraft::core::heartbeat::worker", Level::WARN, false);
        check(Level::DEBUG, "openraft::core::heartbeat::worker", Level::WARN, true);
        check(Level::DEBUG, "openraft::engine", Level::DEBUG, false);
    }

    #[test]
    fn only_repeated_openraft_lines_are_dropped() {
        let limiter = RaftLogLimiter::default();
        let now = Instant::now();
        assert!(limiter.should_log("openraft::core", "a", now));
        assert!(!limiter.should_log("openraft::core", "a", now));
        assert!(limiter.should_log("openraft::core", "b", now));
        assert!(limiter.should_log("skep_manager", "a", now));
    }
}
