//! The engine's exec operations.

use super::Engine;
use crate::container::AttachedStreams;
use skep_model::container::{ExecConfig, ExecInfo};
use skep_model::{ErrorKind, Result};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long an exec waits for a container that is paused for a snapshot.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(10);
/// The next pause can begin before an exec that has waited is started.
const SNAPSHOT_RETRIES_MAX: usize = 3;

impl Engine {
    pub async fn exec_create(&self, name: &str, config: ExecConfig) -> Result<String> {
        self.between_snapshots(name, || std::future::ready(self.execs.create(name, config.clone()))).await
    }

    /// Starts an exec and returns its streams, or `None` if it is detached.
    pub async fn exec_start(
        &self,
        id: &str,
        detach: bool,
        console_size: (u16, u16),
    ) -> Result<Option<AttachedStreams>> {
        let container = self.execs.inspect(id)?.container_id;
        let start = || {
            let execs = self.execs.clone();
            let id = id.to_owned();
            self.shared.tasks.run_to_completion(async move { execs.start(&id, detach, console_size).await })
        };
        let started = self.between_snapshots(container.as_str(), start).await;
        // An attached client gets the error as output, and would take a missing exit code for 0.
        if started.is_err() && !detach {
            self.execs.record_refused_start(id);
        }
        started
    }

    pub async fn exec_resize(&self, id: &str, height: u16, width: u16) -> Result<()> {
        self.execs.resize_terminal(id, height, width).await
    }

    pub fn exec_inspect(&self, id: &str) -> Result<ExecInfo> {
        self.execs.inspect(id)
    }

    /// A standby pauses its containers every few seconds, which must not make execs fail at random.
    async fn between_snapshots<T, F: Future<Output = Result<T>>>(&self, name: &str, step: impl Fn() -> F) -> Result<T> {
        // The step itself reports a missing container, and one that stays paused.
        let Ok(container) = self.registry.find(name) else { return step().await };
        let deadline = Instant::now() + SNAPSHOT_WAIT_MAX;
        for _ in 0..SNAPSHOT_RETRIES_MAX {
            match step().await {
                Err(error) if error.kind == ErrorKind::Conflict => {}
                outcome => return outcome,
            }
            let _elapsed = timeout_at(deadline, self.wait_for_backup_pause_to_end(&container.info())).await;
        }
        step().await
    }
}
