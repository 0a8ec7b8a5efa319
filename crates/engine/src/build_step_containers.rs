//! The containers in which `RUN` steps execute.

use crate::build_step_limits::{BuildStepLimits, wait_until_filling_disk};
use crate::container::{
    AttachOptions, ContainerIndex, ContainerLifecycle, ContainerStdio, OutputStreamKind, RemoveOptions, WaitCondition,
    wait_for_container,
};
use crate::rootfs::mount_points::find_runtime_created_mount_points;
use crate::shared_engine_context::SharedEngineContext;
use crate::task_spawner::AsyncTaskSpawner;
use async_trait::async_trait;
use futures_util::{FutureExt, StreamExt};
use skep_build::{RunningStep, StepExit, StepOutput, StepRunner};
use skep_image::{ImageStore, NewLayer};
use skep_model::container::{ContainerInfo, ContainerSpec};
use skep_model::id::ContainerId;
use skep_model::{Error, Result};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_stream::wrappers::ReceiverStream;

/// The annotation that marks the temporary containers of build steps.
const STEP_ANNOTATION: &str = "skep.build.step";

/// Creates, starts and removes the containers of `RUN` steps. Each of these operations runs to completion even if the
/// build is cancelled.
pub(crate) struct BuildStepContainers {
    registry: Arc<ContainerIndex>,
    containers: Arc<ContainerLifecycle>,
    stdio: Arc<ContainerStdio>,
    images: ImageStore,
    tasks: Arc<AsyncTaskSpawner>,
    limits: BuildStepLimits,
}

impl BuildStepContainers {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        containers: Arc<ContainerLifecycle>,
        stdio: Arc<ContainerStdio>,
        images: ImageStore,
    ) -> Self {
        Self { registry, containers, stdio, images, tasks: shared.tasks.clone(), limits: BuildStepLimits::new(shared) }
    }

    /// Removes step containers left behind when the daemon was killed. Call this at startup, before any new build.
    pub(crate) async fn remove_leftover_containers(&self) {
        for container in self.registry.list_excluding_plugins() {
            if !container.host.annotations.contains_key(STEP_ANNOTATION) {
                continue;
            }
            if let Err(error) = self.remove(&container.id).await {
                tracing::warn!(container = %container.id, %error, "cannot remove a container of an interrupted build");
            }
        }
    }

    /// Watches a step until its `exit`. Returns a flag that is set before the step is killed.
    fn kill_before_disk_is_full(
        &self,
        step: Arc<ContainerInfo>,
        exit: impl Future<Output = i32> + Send + 'static,
    ) -> Arc<AtomicBool> {
        let is_killed = Arc::new(AtomicBool::new(false));
        let flag = is_killed.clone();
        let containers = self.containers.clone();
        self.tasks.spawn_background(async move {
            tokio::select! {
                _ = exit => return,
                () = wait_until_filling_disk(step.upper_dir.clone().into()) => flag.store(true, Ordering::Release),
            }
            if let Err(error) = containers.kill(step.id.as_str(), "KILL").await {
                tracing::debug!(%error, "cannot kill a build step that fills the disk");
            }
        });
        is_killed
    }
}

#[async_trait]
impl StepRunner for BuildStepContainers {
    async fn create(&self, mut spec: ContainerSpec) -> Result<(ContainerId, Vec<String>)> {
        spec.host.annotations.insert(STEP_ANNOTATION.to_owned(), String::new());
        self.limits.apply(&mut spec.host);
        let containers = self.containers.clone();
        Box::pin(self.tasks.run_to_completion(async move { containers.create(spec).await })).await
    }

    async fn start(&self, id: &ContainerId) -> Result<RunningStep> {
        let options = AttachOptions { stdout: true, stderr: true, stream: true, ..AttachOptions::default() };
        let attached = self.stdio.attach(id.as_str(), options).await?;
        let exit = wait_for_container(&self.registry, id.as_str(), WaitCondition::NextExit)?;
        let container = self.registry.find(id.as_str())?;
        let containers = self.containers.clone();
        let id = id.clone();
        self.tasks.run_to_completion(async move { containers.start(id.as_str()).await }).await?;
        self.tasks.spawn_background(self.limits.follow_spare_memory(&container.info()));
        let exit = exit.boxed().map(|exit| exit.exit_code).shared();
        let filled_disk = self.kill_before_disk_is_full(container.info(), exit.clone());
        let exit = exit.map(move |code| StepExit {
            code,
            oom_killed: container.info().state.oom_killed,
            filled_disk: filled_disk.load(Ordering::Acquire),
        });
        let output = ReceiverStream::new(attached.output)
            .map(|chunk| StepOutput { data: chunk.data, is_stderr: chunk.stream == OutputStreamKind::Stderr });
        Ok(RunningStep { output: output.boxed(), exit: exit.boxed() })
    }

    async fn commit(&self, id: &ContainerId, image: &str, mount_targets: Vec<String>) -> Result<NewLayer> {
        let info = self.registry.find_container_info(id.as_str())?;
        let upper = PathBuf::from(&info.upper_dir);
        let layers = self.images.layer_dirs(image)?;
        let mut mounts: Vec<String> = info.mounts.iter().map(|mount| mount.destination.clone()).collect();
        mounts.extend(mount_targets);
        let mount_points =
            tokio::task::spawn_blocking(move || find_runtime_created_mount_points(&upper, &layers, &mounts))
                .await
                .map_err(|error| Error::internal(format!("inspect a step's changes: {error}")))?;
        self.images.commit_upper_dir_excluding_paths(Some(image), info.upper_dir.as_ref(), mount_points).await
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        let containers = self.containers.clone();
        let id = id.clone();
        let options = RemoveOptions { force: true, volumes: true };
        self.tasks.run_to_completion(async move { containers.remove(id.as_str(), options).await }).await
    }
}
