//! The logs of tasks whose containers have been removed.

use super::Engine;
use crate::container::{KeptLine, LogOptions};
use skep_fs::dedicated_thread;
use skep_model::Result;
use std::collections::BTreeSet;
use tokio::sync::mpsc;

impl Engine {
    /// Streams the kept lines of the services with these ids, or only of their `task`, in time order. `options.tail`
    /// counts the lines of all tasks together. If a file cannot be read, its error follows the last line.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn read_log_history(
        &self,
        services: Vec<String>,
        task: Option<String>,
        options: LogOptions,
    ) -> Result<mpsc::Receiver<Result<KeptLine>>> {
        self.log_history.read(services, task, options)
    }

    /// Lists the ids of the services that have kept logs or containers here.
    ///
    /// # Errors
    /// The history's directory cannot be read.
    pub fn services_with_logs(&self) -> Result<BTreeSet<String>> {
        self.log_history.list_services(&self.list_containers())
    }

    /// Removes the kept logs of a service. Those of its present containers will not be kept either.
    ///
    /// # Errors
    /// `service` is no id, or a file cannot be removed.
    pub async fn forget_log_history(&self, service: String) -> Result<()> {
        let history = self.log_history.clone();
        let containers = self.list_containers();
        dedicated_thread::spawn_and_wait("log-history", move || history.forget(&service, &containers)).await
    }
}
