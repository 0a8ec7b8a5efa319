//! Starts a container: prepares the run directory, spawns the shim, connects the network, then runs the process. A
//! failure is rolled back.

use super::ContainerLifecycle;
use crate::container::attach::attach_waiting_clients;
use crate::container::exec::health_probe_from_config;
use crate::container::index::{Container, LockedContainerState};
use crate::container::lifecycle::network_endpoints::record_network_settings;
use crate::container::mount_sources::recreate_bind_sources;
use crate::container::shim_client::{self, StartOutcome};
use crate::container::shim_launcher::{read_saved_network_setup, remove_run_dir};
use crate::container::volume_subpaths::VolumeSubpathMounts;
use crate::container::{mount_sources, project_files, state_file};
use crate::network::endpoints::ContainerNetworkSetup;
use crate::plugin;
use futures_util::future::BoxFuture;
use skep_model::container::{ContainerInfo, ContainerStatus, Health, HealthStatus};
use skep_model::shim_protocol::{ExitRecord, ProcessStartRecord};
use skep_model::{Error, ErrorKind, Result};
use skep_os::disk_reserve::{self, Claimant};
use skep_os::now;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long starting a container waits for the shim (supervisor process) of its previous run to exit. That shim keeps
/// the root file system mounted until it exits.
const PREVIOUS_SHIM_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_CODE_NOT_STARTED: i32 = 128;

impl ContainerLifecycle {
    pub(crate) async fn start(self: &Arc<Self>, name: &str) -> Result<()> {
        let container = self.registry.find(name)?;
        self.reject_if_host_shutting_down()?;
        // Check early, so that a rejected start does not wait for a backup.
        check_not_running(status_after_current_operation(&container).await)?;
        let volumes = self.lock_volumes_for_start(&container.info()).await;
        let mut owned = container.lock().await;
        self.reject_if_host_shutting_down()?;
        let status = container.info().state.status;
        check_not_running(status)?;
        match status {
            ContainerStatus::Removing | ContainerStatus::Dead => {
                return Err(Error::conflict("container is marked for removal and cannot be started"));
            }
            ContainerStatus::Restarting => container.cancel_restart(),
            _ => {}
        }
        owned.backoff = None;
        container.update_info(|info| {
            info.manually_stopped = false;
            info.restart_count = 0;
        });
        let result = self.start_with_lock_held(&container, &mut owned).await;
        drop(volumes);
        if result.is_err() && container.info().host.auto_remove {
            drop(owned);
            self.auto_remove_after_exit(&container).await;
        }
        result
    }

