//! The engine's exec operations.

use super::Engine;
use crate::container::AttachedStreams;
use skep_model::Result;
use skep_model::container::{ExecConfig, ExecInfo};

impl Engine {
    pub async fn exec_create(&self, name: &str, config: ExecConfig) -> Result<String> {
        self.execs.create(name, config)
    }

    /// Starts an exec and returns its streams, or `None` if it is detached.
    pub async fn exec_start(
        &self,
        id: &str,
        detach: bool,
        console_size: (u16, u16),
    ) -> Result<Option<AttachedStreams>> {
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
}
