//! `logs`: streams a container's log to a client.

use crate::container::log_file::{LINES_MAX, follow, read_existing};
use crate::container::registry::Snapshot;
use crate::container::{LogLine, LogOptions, Registry};
use crate::paths::Paths;
use crate::shared::Shared;
use crate::tasks::Tasks;
use skep_model::{Error, Result};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Opens containers' logs.
pub(crate) struct Logs {
    registry: Arc<Registry>,
    paths: Arc<Paths>,
    tasks: Arc<Tasks>,
}

impl Logs {
    pub(crate) fn new(shared: &Shared, registry: Arc<Registry>) -> Self {
        Self { registry, paths: shared.paths.clone(), tasks: shared.tasks.clone() }
    }

    pub(crate) async fn read(&self, name: &str, options: LogOptions) -> Result<mpsc::Receiver<LogLine>> {
        if !options.stdout && !options.stderr {
            return Err(Error::invalid("You must choose at least one stream"));
        }
        let container = self.registry.find_any(name)?;
        let info = container.info();
        if info.host.log_config.driver == "none" {
            return Err(Error::not_implemented("configured logging driver does not support reading"));
        }
        let path = self.paths.log_path(&info);
        let (sender, receiver) = mpsc::channel(LINES_MAX);
        let mut snapshots = container.subscribe();
        self.tasks.watch(async move {
            let position = match read_existing(&path, options, &sender).await {
                Ok(Some(position)) if options.follow => position,
                Ok(_) => return,
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read log");
                    return;
                }
            };
            let ended = async move {
                let over = |s: &Snapshot| s.removed || !s.info.state.status.is_running();
                // Fails only if the container is gone, which also ends the log.
                let _ = snapshots.wait_for(over).await;
            };
            tokio::select! {
                () = sender.closed() => {}
                result = follow(&path, position, options, &sender, ended) => {
                    if let Err(error) = result {
                        tracing::warn!(path = %path.display(), %error, "cannot follow log");
                    }
                }
            }
        });
        Ok(receiver)
    }
}
