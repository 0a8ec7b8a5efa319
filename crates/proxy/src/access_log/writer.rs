//! Buffers the lines of the access log, and writes them on a thread of its own, so that no request waits for the disk.

use super::{file_path, list_generations};
use chrono::{SecondsFormat, Utc};
use serde::Serialize;
use skep_recurring::LogLimiter;
use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

const FILE_BYTES_MAX: u64 = 8 << 20;
/// The number of files that are kept per service.
const FILES_MAX: usize = 4;
/// A file that was not written for this long is removed. This also clears away the logs of removed services.
const FILE_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// The bytes per service that may wait for the disk. Further lines are dropped, and counted.
const PENDING_BYTES_MAX: usize = 8 << 20;

/// The logs of all services.
pub(crate) struct AccessLogs {
    directory: PathBuf,
    /// The logs by service id. One is kept until nothing else refers to it and its lines are written.
    logs: Mutex<HashMap<String, Arc<ServiceLog>>>,
}

/// A route's share of its service's log.
pub(crate) struct RouteLog {
    pub(crate) log: Arc<ServiceLog>,
    pub(crate) has_queries: bool,
}

pub(crate) struct ServiceLog {
    service_id: String,
    pending: Mutex<Pending>,
    /// The file in use. Only a flush locks it.
    file: Mutex<Option<File>>,
    failures: LogLimiter,
}

#[derive(Default)]
struct Pending {
    lines: Vec<u8>,
    dropped: u64,
}

#[derive(Serialize)]
struct Timed<'a, T> {
    time: String,
    #[serde(flatten)]
    fields: &'a T,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl AccessLogs {
    /// Starts the thread that writes to `directory`, until the result is dropped.
    pub(crate) fn start(directory: PathBuf) -> io::Result<Arc<Self>> {
        let logs = Arc::new(Self { directory, logs: Mutex::default() });
        let weak = Arc::downgrade(&logs);
        std::thread::Builder::new().name("access-log".into()).spawn(move || Self::run(&weak))?;
        Ok(logs)
    }

    pub(crate) fn open(&self, service_id: &str) -> Arc<ServiceLog> {
        let new = || ServiceLog {
            service_id: service_id.to_owned(),
            pending: Mutex::default(),
            file: Mutex::default(),
            failures: LogLimiter::default(),
        };
        lock(&self.logs).entry(service_id.to_owned()).or_insert_with(|| Arc::new(new())).clone()
    }

    fn run(weak: &Weak<Self>) {
        let mut next_sweep = Instant::now();
        while let Some(logs) = weak.upgrade() {
            logs.flush();
            if Instant::now() >= next_sweep {
                next_sweep = Instant::now() + SWEEP_INTERVAL;
                if let Err(error) = remove_old_files(&logs.directory) {
                    tracing::warn!(%error, "cannot remove old access logs");
                }
            }
            drop(logs);
            std::thread::sleep(FLUSH_INTERVAL);
        }
    }

    pub(crate) fn flush(&self) {
        let mut all = Vec::new();
        lock(&self.logs).retain(|_, log| {
            let is_used = Arc::strong_count(log) > 1;
            all.push(log.clone());
            is_used
        });
        for log in all {
            if let Err(error) = log.flush(&self.directory)
                && log.failures.record_failure(&error, Instant::now()).is_some()
            {
                tracing::warn!(service = log.service_id, %error, "lines of the access log are lost");
            }
        }
    }
}

impl ServiceLog {
    /// Appends a line with the time and `fields`. The time is read under the lock, so that the lines are in its order.
    pub(crate) fn append(&self, fields: &impl Serialize) {
        let mut pending = lock(&self.pending);
        let line = Timed { time: Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true), fields };
        if pending.lines.len() < PENDING_BYTES_MAX && serde_json::to_writer(&mut pending.lines, &line).is_ok() {
            pending.lines.push(b'\n');
        } else {
            pending.dropped += 1;
        }
    }

    fn flush(&self, directory: &Path) -> io::Result<()> {
        let mut file = lock(&self.file);
        let Pending { lines, dropped } = std::mem::take(&mut *lock(&self.pending));
        if lines.is_empty() {
            // A file that stays open could be removed for its age, and later lines would be lost with it.
            *file = None;
            return Ok(());
        }
        let mut current = match file.take() {
            Some(open) if open.metadata()?.len() < FILE_BYTES_MAX => open,
            _ => self.open_latest_file(directory)?,
        };
        current.write_all(&lines)?;
        *file = Some(current);
        if dropped > 0 { Err(io::Error::other("the disk is too slow")) } else { Ok(()) }
    }

    /// Opens the latest file, or begins another if it is full.
    fn open_latest_file(&self, directory: &Path) -> io::Result<File> {
        let path = |generation| file_path(directory, &self.service_id, generation);
        let open = |generation| OpenOptions::new().append(true).create(true).mode(0o600).open(path(generation));
        let generations = list_generations(directory, &self.service_id)?;
        let latest = generations.last().copied().unwrap_or(1);
        let file = open(latest)?;
        if file.metadata()?.len() < FILE_BYTES_MAX {
            return Ok(file);
        }
        for old in generations.iter().rev().skip(FILES_MAX - 1) {
            remove_if_present(&path(*old))?;
        }
        open(latest + 1)
    }
}

fn remove_old_files(directory: &Path) -> io::Result<()> {
    for file in std::fs::read_dir(directory)? {
        let file = file?;
        let is_old = file.metadata()?.modified()?.elapsed().is_ok_and(|age| age > FILE_AGE_MAX);
        if is_old && file.path().extension().is_some_and(|extension| extension == "log") {
            remove_if_present(&file.path())?;
        }
    }
    Ok(())
}

/// A replaced proxy may remove the same file.
fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access_log::read_page;
    use serde_json::{Value, json};
    use skep_model::access_log::AccessLogQuery;

    #[test]
    fn the_log_is_bounded_and_a_reader_misses_nothing_across_files() {
        let directory = tempfile::tempdir().unwrap();
        let logs = AccessLogs { directory: directory.path().into(), logs: Mutex::default() };
        let log = logs.open("web");
        let padding = "x".repeat(100_000);
        let mut query = AccessLogQuery { service_id: "web".into(), ..AccessLogQuery::default() };
        let mut read = Vec::new();
        for round in 0..50 {
            (0..10).for_each(|number| log.append(&json!({"number": round * 10 + number, "padding": padding})));
            logs.flush();
            loop {
                let page = read_page(directory.path(), &query).unwrap();
                let number = |line: &String| serde_json::from_str::<Value>(line).unwrap()["number"].as_u64().unwrap();
                read.extend(page.lines.iter().map(number));
                query.position = Some(page.next);
                if !page.has_more {
                    break;
                }
            }
        }
        assert_eq!(read, (0..500).collect::<Vec<_>>());
        assert_eq!(list_generations(directory.path(), "web").unwrap(), [3, 4, 5, 6]);
    }
}
