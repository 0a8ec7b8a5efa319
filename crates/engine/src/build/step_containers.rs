//! The containers in which `RUN` steps execute.

use crate::container::{
    AttachOptions, AttachedStreams, ContainerIndex, ContainerLifecycle, ContainerStdio, RemoveOptions,
};
use crate::shared_engine_context::SharedEngineContext;
use crate::task_spawner::AsyncTaskSpawner;
use skep_model::Result;
use skep_model::container::ContainerSpec;
use skep_model::id::ContainerId;
use std::sync::Arc;

/// Creates, starts and removes the containers of `RUN` steps. Each of these operations runs to completion even if the
/// build is cancelled.
pub(crate) struct BuildStepContainers {
    registry: Arc<ContainerIndex>,
    containers: Arc<ContainerLifecycle>,
    stdio: Arc<ContainerStdio>,
    tasks: Arc<AsyncTaskSpawner>,
}

impl BuildStepContainers {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        containers: Arc<ContainerLifecycle>,
        stdio: Arc<ContainerStdio>,
    ) -> Self {
        Self { registry, containers, stdio, tasks: shared.tasks.clone() }
    }

    pub(super) async fn create(&self, spec: ContainerSpec) -> Result<(ContainerId, Vec<String>)> {
        let containers = self.containers.clone();
        Box::pin(self.tasks.run_to_completion(async move { containers.create(spec).await })).await
    }

    pub(super) async fn start(&self, id: &str) -> Result<()> {
        let containers = self.containers.clone();
        let id = id.to_owned();
        self.tasks.run_to_completion(async move { containers.start(&id).await }).await
    }

    pub(super) async fn remove(&self, id: &str, options: RemoveOptions) -> Result<()> {
        let containers = self.containers.clone();
        let id = id.to_owned();
        self.tasks.run_to_completion(async move { containers.remove(&id, options).await }).await
    }

    pub(super) async fn attach(&self, id: &str, options: AttachOptions) -> Result<AttachedStreams> {
        self.stdio.attach(id, options).await
    }

    pub(super) fn container_index(&self) -> &ContainerIndex {
        &self.registry
    }
}
