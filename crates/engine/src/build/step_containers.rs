//! The containers in which `RUN` steps execute.

use crate::container::{AttachOptions, Attached, Containers, Registry, RemoveOptions, Stdio};
use crate::shared::Shared;
use crate::tasks::Tasks;
use skep_model::Result;
use skep_model::container::ContainerSpec;
use skep_model::id::ContainerId;
use std::sync::Arc;

/// Creates, starts and removes the containers of `RUN` steps. Each of these operations runs to completion even if the
/// build is cancelled.
pub(crate) struct StepContainers {
    registry: Arc<Registry>,
    containers: Arc<Containers>,
    stdio: Arc<Stdio>,
    tasks: Arc<Tasks>,
}

impl StepContainers {
    pub(crate) fn new(
        shared: &Shared,
        registry: Arc<Registry>,
        containers: Arc<Containers>,
        stdio: Arc<Stdio>,
    ) -> Self {
        Self { registry, containers, stdio, tasks: shared.tasks.clone() }
    }

    pub(super) async fn create(&self, spec: ContainerSpec) -> Result<(ContainerId, Vec<String>)> {
        let containers = self.containers.clone();
        Box::pin(self.tasks.run(async move { containers.create(spec).await })).await
    }

    pub(super) async fn start(&self, id: &str) -> Result<()> {
        let containers = self.containers.clone();
        let id = id.to_owned();
        self.tasks.run(async move { containers.start(&id).await }).await
    }

    pub(super) async fn remove(&self, id: &str, options: RemoveOptions) -> Result<()> {
        let containers = self.containers.clone();
        let id = id.to_owned();
        self.tasks.run(async move { containers.remove(&id, options).await }).await
    }

    pub(super) async fn attach(&self, id: &str, options: AttachOptions) -> Result<Attached> {
        self.stdio.attach(id, options).await
    }

    pub(super) fn registry(&self) -> &Registry {
        &self.registry
    }
}