    /// Starts a container whose lock is held.
    pub(super) async fn start_with_lock_held(
        self: &Arc<Self>,
        container: &Arc<Container>,
        owned: &mut LockedContainerState,
    ) -> Result<()> {
        if let Some((pid, ticks)) = owned.last_shim.take() {
            // A shim that is stuck must not block the start for ever.
            let _ = tokio::time::timeout(PREVIOUS_SHIM_TIMEOUT, shim_client::wait_for_pid_exit(pid, ticks)).await;
        }
        let info = container.info();
        disk_reserve::make_room(&self.paths.container_dir(&info.id), Claimant::Other);
        let result = self.try_start(container, &info).await;
        let started = match result {
            Ok(started) => started,
            Err(failure) => return Err(self.record_start_failure(container, failure)),
        };
        owned.last_shim = Some((started.shim_pid, started.shim_start_ticks));
        owned.running = Some(started.clone());
        owned.run_ended = tokio_util::sync::CancellationToken::new();
        let info = mark_running(container, &started);
        self.apply_oom_kill_disable(&info);
        self.update_links_to(&info);
        if let Err(error) = state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false) {
            // The container is running anyway, and the shim's record shows that too.
            tracing::error!(id = %info.id, %error, "cannot record a start");
        }
        for point in info.mounts.iter().filter(|point| !point.name.is_empty()) {
            let access = if point.rw { "true" } else { "false" };
            let attributes = [
                ("container", info.id.0.as_str()),
                ("destination", point.destination.as_str()),
                ("driver", point.driver.as_str()),
                ("propagation", point.propagation.as_str()),
                ("read/write", access),
            ];
            self.events.emit_object_event("volume", "mount", &point.name, &attributes);
        }
        self.events.emit_container_event(&info, "start", &[]);
        self.spawn_exit_watcher(container.clone(), started);
        self.execs.spawn_health_checks(container, &owned.run_ended);
        self.watch_for_oom_kills(container, &owned.run_ended);
        self.report_early_oom_kill(container);
        Ok(())
    }

    /// libcontainer does not pass this setting of the OCI spec on to the cgroup. Only cgroup v1 has it.
    fn apply_oom_kill_disable(&self, info: &ContainerInfo) {
        if !info.host.resources.oom_kill_disable || self.kernel.cgroup_v2 {
            return;
        }
        let file = self.kernel.cgroup_dir("memory", &self.paths.cgroup_path(info)).join("memory.oom_control");
        match std::fs::write(file, "1") {
            // The container has exited already.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(id = %info.id, %error, "cannot disable the OOM killer"),
            Ok(()) => {}
        }
    }

    /// Marks a container as started, using `started`, the record that its shim process wrote. This is needed when the
    /// previous daemon died after starting the container but before updating the container's state file.
    pub(super) fn recover_start_after_crash(&self, container: &Container, started: &ProcessStartRecord) {
        let info = container.info();
        if info.state.started_at == started.at {
            return;
        }
        match read_saved_network_setup(&self.paths.container_run_dir(&info.id)) {
            Ok(plan) => record_network_settings(container, &plan, started),
            Err(error) => tracing::error!(id = %info.id, %error, "a container that was being started has no network"),
        }
        container.update_info(|info| info.manually_stopped = false);
        let info = mark_running(container, started);
        if let Err(error) = state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false) {
            tracing::error!(id = %info.id, %error, "cannot record a start");
        }
    }

    fn record_start_failure(&self, container: &Container, failure: ExitRecord) -> Error {
        drop(container.take_pending_stdio_clients());
        let info = container.update_info_and_count_exit(|info| {
            // As in Docker, a container that never ran stays `created`; one that did becomes `exited`.
            if info.state.started_at.is_set() {
                info.state.status = ContainerStatus::Exited;
            } else {
                info.state.status = ContainerStatus::Created;
            }
            info.state.exit_code = failure.exit_code;
            info.state.error.clone_from(&failure.error);
            info.state.pid = 0;
        });
        if let Err(error) = state_file::save_container_record(&self.paths.container_dir(&info.id), &info, false) {
            tracing::error!(id = %info.id, %error, "cannot record a failed start");
        }
        let kind =
            if matches!(failure.exit_code, 126 | 127) { ErrorKind::InvalidArgument } else { ErrorKind::Internal };
        Error::new(kind, failure.error)
    }

    fn try_start<'a>(
        self: &'a Arc<Self>,
        container: &'a Arc<Container>,
        info: &'a ContainerInfo,
    ) -> BoxFuture<'a, Result<ProcessStartRecord, ExitRecord>> {
        Box::pin(async move {
            let run_dir = self.paths.container_run_dir(&info.id);
            plugin::run_dir::prepare_plugin_run_dir(&self.paths, info).map_err(start_error_to_exit_record)?;
            self.networks.make_way_for_docker(info).await.map_err(start_error_to_exit_record)?;
            recreate_bind_sources(info).await.map_err(start_error_to_exit_record)?;
            self.volumes.mount_container_volumes(info).await.map_err(start_error_to_exit_record)?;
            let planned =
                self.networks.prepare_container_network(info, &|name| self.registry.find_container_info(name));
            let plan = match planned {
                Ok(plan) => plan,
                Err(error) => {
                    self.volumes.release_container_volumes(info).await;
                    return Err(start_error_to_exit_record(error));
                }
            };
            let result = self.spawn_shim_and_start_process(container, info, &plan, &run_dir).await;
            if result.is_err() {
                self.networks.roll_back_network_setup(info, &plan).await;
                self.volumes.release_container_volumes(info).await;
                remove_run_dir(&run_dir);
            }
            result.inspect(|started| record_network_settings(container, &plan, started))
        })
    }

    /// This is not done at creation, when the task that this one replaces still runs on its own files.
    async fn update_project_volumes(&self, container: &Container, info: &ContainerInfo) -> Result<()> {
        let mut archives = container.injected_files()?;
        archives.retain(|file| !project_files::is_kept_in_memory(info, file));
        if archives.is_empty() {
            return Ok(());
        }
        let user = self.launcher.resolve_owner(info)?;
        project_files::update_volumes(&self.volumes, &self.registry, container, info, archives, user).await
    }

    async fn spawn_shim_and_start_process(
        self: &Arc<Self>,
        container: &Arc<Container>,
        info: &ContainerInfo,
        plan: &ContainerNetworkSetup,
        run_dir: &Path,
    ) -> Result<ProcessStartRecord, ExitRecord> {
        // The shim joins cgroups in about 10 ms. Warm up again, since the container may have been created long ago.
        shim_client::warm_up_cgroup_migration_lock();
        remove_run_dir(run_dir);
        self.update_project_volumes(container, info).await.map_err(start_error_to_exit_record)?;
        let subpaths = VolumeSubpathMounts::for_container(&self.volumes, info, run_dir)
            .await
            .map_err(start_error_to_exit_record)?;
        mount_sources::check_mount_sources_exist(&info.mounts, &subpaths).await.map_err(start_error_to_exit_record)?;
        let config = self
            .launcher
            .prepare_container_start(container, info, plan, &subpaths)
            .await
            .map_err(start_error_to_exit_record)?;
        let starting = self.launcher.spawn(run_dir, &config).await.map_err(start_error_to_exit_record)?;
        self.networks
            .connect_container(info, plan, starting.pid, starting.start_ticks)
            .await
            .map_err(start_error_to_exit_record)?;
        self.ask_start_guard(info, &starting).await.map_err(start_error_to_exit_record)?;
        attach_waiting_clients(container, run_dir).await.map_err(start_error_to_exit_record)?;
        match starting.start_process(run_dir).await.map_err(start_error_to_exit_record)? {
            StartOutcome::Started(started) => Ok(started),
            StartOutcome::Failed(mut record) => {
                let cause = self.launcher.explain_start_failure(info, record.error).await;
                record.error = format!("failed to create shim task: {cause}");
                Err(record)
            }
        }
    }
}

/// Returns a container's status after any operation in progress has finished.
async fn status_after_current_operation(container: &Container) -> ContainerStatus {
    let _owned = container.lock().await;
    container.info().state.status
}

fn check_not_running(status: ContainerStatus) -> Result<()> {
    match status {
        ContainerStatus::Running => Err(Error::not_modified("container already started")),
        ContainerStatus::Paused => Err(Error::conflict("cannot start a paused container, try unpause instead")),
        _ => Ok(()),
    }
}

/// Marks a container as running and resets the state of its previous run.
fn mark_running(container: &Container, started: &ProcessStartRecord) -> Arc<ContainerInfo> {
    container.update_info(|info| {
        info.state.status = ContainerStatus::Running;
        info.state.pid = started.pid;
        info.state.exit_code = 0;
        info.state.oom_killed = false;
        info.state.error = String::new();
        info.state.started_at = started.at;
        info.state.health = health_probe_from_config(&info.config)
            .map(|_| Health { status: HealthStatus::Starting, ..Health::default() });
    })
}

fn start_error_to_exit_record(error: Error) -> ExitRecord {
    ExitRecord { exit_code: EXIT_CODE_NOT_STARTED, at: now(), oom_killed: false, error: error.message, started: false }
}
