//! The engine's exec operations.

use super::Engine;
use crate::container::AttachedStreams;
use skep_model::Result;
use skep_model::container::{ContainerStatus, ExecConfig, ExecInfo};
use std::time::Duration;

/// How long an exec waits for a container that is paused for a snapshot.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(10);

impl Engine {
    pub async fn exec_create(&self, name: &str, config: ExecConfig) -> Result<String> {
        self.wait_for_snapshot_pause(name).await;
        self.execs.create(name, config)
    }

    /// Starts an exec and returns its streams, or `None` if it is detached.
    pub async fn exec_start(
        &self,
        id: &str,
        detach: bool,
        console_size: (u16, u16),
    ) -> Result<Option<AttachedStreams>> {
        self.wait_for_snapshot_pause(self.execs.inspect(id)?.container_id.as_str()).await;
        let execs = self.execs.clone();
        let id = id.to_owned();
        self.shared.tasks.run_to_completion(async move { execs.start(&id, detach, console_size).await }).await
    }

    pub async fn exec_resize(&self, id: &str, height: u16, width: u16) -> Result<()> {
        self.execs.resize_terminal(id, height, width).await
    }

    pub fn exec_inspect(&self, id: &str) -> Result<ExecInfo> {
        self.execs.inspect(id)
    }

    /// A standby pauses its containers every few seconds, which must not make execs fail at random.
    async fn wait_for_snapshot_pause(&self, name: &str) {
        // The exec itself reports a missing container, and one that stays paused.
        let Ok(container) = self.registry.find(name) else { return };
        let info = container.info();
        if info.state.status == ContainerStatus::Paused {
            let _elapsed = tokio::time::timeout(SNAPSHOT_WAIT_MAX, self.wait_for_backup_pause_to_end(&info)).await;
        }
    }
}
