//! The engine's container operations. `name` is an ID, a unique ID prefix, or a name with or without a slash.

use super::Engine;
use crate::container::{
    self, AttachOptions, Attached, LogLine, LogOptions, RemoveOptions, Stats, WaitCondition, WaitResult,
};
use crate::shared::Shared;
use futures_util::future::BoxFuture;
use skep_model::Result;
use skep_model::container::{ContainerInfo, ContainerSpec, Resources, RestartPolicy};
use skep_model::id::ContainerId;
use std::sync::Arc;
use tokio::sync::mpsc;

impl Engine {
    /// Creates a container and returns its ID and any warnings. Fails with 404 if the image is missing and 409 if the
    /// name is in use.
    pub fn create(&self, spec: ContainerSpec) -> BoxFuture<'_, Result<(ContainerId, Vec<String>)>> {
        Box::pin(async move {
            let containers = self.containers.clone();
            self.shared.tasks.run(async move { containers.create(spec).await }).await
        })
    }

    /// Starts a container. Fails with `NotModified` if it is already running.
    pub async fn start(&self, name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run(async move { containers.start(&name).await }).await
    }

    /// Sends the stop signal, then SIGKILL after `timeout_s`. `None` uses the container's timeout; -1 waits forever.
    pub async fn stop(&self, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let signal = signal.map(str::to_owned);
        self.shared.tasks.run(async move { containers.stop(&name, timeout_s, signal.as_deref()).await }).await
    }

    pub async fn restart(&self, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let signal = signal.map(str::to_owned);
        self.shared.tasks.run(async move { containers.restart(&name, timeout_s, signal.as_deref()).await }).await
    }

    /// Sends a signal to a container. `signal` is a number, or a name with or without `SIG`.
    pub async fn kill(&self, name: &str, signal: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let signal = signal.to_owned();
        self.shared.tasks.run(async move { containers.kill(&name, &signal).await }).await
    }

    pub async fn pause(&self, name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run(async move { containers.pause(&name).await }).await
    }

    pub async fn unpause(&self, name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run(async move { containers.unpause(&name).await }).await
    }

    pub async fn remove(&self, name: &str, options: RemoveOptions) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run(async move { containers.remove(&name, options).await }).await
    }

    pub async fn rename(&self, name: &str, new_name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let new_name = new_name.to_owned();
        self.shared.tasks.run(async move { containers.rename(&name, &new_name).await }).await
    }

    /// Removes a `--link` alias. A running container keeps it until its next start.
    ///
    /// # Errors
    /// The container or the link does not exist.
    pub async fn unlink(&self, name: &str, alias: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let alias = alias.to_owned();
        self.shared.tasks.run(async move { containers.unlink(&name, &alias).await }).await
    }

    /// Changes a container's resource limits and restart policy, even while it runs. Returns warnings.
    pub async fn update(
        &self,
        name: &str,
        resources: Resources,
        restart: Option<RestartPolicy>,
    ) -> Result<Vec<String>> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run(async move { containers.update(&name, resources, restart).await }).await
    }

    /// Mounts this daemon's API sockets into the running containers that still bind-mount a previous daemon's sockets.
    pub async fn remount_sockets(&self, sockets: &[std::path::PathBuf]) {
        self.containers.remount_sockets(sockets).await;
    }

    /// Returns a container's current state. Fails with `No such container: x`.
    pub fn inspect(&self, name: &str) -> Result<Arc<ContainerInfo>> {
        Ok(self.registry.find_any(name)?.info())
    }

    /// Lists all containers except those that run plugins, newest first.
    pub fn list(&self) -> Vec<Arc<ContainerInfo>> {
        self.registry.visible()
    }

    /// Returns the sizes in bytes of the writable layer and of the whole root file system.
    pub async fn size(&self, name: &str) -> Result<(u64, u64)> {
        self.containers.size(name).await
    }

    /// Returns a future that resolves when the container meets `condition`, such as having exited. Watching starts with
    /// this call, so a change before the future's first poll is not missed.
    pub fn wait(
        &self,
        name: &str,
        condition: WaitCondition,
    ) -> Result<impl Future<Output = WaitResult> + Send + 'static + use<>> {
        container::wait(&self.registry, name, condition)
    }

    /// Attaches to a container's standard streams. A client that attaches before the start is connected before the
    /// process runs.
    pub async fn attach(&self, name: &str, options: AttachOptions) -> Result<Attached> {
        self.stdio.attach(name, options).await
    }

    pub async fn resize(&self, name: &str, height: u16, width: u16) -> Result<()> {
        self.stdio.resize(name, height, width).await
    }

    pub async fn logs(&self, name: &str, options: LogOptions) -> Result<mpsc::Receiver<LogLine>> {
        self.logs.read(name, options).await
    }

    /// Lists a container's processes as `ps` column titles and rows.
    pub async fn top(&self, name: &str, ps_args: &str) -> Result<(Vec<String>, Vec<Vec<String>>)> {
        let Shared { kernel, paths, events, .. } = &*self.shared;
        container::top(&*self.registry.info(name)?, ps_args, kernel, paths, events)
    }

    /// Reads a container's resource counters; zeros if it does not run.
    pub async fn stats(&self, name: &str) -> Result<Stats> {
        Ok(container::stats(&*self.registry.info(name)?, &self.shared.kernel, &self.shared.paths))
    }
}
