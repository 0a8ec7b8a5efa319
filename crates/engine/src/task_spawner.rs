//! Spawns the engine's Tokio tasks, and ends them at shutdown.

use futures_util::FutureExt;
use skep_model::{Error, Result};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Spawns the engine's async tasks on the Tokio runtime in which the engine was opened, so that they never block the
/// threads that serve API clients.
pub(crate) struct AsyncTaskSpawner {
    runtime: Handle,
    /// The operations in progress, which a shutdown waits for.
    operations: TaskTracker,
    closing: CancellationToken,
}

impl AsyncTaskSpawner {
    pub(crate) fn on_current_runtime() -> Self {
        Self { runtime: Handle::current(), operations: TaskTracker::new(), closing: CancellationToken::new() }
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs an operation to completion even if its caller is cancelled, so that no container is left half-started.
    pub(crate) async fn run_to_completion<T: Send + 'static>(
        &self,
        verb: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        if self.closing.is_cancelled() {
            return Err(Error::unavailable("the engine is shutting down"));
        }
        match self.operations.spawn_on(verb.boxed(), &self.runtime).await {
            Ok(result) => result,
            Err(error) => Err(Error::internal(format!("engine task failed: {error}"))),
        }
    }

    /// Spawns a background task that is dropped when the engine shuts down.
    pub(crate) fn spawn_background(&self, task: impl Future<Output = ()> + Send + 'static) {
        let closing = self.closing.clone();
        let task = async move {
            tokio::select! {
                () = closing.cancelled() => {}
                () = task => {}
            }
        };
        self.runtime.spawn(task.boxed());
    }

    /// Spawns an async task that the engine's shutdown waits for. Unlike [`Self::run_to_completion`], this works even
    /// after the shutdown has begun.
    pub(crate) fn spawn_task_delaying_shutdown(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        self.operations.spawn(work)
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.closing.is_cancelled()
    }

    /// Rejects new operations, drops background tasks and waits for the operations in progress.
    pub(crate) async fn shutdown(&self) {
        self.closing.cancel();
        self.operations.close();
        self.operations.wait().await;
    }
}
