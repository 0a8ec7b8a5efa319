//! The engine's container operations. `name` is an ID, a unique ID prefix, or a name with or without a slash.

use super::Engine;
use crate::container::{
    self, AttachOptions, AttachedStreams, ContainerResourceUsage, LogLine, LogOptions, RemoveOptions, WaitCondition,
    WaitResult,
};
use crate::shared_engine_context::SharedEngineContext;
use futures_util::future::BoxFuture;
use skep_model::container::{ContainerInfo, ContainerSpec, Resources, RestartPolicy};
use skep_model::id::ContainerId;
use skep_model::{Error, Result};
use std::sync::Arc;
use tokio::sync::mpsc;

impl Engine {
    /// Creates a container and returns its ID and any warnings. Fails with 404 if the image is missing and 409 if the
    /// name is in use.
    pub fn create_container(&self, spec: ContainerSpec) -> BoxFuture<'_, Result<(ContainerId, Vec<String>)>> {
        Box::pin(async move {
            let containers = self.containers.clone();
            self.shared.tasks.run_to_completion(async move { containers.create(spec).await }).await
        })
    }

    /// Checks that this host has what a container needs: devices, mount sources, ports and limits. Changes nothing.
    pub async fn check_host_requirements(&self, spec: ContainerSpec) -> Result<()> {
        self.containers.check_host_requirements(spec).await
    }

    /// Starts a container. Fails with `NotModified` if it is already running.
    pub async fn start_container(&self, name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.start(&name).await }).await
    }

    /// Sends the stop signal, then SIGKILL after `timeout_s`. `None` uses the container's timeout; -1 waits forever.
    pub async fn stop_container(&self, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let signal = signal.map(str::to_owned);
        self.shared
            .tasks
            .run_to_completion(async move { containers.stop(&name, timeout_s, signal.as_deref()).await })
            .await
    }

    pub async fn restart_container(&self, name: &str, timeout_s: Option<i64>, signal: Option<&str>) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let signal = signal.map(str::to_owned);
        self.shared
            .tasks
            .run_to_completion(async move { containers.restart(&name, timeout_s, signal.as_deref()).await })
            .await
    }

    /// Sends a signal to a container. `signal` is a number, or a name with or without `SIG`.
    pub async fn kill_container(&self, name: &str, signal: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let signal = signal.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.kill(&name, &signal).await }).await
    }

    pub async fn pause_container(&self, name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.pause(&name).await }).await
    }

    pub async fn unpause_container(&self, name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.unpause(&name).await }).await
    }

    pub async fn remove_container(&self, name: &str, options: RemoveOptions) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.remove(&name, options).await }).await
    }

    pub async fn rename_container(&self, name: &str, new_name: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let new_name = new_name.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.rename(&name, &new_name).await }).await
    }

    /// Returns the ID of the container that the container `name` links to as `alias`.
    ///
    /// # Errors
    /// There is no such link.
    pub fn find_linked_container(&self, name: &str, alias: &str) -> Result<ContainerId> {
        let find = |name: &str| self.inspect_container(name);
        let linked = find(name).ok().and_then(|info| crate::network::find_by_link_alias(&find, &info, alias));
        linked.map(|info| info.id.clone()).ok_or_else(|| Error::not_found(format!("No such container: {name}/{alias}")))
    }

    /// Removes a `--link` alias. A running container keeps the link's environment variables.
    ///
    /// # Errors
    /// The container or the link does not exist.
    pub async fn remove_link_alias(&self, name: &str, alias: &str) -> Result<()> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let alias = alias.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.remove_link_alias(&name, &alias).await }).await
    }

    /// Changes a container's resource limits and restart policy, even while it runs. Returns warnings.
    pub async fn update_container(
        &self,
        name: &str,
        resources: Resources,
        restart: Option<RestartPolicy>,
    ) -> Result<Vec<String>> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        self.shared.tasks.run_to_completion(async move { containers.update(&name, resources, restart).await }).await
    }

    /// Mounts this daemon's API sockets into the running containers that still bind-mount a previous daemon's sockets.
    pub async fn remount_api_sockets(&self, sockets: &[std::path::PathBuf]) {
        self.containers.remount_api_sockets(sockets).await;
    }

    /// Returns a container's current state. Fails with `No such container: x`.
    pub fn inspect_container(&self, name: &str) -> Result<Arc<ContainerInfo>> {
        Ok(self.registry.find_container_including_unreadable(name)?.info())
    }

    /// Lists all containers except those that run plugins, newest first.
    pub fn list_containers(&self) -> Vec<Arc<ContainerInfo>> {
        self.registry.list_excluding_plugins()
    }

    /// Returns the sizes in bytes of the writable layer and of the whole root file system.
    pub async fn container_disk_usage(&self, name: &str) -> Result<(u64, u64)> {
        self.containers.disk_usage(name).await
    }

    /// Returns a future that resolves when the container meets `condition`, such as having exited. Watching starts with
    /// this call, so a change before the future's first poll is not missed.
    pub fn wait_for_container(
        &self,
        name: &str,
        condition: WaitCondition,
    ) -> Result<impl Future<Output = WaitResult> + Send + 'static + use<>> {
        container::wait_for_container(&self.registry, name, condition)
    }

    /// Attaches to a container's standard streams. If the container has not started yet, the client is connected just
    /// before its process runs, so it misses no output.
    pub async fn attach_to_container(&self, name: &str, options: AttachOptions) -> Result<AttachedStreams> {
        self.stdio.attach(name, options).await
    }

    /// Waits until a client has attached to a container that has not started yet.
    ///
    /// # Errors
    /// There is no such container, or no client attaches in time.
    pub async fn wait_for_attached_client(&self, name: &str) -> Result<()> {
        self.stdio.wait_for_client(name).await
    }

    pub async fn resize_container_tty(&self, name: &str, height: u16, width: u16) -> Result<()> {
        self.stdio.resize_terminal(name, height, width).await
    }

    pub async fn container_logs(&self, name: &str, options: LogOptions) -> Result<mpsc::Receiver<LogLine>> {
        self.logs.read(name, options).await
    }

    /// Lists a container's processes as `ps` column titles and rows.
    pub async fn list_container_processes(&self, name: &str, ps_args: &str) -> Result<(Vec<String>, Vec<Vec<String>>)> {
        let SharedEngineContext { kernel, paths, events, .. } = &*self.shared;
        container::list_container_processes(&*self.registry.find_container_info(name)?, ps_args, kernel, paths, events)
    }

    /// Reads a container's resource counters; zeros if it does not run.
    pub async fn container_stats(&self, name: &str) -> Result<ContainerResourceUsage> {
        Ok(container::read_container_stats(
            &*self.registry.find_container_info(name)?,
            &self.shared.kernel,
            &self.shared.paths,
        ))
    }
}
