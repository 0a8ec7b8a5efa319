//! Restores containers when the engine starts: resumes monitoring running ones, records exits that happened while the
//! daemon was down, and preserves containers whose records are unreadable.

use super::{ContainerLifecycle, exit_handling, unreadable_state_files};
use crate::container::exec::health_probe_from_config;
use crate::container::index::Container;
use crate::container::shim_launcher::namespace_owner_container_ids;
use crate::container::{shim_client, state_file};
use crate::dir_cleanup::list_subdirectories;
use crate::id::is_full_hex_id;
use crate::network::older_link_targets;
use crate::sys::process;
use futures_util::future::join_all;
use skep_fs::state_file::UnreadableFileError;
use skep_model::container::{ContainerInfo, ContainerStatus, Health, HealthStatus, RestartMode};
use skep_model::id::ContainerId;
use skep_model::shim_protocol::ProcessStartRecord;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long engine startup waits for the removal of `--rm` containers that exited while the daemon was down.
const REMOVALS_TIMEOUT: Duration = Duration::from_secs(5);

impl ContainerLifecycle {
    /// Loads all containers from disk.
    ///
    /// # Errors
    /// The directory could not be listed completely, so containers may be missing.
    pub(crate) async fn load_all_from_disk(self: &Arc<Self>) -> std::io::Result<()> {
        let (names, complete) = list_subdirectories(&self.config.data_root.join("containers"));
        let (in_memory, complete_in_memory) = list_subdirectories(&self.paths.memory_roots_parent());
        let complete = complete.and(complete_in_memory);
        for id in names.into_iter().chain(in_memory).filter(|name| is_full_hex_id(name)) {
            self.load_container(ContainerId(id)).await;
        }
        self.are_all_loaded.store(complete.is_ok(), Ordering::Release);
        complete
    }

    async fn load_container(self: &Arc<Self>, id: ContainerId) {
        let dir = self.paths.container_dir(&id);
        let file = dir.join(state_file::RECORD);
        let mut info = match state_file::load_container_record(&dir) {
            Ok(Some(info)) if info.id == id => info,
            Ok(Some(other)) => {
                let why = format!("it is the record of container {:?}", other.id.0);
                return self.register_unreadable_container(&id, &UnreadableFileError::new(&file, why, Vec::new()));
            }
            // An interrupted `create`, which was never acknowledged to a client.
            Ok(None) if unreadable_state_files::is_interrupted_create(&dir, &self.paths.overlay_dir(&id)) => return,
            Ok(None) => {
                return self
                    .register_unreadable_container(&id, &UnreadableFileError::new(&file, "it is missing", Vec::new()));
            }
            Err(error) => return self.register_unreadable_container(&id, &error),
        };
        if self.rebase_paths_on_data_root(&mut info)
            && let Err(error) = state_file::save_container_record(&dir, &info, true)
        {
            tracing::warn!(%id, %error, "cannot record the paths of a container in the moved data root");
        }
        match shim_client::read_start_record(&self.paths.container_run_dir(&id)) {
            Ok(started) => {
                let container = Container::new(info, Vec::new());
                self.registry.insert(container.clone());
                self.reconnect_to_shim_or_record_exit(&container, started).await;
            }
            Err(error) => {
                // Whether it runs is unknown until that file can be read again.
                let bytes = serde_json::to_vec(&info).unwrap_or_default();
                self.register_unreadable_container(&id, &UnreadableFileError { bytes, ..error });
            }
        }
    }

    /// Resumes monitoring a container that a previous daemon started, if its shim is alive. Otherwise records the
    /// container's exit.
    async fn reconnect_to_shim_or_record_exit(
        self: &Arc<Self>,
        container: &Arc<Container>,
        started: Option<ProcessStartRecord>,
    ) {
        let info = container.info();
        let run_dir = self.paths.container_run_dir(&info.id);
        let alive = started.as_ref().is_some_and(|s| process::is_alive(s.shim_pid, s.shim_start_ticks));
        // A shim may stay alive briefly after writing the exit record, to flush the last output.
        let record = shim_client::read_exit_record(&run_dir);
        match started {
            Some(started) if alive && record.is_none() => self.adopt_running_container(container, started).await,
            started => {
                let claims_to_run = info.state.status.is_running() || info.state.status == ContainerStatus::Removing;
                if !claims_to_run && started.is_none() {
                    return;
                }
                if let Some(started) = started.as_ref().filter(|_| alive) {
                    container.lock().await.last_shim = Some((started.shim_pid, started.shim_start_ticks));
                }
                if let Some(started) = started {
                    process::kill_unless_pid_reused(started.pid, started.pid_start_ticks);
                }
                let exit = match record {
                    Some(record) => record,
                    None => self.clean_up_after_killed_shim(&info).await,
                };
                self.record_exit(container, &exit, false).await;
            }
        }
    }

