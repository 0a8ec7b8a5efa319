//! Ships container logs to external log services. Lines are read from the container's log file, so a slow or
//! unreachable service never blocks the container and receives the missed lines later.

mod connection;
mod destination;
mod encode;

use crate::container::index::Container;
use crate::container::{ContainerIndex, ContainerLogReader, LogLine, LogOptions};
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use crate::task_spawner::AsyncTaskSpawner;
use connection::LogServiceConnection;
pub(crate) use destination::LogDestination;
use serde::{Deserialize, Serialize};
use skep_fs::state_file;
use skep_model::Timestamp;
use skep_model::container::ContainerInfo;
use skep_os::Durability;
use skep_recurring::{Backoff, LogLimiter};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::Receiver;

/// Maximum number of lines sent in one batch.
const BATCH_MAX: usize = 256;
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
/// How long to keep retrying a removed container's last lines while its log service is unreachable.
const REMOVED_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a container's removal waits for its last lines to be shipped.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The file in a container's directory that records the last log line sent to the external log service.
const POSITION_FILE: &str = "shipped.json";

/// Identifies the last log line that was sent to the external log service. Several lines can have the same timestamp,
/// so this holds both that line's timestamp and the number of lines sent with that timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
struct LogShippingPosition {
    at: Timestamp,
    /// How many of the lines that share the last shipped line's timestamp have been shipped.
    count: u64,
}

impl LogShippingPosition {
    fn read(dir: &Path) -> Self {
        // The file is missing until the first line is shipped. Without it, lines are at worst sent twice.
        let bytes = std::fs::read(dir.join(POSITION_FILE)).unwrap_or_default();
        // An unreadable position restarts from the beginning: duplicates are better than lost lines.
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn advance_past_line(&mut self, line: &LogLine) {
        let count = if line.at == self.at { self.count + 1 } else { 1 };
        *self = Self { at: line.at, count };
    }
}

/// Sends containers' logs to their log services.
pub(crate) struct LogShipper {
    registry: Arc<ContainerIndex>,
    logs: Arc<ContainerLogReader>,
    paths: Arc<EnginePaths>,
    tasks: Arc<AsyncTaskSpawner>,
}

impl LogShipper {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        logs: Arc<ContainerLogReader>,
    ) -> Self {
        Self { registry, logs, paths: shared.paths.clone(), tasks: shared.tasks.clone() }
    }

    /// Spawns a task that sends a container's log to its external log service until the container exits. Does nothing
    /// if there is no such service, or if the container's shim sends the lines itself.
    pub(crate) fn start_shipping(&self, container: &Arc<Container>) {
        let info = container.info();
        let service = match LogDestination::for_container(&info) {
            Ok(Some(service)) => service,
            Ok(None) => return,
            Err(error) => return tracing::warn!(id = %info.id, %error, "cannot send a log to its service"),
        };
        let dir = self.paths.container_dir(&info.id);
        let logs = self.logs.clone();
        let container = container.clone();
        // Take the lock before the process can exit, so that a removal waits for shipping.
        let turn = container.shipping.clone().try_lock_owned();
        self.tasks.spawn_background(async move {
            let _turn = match turn {
                Ok(turn) => turn,
                // Wait for the previous run's lines to be shipped first.
                Err(_) => container.shipping.clone().lock_owned().await,
            };
            let position = LogShippingPosition::read(&dir);
            let since = (position.count > 0).then_some(position.at);
            let options = LogOptions { stdout: true, stderr: true, follow: true, since, ..LogOptions::default() };
            let lines = match logs.read(&info.id.0, options).await {
                Ok(lines) => lines,
                Err(error) => return tracing::debug!(id = %info.id, %error, "its log has no reader"),
            };
            LogShippingTask { service, dir, container, info, link: None }.run(position, lines).await;
        });
    }

    /// Waits briefly for a container's last log lines to reach its log service before the container is removed. Lines
    /// still unsent after the timeout are not lost, because the sending task keeps the deleted log file open.
    pub(crate) async fn flush_before_removal(&self, container: &Container) {
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, container.shipping.lock()).await;
    }

    /// At engine startup, sends stopped containers' remaining log lines to their external log services.
    pub(crate) fn ship_stopped_container_logs(&self) {
        for container in self.registry.list_all() {
            if !container.info().state.status.is_running() {
                self.start_shipping(&container);
            }
        }
    }
}

/// Ships one container's log to its log service.
struct LogShippingTask {
    service: LogDestination,
    dir: PathBuf,
    container: Arc<Container>,
    info: Arc<ContainerInfo>,
    link: Option<LogServiceConnection>,
}

impl LogShippingTask {
    async fn run(mut self, mut position: LogShippingPosition, mut lines: Receiver<LogLine>) {
        // Reading resumes at the last shipped timestamp, so skip the lines with it that were already sent.
        let mut known = position;
        let mut is_new = move |line: &LogLine| {
            let is_known = known.count > 0 && line.at == known.at;
            known.count = if is_known { known.count - 1 } else { 0 };
            !is_known
        };
        let save_failures = LogLimiter::default();
        while let Some(first) = lines.recv().await {
            let mut batch = vec![first];
            while batch.len() < BATCH_MAX
                && let Ok(line) = lines.try_recv()
            {
                batch.push(line);
            }
            batch.retain(&mut is_new);
            if batch.is_empty() {
                continue;
            }
            if !self.send_batch_with_retries(&batch).await {
                return;
            }
            batch.iter().for_each(|line| position.advance_past_line(line));
            let dir = self.dir.clone();
            let bytes = serde_json::to_vec(&position).unwrap_or_default();
            // If the directory is gone, the container was removed and the position is not needed.
            let save = move || state_file::write_state_file(&dir.join(POSITION_FILE), &bytes, Durability::Whole);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await
                && self.dir.exists()
                && save_failures.record_failure(&error, std::time::Instant::now()).is_some()
            {
                tracing::warn!(container = self.info.name, %error, "cannot save the log position: lines may be sent twice");
            }
        }
    }

    /// Sends a batch of log lines, retrying until it succeeds. Returns `false` if it gives up, which happens only after
    /// the container has been removed.
    async fn send_batch_with_retries(&mut self, batch: &[LogLine]) -> bool {
        let mut backoff = RECONNECT;
        let troubles = LogLimiter::default();
        let mut removed_at = None;
        loop {
            let Err(error) = self.try_send_batch(batch).await else {
                if troubles.record_success() {
                    tracing::info!(
                        container = self.info.name,
                        "the log server is reachable again: sending the pending lines"
                    );
                }
                return true;
            };
            self.link = None;
            let now = Instant::now();
            let target = &self.service.target;
            if troubles.record_failure(&error, now).is_some() {
                tracing::warn!(container = self.info.name, place = %target, %error, "the log server is unreachable: lines are kept until it returns");
            }
            if self.container.is_removed() && now.duration_since(*removed_at.get_or_insert(now)) > REMOVED_RETRY_TIMEOUT
            {
                tracing::warn!(container = self.info.name, place = %target, "the last lines of a removed container are lost");
                return false;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn try_send_batch(&mut self, batch: &[LogLine]) -> std::io::Result<()> {
        let link = match &mut self.link {
            Some(link) if link.is_open() => link,
            other => other.insert(LogServiceConnection::connect(&self.service.target).await?),
        };
        link.send_batch(&self.service.format, batch).await
    }
}

#[cfg(test)]
mod tests;
