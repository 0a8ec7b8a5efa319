//! `logs`: streams a container's log to a client.

use crate::container::index::ContainerStateSnapshot;
use crate::container::log_file::{LINES_MAX, follow_log, send_existing_lines};
use crate::container::{ContainerIndex, LogLine, LogOptions};
use crate::paths::EnginePaths;
use crate::shared_engine_context::SharedEngineContext;
use crate::task_spawner::AsyncTaskSpawner;
use skep_model::{Error, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Opens containers' logs.
pub(crate) struct ContainerLogReader {
    registry: Arc<ContainerIndex>,
    paths: Arc<EnginePaths>,
    tasks: Arc<AsyncTaskSpawner>,
}

impl ContainerLogReader {
    pub(crate) fn new(shared: &SharedEngineContext, registry: Arc<ContainerIndex>) -> Self {
        Self { registry, paths: shared.paths.clone(), tasks: shared.tasks.clone() }
    }

    pub(crate) async fn read(&self, name: &str, options: LogOptions) -> Result<mpsc::Receiver<LogLine>> {
        if !options.stdout && !options.stderr {
            return Err(Error::invalid("You must choose at least one stream"));
        }
        let container = self.registry.find_container_including_unreadable(name)?;
        let info = container.info();
        if info.host.log_config.driver == "none" {
            return Err(Error::not_implemented("configured logging driver does not support reading"));
        }
        let path = self.paths.log_path(&info);
        let (sender, receiver) = mpsc::channel(LINES_MAX);
        let mut snapshots = container.subscribe();
        self.tasks.spawn_background(async move {
            let position = match send_existing_lines(&path, &options, &sender).await {
                Ok(Some(position)) if options.follow => position,
                Ok(_) => return,
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read log");
                    return;
                }
            };
            let until = options.until;
            let ended = async move {
                let over = |s: &ContainerStateSnapshot| s.removed || !s.info.state.status.is_running();
                let left = until.map_or(Duration::MAX, |until| until.duration_since(skep_os::now()));
                // Waiting fails only if the container is gone, which also ends the log.
                let _ = tokio::time::timeout(left, snapshots.wait_for(over)).await;
            };
            tokio::select! {
                () = sender.closed() => {}
                result = follow_log(&path, position, &options, &sender, ended) => {
                    if let Err(error) = result {
                        tracing::warn!(path = %path.display(), %error, "cannot follow log");
                    }
                }
            }
        });
        Ok(receiver)
    }
}