    async fn adopt_running_container(self: &Arc<Self>, container: &Arc<Container>, started: ProcessStartRecord) {
        let mut owned = container.lock().await;
        owned.last_shim = Some((started.shim_pid, started.shim_start_ticks));
        owned.running = Some(started.clone());
        self.recover_start_after_crash(container, &started);
        let health = health_probe_from_config(&container.info().config);
        let paused = container.info().state.status == ContainerStatus::Paused;
        let info = container.update_info(|info| {
            info.state.status = if paused { ContainerStatus::Paused } else { ContainerStatus::Running };
            info.state.pid = started.pid;
            info.state.started_at = started.at;
            // Versions before 0.5 did not record this.
            info.sandbox_start_ticks = started.shim_start_ticks;
            // The clients of these execs were lost with the previous daemon.
            info.exec_ids.clear();
            if health.is_some() && info.state.health.is_none() {
                info.state.health = Some(Health { status: HealthStatus::Starting, ..Health::default() });
            }
        });
        self.networks.restore_reservations(&info);
        self.spawn_exit_watcher(container.clone(), started);
        self.execs.spawn_health_checks(container, &owned.run_ended);
        self.watch_for_oom_kills(container, &owned.run_ended);
    }

    /// At engine startup, removes exited `--rm` containers, and starts the containers whose restart policy requires it.
    /// Starting waits until volume plugins are ready, which the caller signals by cancelling the token `plugins_ready`.
    pub(crate) async fn apply_restart_and_autoremove(self: &Arc<Self>, plugins_ready: CancellationToken) {
        let mut removals = Vec::new();
        let mut starts = Vec::new();
        for container in self.registry.list_all() {
            let info = container.info();
            if info.state.status.is_running() || info.unreadable.is_some() || !info.plugin.is_empty() {
                continue;
            }
            if info.host.auto_remove {
                let this = self.clone();
                removals.push(
                    self.tasks
                        .spawn_task_delaying_shutdown(async move { this.auto_remove_after_exit(&container).await }),
                );
            } else if should_start_with_daemon(&info) && !self.is_host_shutting_down() {
                starts.push(info);
            }
        }
        self.start_in_dependency_order(starts, &plugins_ready);
        // An unresponsive plugin must block only its own volumes, not the API.
        let _ = tokio::time::timeout(REMOVALS_TIMEOUT, join_all(removals)).await;
    }

    /// Starts containers concurrently, except that each waits for the containers whose namespaces it joins and those
    /// that it links to. This cannot deadlock, because a container waits only for ones that were created before it.
    fn start_in_dependency_order(self: &Arc<Self>, starts: Vec<Arc<ContainerInfo>>, plugins_ready: &CancellationToken) {
        let attempted: BTreeMap<&str, CancellationToken> =
            starts.iter().map(|info| (info.id.as_str(), CancellationToken::new())).collect();
        for info in &starts {
            let joined = namespace_owner_container_ids(info).filter_map(|id| attempted.get(id));
            let linked = older_link_targets(&|name| self.registry.find_container_info(name), info);
            let linked = linked.iter().filter_map(|id| attempted.get(id.as_str()));
            let awaited: Vec<CancellationToken> = joined.chain(linked).chain([plugins_ready]).cloned().collect();
            let this = self.clone();
            let done = attempted[info.id.as_str()].clone().drop_guard();
            let info = info.clone();
            self.tasks.spawn_background(async move {
                join_all(awaited.iter().map(CancellationToken::cancelled)).await;
                this.networks.wait_for_swarm_networks(&info).await;
                let tasks = this.tasks.clone();
                tasks.spawn_task_delaying_shutdown(async move {
                    this.start_by_restart_policy(&info.id).await;
                    drop(done);
                });
            });
        }
    }

    async fn start_by_restart_policy(self: Arc<Self>, id: &ContainerId) {
        if let Err(error) = self.start(&id.0).await {
            tracing::warn!(%id, %error, "cannot start container at engine start");
        }
    }
}

fn should_start_with_daemon(info: &ContainerInfo) -> bool {
    if info.state.status == ContainerStatus::Created {
        return false;
    }
    match info.host.restart_policy.mode {
        RestartMode::Always => true,
        RestartMode::No | RestartMode::UnlessStopped | RestartMode::OnFailure => {
            exit_handling::should_restart(info, info.state.exit_code)
        }
    }
}
